"""A catalog for each test that adds its own ingresses, and one ingress for the tests that need no special one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.services.ingress.responses.background.support import BackgroundApi, Cluster, running_cluster
from tests.services.ingress.responses.support import TEMPLATE
from tests.services.ingress.support.models import byte_level, write_folder


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_folder(tmp_path_factory.mktemp("background"), byte_level(), chat_template=TEMPLATE)


@pytest.fixture
async def cluster(model: Path) -> AsyncIterator[Cluster]:
    async with running_cluster(model) as started:
        yield started


@pytest.fixture(scope="module")
async def shared_api(model: Path) -> AsyncIterator[BackgroundApi]:
    async with running_cluster(model) as started:
        yield await started.add_ingress()


@pytest.fixture
async def api(shared_api: BackgroundApi) -> AsyncIterator[BackgroundApi]:
    shared_api.reply_with("hello there")
    shared_api.harness.router.calls.clear()
    yield shared_api
    await shared_api.wait_idle()
