"""How pytest-xdist divides the tests between its processes."""

from __future__ import annotations

import re
from functools import cache

from xdist.scheduler import LoadFileScheduling

from tests.support.paths import REPO_ROOT

_DEPLOYMENT_USER = re.compile(r"(def test_|@pytest\.fixture.*\n.*def )\w+\([^)]*deployment: Deployment")


class SharedClusterScheduling(LoadFileScheduling):
    """Like `--dist loadfile`, but one process runs all files that use the shared cluster, which so starts only once.

    A scheduler sees only the tests' ids, so it reads their files. The `xdist_group` mark has no effect in pytest 9.2.
    """

    def _split_scope(self, nodeid: str) -> str:
        path = super()._split_scope(nodeid)
        return "shared cluster" if _uses_shared_cluster(path) else path


@cache
def _uses_shared_cluster(path: str) -> bool:
    source = (REPO_ROOT / path).read_text() if path.startswith("tests/e2e/") else ""
    return bool(_DEPLOYMENT_USER.search(source)) and "def deployment(" not in source
