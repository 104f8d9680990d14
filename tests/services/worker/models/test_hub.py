"""Hub downloads: the real client, in the child process that `segue up` uses, against a local HTTP server."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from tokenizers.models import BPE

from segue_cli.embedded.models import ModelUnavailableError, prepare
from segue_worker.models.content import IDENTITY_FILE
from tests.services.worker.models.shards import shard
from tests.support.hub import COMMIT, MODEL, OLD_COMMIT, Hub, local_hub

pytestmark = pytest.mark.slow

NEEDED = {
    "config.json": b'{"model_type": "llama"}',
    "tokenizer.json": b"{}",
    "chat_template.jinja": b"{{ messages }}",
    "model.safetensors.index.json": b'{"weight_map": {"a": "one.safetensors", "b": "two.safetensors"}}',
    "one.safetensors": shard("a"),
    "two.safetensors": shard("b"),
}
UNNEEDED = ("consolidated.safetensors", "onnx/config.json", "trainer_state.json", "pytorch_model.bin")


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with local_hub(tmp_path, monkeypatch) as server:
        server.files = NEEDED | dict.fromkeys(UNNEEDED, b"unneeded")
        yield server


async def download(hub: Hub, model: str = MODEL) -> Path:
    return await prepare(model, hub.root / "segue", lambda *_: None)


@pytest.mark.long
async def test_revision_is_downloaded_even_if_another_is_cached(hub: Hub) -> None:
    hub.old_files = NEEDED | {"two.safetensors": shard("old")}
    latest = await download(hub)
    old = await download(hub, f"{MODEL}@{OLD_COMMIT}")
    assert [(folder / "two.safetensors").read_bytes() for folder in (latest, old)] == [shard("b"), shard("old")]


async def test_downloads_only_needed_files_and_reports_progress(hub: Hub) -> None:
    hub.files["one.safetensors"] = shard("a", size=25 << 20)
    fractions: list[float] = []
    folder = await prepare(MODEL, hub.root / "segue", lambda _stage, fraction: fractions.append(fraction))
    assert set(hub.requested) == {"info", *NEEDED}
    assert {file.name for file in folder.iterdir()} == {*NEEDED, IDENTITY_FILE}
    assert hub.tokens == {"Bearer test-token"}
    assert fractions == sorted(fractions)
    assert any(0 < fraction < 0.5 for fraction in fractions), "progress within the first shard"
    assert fractions[-1] == 1


async def test_timeouts_too_large_for_a_socket_do_not_fail_a_download(
    hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", str(10**12))
    monkeypatch.setenv("HF_HUB_DOWNLOAD_TIMEOUT", str(10**12))
    folder = await download(hub)
    assert {name: (folder / name).read_bytes() for name in NEEDED} == NEEDED


@pytest.mark.long
async def test_a_shard_continues_after_a_cut_and_a_server_error(hub: Hub) -> None:
    hub.files["one.safetensors"] = shard("a", size=11 << 20)
    hub.faults = {"one.safetensors": ["cut", "503"], "two.safetensors": ["503"], "info": ["503"]}
    folder = await download(hub)
    assert (folder / "one.safetensors").read_bytes() == hub.files["one.safetensors"]
    assert hub.ranges == [f"bytes={10 << 20}-"] and not any(hub.faults.values())


@pytest.mark.long
async def test_a_new_commit_needs_no_space_for_the_shards_that_it_shares(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.old_files = NEEDED | {"chat_template.jinja": b"old"}
    await download(hub, f"{MODEL}@{OLD_COMMIT}")
    (tmp_path / "sitecustomize.py").write_text(
        "import shutil, types\nshutil.disk_usage = lambda _: types.SimpleNamespace(free=0)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    hub.files["two.safetensors"] = shard("new")
    with pytest.raises(ModelUnavailableError, match="there is space for"):
        await download(hub)
    hub.files["two.safetensors"] = NEEDED["two.safetensors"]
    await download(hub)


@pytest.mark.long
async def test_the_leftovers_of_a_killed_download_are_deleted(hub: Hub) -> None:
    blobs = hub.root / "hub" / "models--owner--model" / "blobs"
    blobs.mkdir(parents=True)
    (blobs / "old.incomplete").touch()
    os.utime(blobs / "old.incomplete", (0, 0))
    (blobs / "running.incomplete").touch()
    await download(hub)
    assert [file.name for file in blobs.glob("*.incomplete")] == ["running.incomplete"]


@pytest.mark.long
async def test_the_remote_engine_downloads_no_weights(hub: Hub) -> None:
    for _ in range(2):
        await prepare(MODEL, hub.root / "segue", lambda *_: None, "remote")
    assert hub.requested.count("info") == 1 and "chat_template.jinja" in hub.requested
    assert not [name for name in hub.requested if name.endswith(".safetensors")]
    assert (await download(hub) / "two.safetensors").is_file()


@pytest.mark.long
async def test_second_start_makes_no_request(hub: Hub) -> None:
    folder = await download(hub)
    hub.requested.clear()
    assert await download(hub) == folder
    assert hub.requested == []


@pytest.mark.parametrize("is_published", [False, True])
@pytest.mark.long
async def test_files_that_a_power_loss_cut_short_are_downloaded_again(hub: Hub, is_published: bool) -> None:
    folder = await download(hub)
    os.truncate(folder / "chat_template.jinja", 0)
    os.truncate(folder / "two.safetensors", 10)
    if not is_published:
        (hub.root / "segue" / "owner--model").unlink()
    hub.requested.clear()
    await download(hub)
    assert {name: (folder / name).read_bytes() for name in NEEDED} == NEEDED
    assert "one.safetensors" not in hub.requested


@pytest.mark.long
async def test_uses_a_copy_that_another_program_downloaded(hub: Hub) -> None:
    repository = hub.root / "hub" / "models--owner--model"
    snapshot = repository / "snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    for name, content in NEEDED.items():
        (snapshot / name).write_bytes(content)
    assert (await download(hub)).samefile(snapshot)
    assert hub.requested == []


@pytest.mark.long
async def test_recovers_from_a_partial_download_and_a_cleared_cache(hub: Hub) -> None:
    hub.errors["two.safetensors"] = (403, "")
    with pytest.raises(ModelUnavailableError):
        await download(hub)
    assert not (hub.root / "segue" / "owner--model").exists()
    hub.errors.clear()
    hub.requested.clear()
    await download(hub)
    # Shards are fetched in parallel, so the first attempt may or may not have finished one.safetensors.
    assert set(hub.requested) - {"one.safetensors"} == {"info", "two.safetensors"}
    shutil.rmtree(hub.root / "hub")
    assert (await download(hub) / "two.safetensors").read_bytes() == shard("b")


@pytest.mark.parametrize(
    ("name", "reply", "message"),
    [
        ("config.json", (401, "GatedRepo"), "is gated.*huggingface.co/owner/model.*HF_TOKEN"),
        ("info", (401, "RepoNotFound"), "was not found.*Check the spelling"),
        ("info", (403, ""), "access was denied.*HF_TOKEN"),
        ("info", (503, ""), "HTTP 503.*local model folder"),
    ],
)
@pytest.mark.long
async def test_http_errors_are_one_line(hub: Hub, name: str, reply: tuple[int, str], message: str) -> None:
    hub.errors[name] = reply
    with pytest.raises(ModelUnavailableError, match=rf"\Amodel '{MODEL}' .*{message}.*\Z"):
        await download(hub)


@pytest.mark.parametrize(
    ("name", "reply", "remedy"),
    [
        ("config.json", (402, "EgressLimitReached"), "from a bucket"),
        pytest.param("info", (403, ""), "HF_TOKEN", marks=pytest.mark.long),
        pytest.param("info", (400, ""), "local model folder", marks=pytest.mark.long),
    ],
)
async def test_the_hubs_own_explanation_is_passed_on(hub: Hub, name: str, reply: tuple[int, str], remedy: str) -> None:
    hub.errors[name] = reply
    hub.error_message = "This account has used up its allowance."
    with pytest.raises(ModelUnavailableError, match=rf"\A.*HTTP {reply[0]}: {hub.error_message}.*{remedy}.*\Z"):
        await download(hub)


@pytest.mark.long
async def test_unreachable_hub_is_one_line(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1")
    with pytest.raises(ModelUnavailableError, match=r"\Amodel .*127.0.0.1:1 .*Check the connection.*\Z"):
        await download(hub)


@pytest.mark.long
async def test_a_granite_with_mamba_layers_fails_before_weights_are_downloaded(hub: Hub) -> None:
    hub.files["config.json"] = b'{"model_type": "granitemoehybrid"}'  # By default, all its layers are Mamba layers.
    with pytest.raises(ModelUnavailableError, match=r"Mamba layers.*make up ENGINE=vllm"):
        await download(hub)
    assert set(hub.requested) == {"info", "config.json"}


@pytest.mark.long
async def test_unusable_models_fail_before_weights_are_downloaded(hub: Hub) -> None:
    hub.files["config.json"] = b'{"model_type": "gpt2"}'
    with pytest.raises(
        ModelUnavailableError, match=r"gemma3, granite4, llama, mistral, olmo2, phi3, qwen2, qwen3.*ENGINE=vllm"
    ):
        await download(hub)
    assert set(hub.requested) == {"info", "config.json"}


@pytest.mark.long
async def test_a_model_without_tokenizer_json_needs_the_operators(hub: Hub, tmp_path: Path) -> None:
    del hub.files["tokenizer.json"]
    hub.files |= {"tiktoken.model": b"IQ== 0", "tokenization.py": b"raise SystemExit"}
    tokenizer = tmp_path / "converted.json"
    tokenizer.write_bytes(hub.files["tiktoken.model"])
    with pytest.raises(ModelUnavailableError, match=r"has no tokenizer\.json.*--tokenizer"):
        await download(hub)
    assert not [name for name in hub.requested if name.endswith(".safetensors")]
    hub.requested.clear()
    with pytest.raises(ModelUnavailableError, match=r"converted\.json is unusable"):
        await prepare(MODEL, hub.root / "segue", lambda *_: None, tokenizer=str(tokenizer))
    assert hub.requested == []

    Tokenizer(BPE()).save(str(tokenizer))
    folder = await prepare(MODEL, hub.root / "segue", lambda *_: None, tokenizer=str(tokenizer))
    assert {file.name for file in folder.iterdir()} == {*NEEDED, IDENTITY_FILE} - {"tokenizer.json"}
    hub.requested.clear()
    await prepare(MODEL, hub.root / "segue", lambda *_: None, tokenizer=str(tokenizer))
    assert hub.requested == []
