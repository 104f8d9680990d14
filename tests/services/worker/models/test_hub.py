"""Hub downloads: the real client, in the child process that `segue up` uses, against a local HTTP server."""

from __future__ import annotations

import hashlib
import json
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from cli.embedded.models import ModelUnavailableError, prepare

pytestmark = pytest.mark.slow

MODEL = "owner/model"
COMMIT = "a" * 40
NEEDED = {
    "config.json": b'{"model_type": "llama"}',
    "tokenizer.json": b"{}",
    "chat_template.jinja": b"{{ messages }}",
    "model.safetensors.index.json": b'{"weight_map": {"a": "one.safetensors", "b": "two.safetensors"}}',
    "one.safetensors": b"1",
    "two.safetensors": b"2",
}
UNNEEDED = ("consolidated.safetensors", "onnx/config.json", "trainer_state.json", "pytorch_model.bin")


class Hub(ThreadingHTTPServer):
    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.root = root
        self.files = NEEDED | dict.fromkeys(UNNEEDED, b"unneeded")
        self.errors: dict[str, tuple[int, str]] = {}
        self.requested: list[str] = []
        self.tokens: set[str] = set()
        self.fractions: list[float] = []

    async def prepare(self) -> Path:
        return await prepare(MODEL, self.root / "segue", lambda _stage, fraction: self.fractions.append(fraction))


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        hub = self.server
        if MODEL not in self.path:
            self.send_error(404)
            return
        name = self.path.partition(f"/resolve/{COMMIT}/")[2] or "info"
        hub.requested.append(name)
        hub.tokens.add(self.headers["Authorization"])
        info = {"id": MODEL, "sha": COMMIT, "siblings": [{"rfilename": file} for file in hub.files]}
        body = json.dumps(info).encode() if name == "info" else hub.files[name]
        status, code = hub.errors.get(name, (200, ""))
        self.send_response(status)
        self.send_header("X-Error-Code", code)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with Hub(tmp_path) as server:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_HOME", str(tmp_path))
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
        monkeypatch.setenv("HF_TOKEN", "test-token")
        monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


async def test_downloads_only_needed_files_and_reports_progress(hub: Hub) -> None:
    hub.files["one.safetensors"] = bytes(25 << 20)
    folder = await hub.prepare()
    assert folder.name == "owner--model", "the Kubernetes manifests rely on this name"
    assert set(hub.requested) == {"info", *NEEDED}
    assert {file.name for file in folder.iterdir()} == set(NEEDED)
    assert hub.tokens == {"Bearer test-token"}
    assert hub.fractions == sorted(hub.fractions)
    assert any(0 < fraction < 0.5 for fraction in hub.fractions), "progress within the first shard"
    assert hub.fractions[-1] == 1


async def test_second_start_makes_no_request(hub: Hub) -> None:
    folder = await hub.prepare()
    hub.requested.clear()
    assert await hub.prepare() == folder
    assert hub.requested == []


async def test_uses_a_copy_that_another_program_downloaded(hub: Hub) -> None:
    repository = hub.root / "hub" / "models--owner--model"
    snapshot = repository / "snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    for name, content in NEEDED.items():
        (snapshot / name).write_bytes(content)
    assert (await hub.prepare()).samefile(snapshot)
    assert hub.requested == []


async def test_recovers_from_a_partial_download_and_a_cleared_cache(hub: Hub) -> None:
    hub.errors["two.safetensors"] = (403, "")
    with pytest.raises(ModelUnavailableError):
        await hub.prepare()
    assert not (hub.root / "segue" / "owner--model").exists()
    hub.errors.clear()
    hub.requested.clear()
    await hub.prepare()
    assert set(hub.requested) == {"info", "two.safetensors"}
    shutil.rmtree(hub.root / "hub")
    assert (await hub.prepare() / "two.safetensors").read_bytes() == b"2"


@pytest.mark.parametrize(
    ("name", "reply", "message"),
    [
        ("config.json", (401, "GatedRepo"), "is gated.*huggingface.co/owner/model.*HF_TOKEN"),
        ("info", (401, "RepoNotFound"), "was not found.*Check the spelling"),
        ("info", (403, ""), "access was denied.*HF_TOKEN"),
        ("info", (503, ""), "HTTP 503.*local model folder"),
    ],
)
async def test_http_errors_are_one_line(hub: Hub, name: str, reply: tuple[int, str], message: str) -> None:
    hub.errors[name] = reply
    with pytest.raises(ModelUnavailableError, match=rf"\Amodel '{MODEL}' .*{message}.*\Z"):
        await hub.prepare()


async def test_unreachable_hub_is_one_line(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1")
    with pytest.raises(ModelUnavailableError, match=r"\Amodel .*127.0.0.1:1 .*Check the connection.*\Z"):
        await hub.prepare()


async def test_unusable_models_fail_before_weights_are_downloaded(hub: Hub) -> None:
    hub.files["config.json"] = b'{"model_type": "gpt2"}'
    with pytest.raises(ModelUnavailableError, match="gemma3, llama, mistral, olmo2, phi3, qwen2, qwen3"):
        await hub.prepare()
    del hub.files["tokenizer.json"]
    with pytest.raises(ModelUnavailableError, match=r"has no tokenizer\.json"):
        await hub.prepare()
    assert set(hub.requested) == {"info", "config.json"}
