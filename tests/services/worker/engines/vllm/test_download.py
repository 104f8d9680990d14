"""Real vLLM checks the flags and the model's config before any weights are requested."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from segue_cli.embedded.models import ModelUnavailableError, prepare
from tests.support.engines import vllm_settings
from tests.support.hub import MODEL, Hub, local_hub
from tests.support.processes import run_command
from tests.support.random_models import write_random_model

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

# The hub's client reads its address when it is imported, so the engine is loaded in a new process.
LOAD = """
import asyncio, json, sys
from segue_worker.engines.vllm.factory import load_vllm_engine
from segue_worker.engines.vllm.serve_command import adopt_serve_command
from segue_worker.settings import WorkerSettings

async def main():
    engine = await load_vllm_engine(adopt_serve_command(WorkerSettings(**json.loads(sys.argv[1]))))
    print(engine.describe().model.fingerprint)
    await engine.aclose()

asyncio.run(main())
"""
RECIPE = "--trust-remote-code --no-enable-prefix-caching --tool-call-parser hermes --reasoning-parser qwen3 --port 8000"


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Serves a model that names code of its own, which vLLM does not need."""
    files = {file.name: file.read_bytes() for file in write_random_model(tmp_path / "model").iterdir()}
    config = json.loads(files["config.json"]) | {"auto_map": {"AutoConfig": "own.Config"}}
    with local_hub(tmp_path, monkeypatch) as server:
        server.files = files | {"config.json": json.dumps(config).encode(), "own.py": b"raise SystemExit"}
        yield server


async def load(hub: Hub, arguments: str) -> tuple[str, str]:
    """Return the fingerprint, or an empty string, and the log."""
    settings = vllm_settings(arguments) | {"model": MODEL, "cache_dir": str(hub.root / "segue"), "max_context": "512"}
    result = await run_command([sys.executable, "-c", LOAD, json.dumps(settings)], 800)
    return result.stdout.strip(), result.stderr


def requested_only_small_files(hub: Hub) -> bool:
    return "config.json" in hub.requested and not any(name.endswith((".safetensors", ".py")) for name in hub.requested)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("-tp 7", "must be divisible by tensor parallel size"),
        ("--load-format dummy", "remove --load-format dummy"),
    ],
)
async def test_a_mistake_is_found_before_the_download(hub: Hub, arguments: str, problem: str) -> None:
    fingerprint, log = await load(hub, arguments)
    assert not fingerprint and problem in log
    assert requested_only_small_files(hub)


async def test_the_local_cluster_refuses_a_model_that_needs_its_code_before_the_download(hub: Hub) -> None:
    hub.files["config.json"] = json.dumps(json.loads(hub.files["config.json"]) | {"model_type": "own"}).encode()
    with pytest.raises(ModelUnavailableError, match="needs the model's own Python code"):
        await prepare(MODEL, hub.root / "segue", lambda *_: None, "vllm", settings=vllm_settings(RECIPE))
    assert requested_only_small_files(hub)


async def test_a_pasted_recipe_starts_and_the_check_leaves_the_fingerprint_alone(hub: Hub) -> None:
    checked, log = await load(hub, RECIPE)
    assert checked and "model.safetensors" in hub.requested and "own.py" not in hub.requested, log

    # vLLM would prefer this file to the model's own, and fail to read it.
    (hub.root / "segue" / MODEL.replace("/", "--") / "consolidated.safetensors").write_bytes(b"a Git LFS pointer")
    fingerprint, log = await load(hub, "")
    assert fingerprint == checked, log
