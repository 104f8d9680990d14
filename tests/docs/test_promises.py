"""CI runs the tests that tests/README.md lists for the promises of the README and SECURITY.md."""

import re
import sys

import pytest

from tests.docs.test_design import TEST_LINK, TEST_NAME
from tests.support.paths import REPO_ROOT
from tests.support.processes import run_command

MARKER_OPTION = re.compile(r'-m "([^"]+)"')
NODE_ID = re.compile(r"^(\S+\.py)::(?:\w+::)?(test_\w+)", re.MULTILINE)


@pytest.mark.slow
async def test_ci_selects_a_case_of_every_listed_test() -> None:
    page = (REPO_ROOT / "tests/README.md").read_text()
    section = page.partition("## Promises and their tests")[2].partition("\n## ")[0]
    links = TEST_LINK.findall(section)
    assert links
    assert [name for name, _ in links] == TEST_NAME.findall(section), "link every test's name to its file"
    listed = {(path.removeprefix("../"), name) for name, path in links}

    # Marks also come from parameters, fixtures and hooks, so only pytest knows them all.
    (in_ci,) = MARKER_OPTION.findall((REPO_ROOT / ".ci/run").read_text())
    files = sorted({path for path, _ in listed})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-m", in_ci, *files]
    result = await run_command(command, timeout_s=500, cwd=REPO_ROOT)
    assert result.code == 0, result.output
    assert listed - set(NODE_ID.findall(result.stdout)) == set()
