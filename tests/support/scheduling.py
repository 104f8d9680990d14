"""How many processes pytest-xdist starts, and how it divides the tests between them."""

from __future__ import annotations

import re
from functools import cache

from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

from segue.service import machine
from tests.support.paths import REPO_ROOT

_DEPLOYMENT_USER = re.compile(r"(def test_|@pytest\.fixture.*\n.*def )\w+\([^)]*deployment: Deployment")
_SHARED_CLUSTER = "shared cluster"
# A test process and its clusters. This gives two processes to a machine that is sold with 8 GB.
_PROCESS_BYTES = 3_500 << 20
# Every process imports all tests, and beyond this number the longest file decides the duration.
_MAX_PROCESSES = 12


def process_count(*, has_slow_tests: bool) -> int:
    """Return one process per core, as far as the memory suffices. A container's limits count for both.

    Slow tests get one more, because they spend much of their time waiting for timeouts and other processes.
    """
    memory = machine.memory_below_limit() or machine.physical_memory()
    wanted = machine.usable_cores() + 1 if has_slow_tests else machine.usable_cores()
    return max(1, min(wanted, memory // _PROCESS_BYTES, _MAX_PROCESSES))


class SharedClusterScheduling(LoadFileScheduling):
    """Like `--dist loadfile`, but one process runs all files that use the shared cluster, which so starts only once.

    A scheduler sees only the tests' ids, so it reads their files. The `xdist_group` mark has no effect in pytest 9.2.
    """

    def _split_scope(self, nodeid: str) -> str:
        path = super()._split_scope(nodeid)
        return _SHARED_CLUSTER if _uses_shared_cluster(path) else path

    def _assign_work_unit(self, node: WorkerController) -> None:
        # xdist starts with the files that have the most tests. This group has few for the time that it takes.
        if _SHARED_CLUSTER in self.workqueue:
            self.workqueue.move_to_end(_SHARED_CLUSTER, last=False)
        super()._assign_work_unit(node)


@cache
def _uses_shared_cluster(path: str) -> bool:
    source = (REPO_ROOT / path).read_text() if path.startswith("tests/e2e/") else ""
    return bool(_DEPLOYMENT_USER.search(source)) and "def deployment(" not in source
