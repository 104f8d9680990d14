"""One cluster per model. Tests are ordered by model, so each cluster starts once and only one runs at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.agents.programs")

from tests.agents.cluster import ScriptedCluster, scripted_cluster  # noqa: E402
from tests.agents.models import QWEN, Model  # noqa: E402


def _model_of(item: pytest.Item) -> Model:
    """Return the model of a test's `agent` parameter. Other tests use Qwen."""
    agent = item.callspec.params.get("agent") if hasattr(item, "callspec") else None
    return agent.model if agent else QWEN


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: _model_of(item).family)
    for item in items:
        item.add_marker(pytest.mark.timeout(1_200))


class _Clusters(AsyncExitStack):
    current: ScriptedCluster | None = None

    async def switch_to(self, model: Model, folder: Path) -> ScriptedCluster:
        if self.current is None or self.current.model is not model:
            await self.stop()
            self.current = await self.enter_async_context(scripted_cluster(model, folder))
        return self.current

    async def stop(self) -> None:
        self.current = None
        await self.aclose()


@pytest.fixture(scope="session")
async def clusters() -> AsyncIterator[_Clusters]:
    async with _Clusters() as stack:
        yield stack


@pytest.fixture
async def cluster(
    clusters: _Clusters, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> ScriptedCluster:
    return await clusters.switch_to(_model_of(request.node), tmp_path_factory.mktemp("cluster"))


@pytest.fixture
async def no_cluster(clusters: _Clusters) -> None:
    """Stop the scripted cluster. While it runs, this process's environment scripts every worker that it starts."""
    await clusters.stop()
