"""The ingress downloads a hub model's tokenizer files, and nothing else."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from segue_ingress.text.model_files import find_model_folder
from tests.services.ingress.support.fakes import fake_catalog
from tests.services.ingress.support.models import byte_level
from tests.services.ingress.support.process import start_ingress
from tests.support.hub import MODEL, OLD_COMMIT, Hub, local_hub


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with local_hub(tmp_path, monkeypatch) as server:
        yield server


@pytest.mark.slow
async def test_fetches_the_revision_and_completes_an_interrupted_download(hub: Hub, folder: Path) -> None:
    needed = {file.name: file.read_bytes() for file in folder.iterdir()}  # noqa: ASYNC240
    needed["chat_template.jinja"] = b"old {% for message in messages %}{{ message.content }}{% endfor %}"
    hub.old_files = needed | {"model.safetensors": b"weights", "model.safetensors.index.json": b"{}"}
    hub.files = hub.old_files | {"chat_template.jinja": b"new"}
    async with fake_catalog() as catalog, httpx.AsyncClient(timeout=60) as http:
        arguments = ("--routers", "127.0.0.1:1", "--catalog", catalog.address, "--models", f"m={MODEL}@{OLD_COMMIT}")
        hub.errors["chat_template.jinja"] = (401, "GatedRepo")
        async with start_ingress(*arguments) as ingress:
            await ingress.wait_for_log("is gated.*HF_TOKEN")
        assert "tokenizer.json" in hub.requested

        hub.errors.clear()
        async with start_ingress(*arguments) as ingress:
            address = (await ingress.wait_for_log(r"listening.* listen=(\S+)"))[1]
            body = {"model": "m", "messages": [{"role": "user", "content": "fox"}]}
            response = await http.post(f"http://{address}/tokenize", json=body)
        assert byte_level(()).decode(response.json()["tokens"]) == "old fox"
        assert set(hub.requested) == {"info", *needed}
        assert hub.tokens == {"Bearer test-token"}

        hub.requested.clear()
        async with start_ingress(*arguments) as ingress:
            await ingress.wait_for_log("listening.* models=m")
        assert hub.requested == []


def test_folder_wins_over_a_hub_id_of_the_same_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(MODEL).mkdir(parents=True)
    assert find_model_folder(MODEL) == Path(MODEL)
