"""Every process of a cluster reports its build."""

from __future__ import annotations

import pytest

from segue.service.version import BUILD
from tests.e2e.support import print_log, run_segue
from tests.support.deployment import deploy

pytestmark = pytest.mark.slow


async def test_top_and_the_api_show_the_build_of_each_process() -> None:
    async with deploy("tiny", engine="echo", sink=print_log) as deployment:
        reported = await deployment.http.get(deployment.cluster.base_url.removesuffix("/v1") + "/version")
        top = await run_segue(deployment, "top", "--once")
    assert reported.json() == {"version": BUILD}
    rows = [line.split(maxsplit=1)[1].strip() for line in top.stdout.splitlines() if line.startswith("build ")]
    assert rows == [f"{BUILD}: catalog, router, ingress, 2 workers"]
