"""The remote engine checks its server at startup, and describes the model without its weights."""

from __future__ import annotations

import ssl
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

from segue.secrets.certificates import Authority
from segue.service.errors import StartError
from segue.service.settings_loader import SettingsError, load
from segue_worker.engines.base import EngineInfo
from segue_worker.engines.remote.factory import load_remote_engine
from segue_worker.settings import WorkerSettings
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening


async def describe(url: str, **settings: object) -> EngineInfo:
    async with aclosing(
        await load_remote_engine(WorkerSettings(engine="remote", engine_url=url, **settings))
    ) as engine:
        return engine.describe()


async def test_the_url_alone_is_enough(server: ScriptedServer, folder: Path) -> None:
    info = await describe(server.url + "/v1/")
    assert (info.served_model_name, info.folder, info.model.max_context, info.lanes) == ("served", folder, 200_000, 256)
    assert info.non_preemptible_features == ("grammar", "penalties")
    assert not info.allows_overtaking


async def test_equal_servers_share_a_fingerprint_and_other_names_do_not(server: ScriptedServer, folder: Path) -> None:
    async with listening(replace(server, root="/elsewhere", draws_by_position=False)) as other:
        info = await describe(other.url, model=str(folder), served_model_name="served", max_context=100, lanes=2)
    assert (info.model.max_context, info.non_preemptible_features) == (100, ("grammar", "penalties", "seed"))
    assert info.model.fingerprint == (await describe(server.url)).model.fingerprint
    assert info.model.fingerprint != (await describe(server.url, served_model_name="tuned")).model.fingerprint


async def test_the_name_stands_for_the_weights_on_any_version(server: ScriptedServer) -> None:
    async with listening(replace(server, version="0.32.0")) as other:
        old = (await describe(other.url)).model
    new = (await describe(server.url)).model
    assert old.fingerprint != new.fingerprint
    assert old.weights_hash == new.weights_hash
    assert new.weights_hash != (await describe(server.url, served_model_name="tuned")).model.weights_hash


async def test_another_model_or_tokenizer_is_refused(server: ScriptedServer, folder: Path) -> None:
    server.root = "owner/other"
    with pytest.raises(StartError, match=r"serves served, not .*set engine_model"):
        await describe(server.url, model=str(folder))
    await describe(server.url, model=str(folder), engine_model="served")
    server.tokenizer = Tokenizer(WordLevel({"?": 9}, unk_token="?"))
    with pytest.raises(StartError, match="has another tokenizer"):
        await describe(server.url, model=str(folder), engine_model="served")


async def test_a_missing_server_and_another_kind_of_server_are_explained(server: ScriptedServer) -> None:
    with pytest.raises(StartError, match=r"127\.0\.0\.1:9: no answer.*start vLLM or SGLang"):
        await describe("http://127.0.0.1:9", startup_wait_s=0.01)
    with pytest.raises(StartError, match=r"does not answer as vLLM or SGLang does \(status 404\)"):
        await describe(server.url + "/other")


async def test_an_api_key_and_a_private_ca(server: ScriptedServer, tmp_path: Path) -> None:
    Authority.create().issue("vllm", ["127.0.0.1"]).write(tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    async with listening(replace(server, key="secret"), tls) as secured:
        with pytest.raises(StartError, match="CERTIFICATE_VERIFY_FAILED"):
            await describe(secured.url, startup_wait_s=0.01)
        with pytest.raises(StartError, match="SEGUE_WORKER_ENGINE_API_KEY"):
            await describe(secured.url, engine_ca_file=tmp_path / "ca.crt")
        await describe(secured.url, engine_ca_file=tmp_path / "ca.crt", engine_api_key="secret\n")


@pytest.mark.parametrize("url", ["", "host:8000", "http://user:key@host", "http://host:port"])
def test_an_unusable_url_is_refused(url: str) -> None:
    with pytest.raises(ValueError, match="engine_url"):
        WorkerSettings(engine="remote", engine_url=url)


def test_a_password_in_the_url_is_not_repeated() -> None:
    with pytest.raises(SettingsError, match=r"http://\[withheld\]@host: .*engine_api_key") as refusal:
        load(WorkerSettings, ["--engine=remote", "--engine-url=http://user:hunter2@host"], {})
    assert "hunter2" not in str(refusal.value)
