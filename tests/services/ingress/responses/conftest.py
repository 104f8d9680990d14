"""One ingress for all tests of the Responses API."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.services.ingress.responses.support import TEMPLATE, Api
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import running
from tests.services.ingress.support.models import byte_level, write_folder


@pytest.fixture(scope="module")
async def shared_api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Api]:
    folder = write_folder(tmp_path_factory.mktemp("responses"), byte_level(), chat_template=TEMPLATE)
    # Without the token cache, a turn's ids can only come from the response store.
    async with running(folder, generates([]), token_cache_bytes=0) as harness:
        yield Api(harness)


@pytest.fixture
async def api(shared_api: Api) -> AsyncIterator[Api]:
    shared_api.harness.catalog.responses.clear()
    shared_api.harness.catalog.store_available = True
    shared_api.reply_with("hello there")
    yield shared_api
    await shared_api.harness.wait_idle()
