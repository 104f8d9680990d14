"""The option `--host` of `segue up`. tests/e2e/test_up_host.py calls such a cluster from another machine."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from segue_cli.__main__ import app
from segue_cli.embedded.etcd import EtcdServer
from segue_cli.embedded.services import ServiceAddress

ALL_IPV4 = "0.0.0.0"


@pytest.fixture
def serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.chdir(tmp_path)
    serve = AsyncMock()
    monkeypatch.setattr("segue_cli.up._serve", serve)
    return serve


@pytest.mark.parametrize(
    ("given", "host"), [(ALL_IPV4, ALL_IPV4), ("[::]", "::"), ("::1", "::1"), ("localhost", "127.0.0.1")]
)
def test_any_host_requires_a_key_that_outlasts_a_restart(serve: AsyncMock, given: str, host: str) -> None:
    for _ in range(2):
        assert CliRunner().invoke(app, ["up", "--echo", "--host", given]).exit_code == 0
    (spec, _, first_key), (_, _, second_key) = (call.args for call in serve.await_args_list)
    assert spec.host == host
    assert spec.ingress_settings["keys_file"] == str(Path(".segue/keys.toml").absolute())
    assert first_key == second_key == Path(".segue/api.key").read_text().strip()


def test_the_key_stays_required_without_the_option_until_a_fresh_start(serve: AsyncMock) -> None:
    for flags in (["--host", "127.0.0.1"], [], ["--fresh"]):
        assert CliRunner().invoke(app, ["up", "--echo", *flags]).exit_code == 0
    assert ["keys_file" in call.args[0].ingress_settings for call in serve.await_args_list] == [True, True, False]


def test_the_keys_commands_default_to_the_clusters_own_file(serve: AsyncMock) -> None:
    assert CliRunner().invoke(app, ["up", "--echo", "--host", ALL_IPV4]).exit_code == 0
    assert CliRunner().invoke(app, ["keys", "create", "bob"]).exit_code == 0
    assert "bob" in Path(".segue/keys.toml").read_text()
    assert not Path("keys.toml").exists()


@pytest.mark.parametrize("flags", [[], ["--host", ALL_IPV4, "--keys", "mine.toml"]], ids=str)
def test_no_key_is_created_unless_one_is_needed(serve: AsyncMock, flags: list[str]) -> None:
    Path("mine.toml").write_text("[keys]\n")
    assert CliRunner().invoke(app, ["up", "--echo", *flags]).exit_code == 0
    spec = serve.await_args_list[0].args[0]
    assert spec.ingress_settings.get("keys_file") == (str(Path("mine.toml").absolute()) if flags else None)
    assert not Path(".segue/api.key").exists()


@pytest.mark.parametrize(
    ("host", "message"),
    [("", "give an address"), ("10.0.0.5:80", "the port as --port"), ("192.0.2.1", "cannot listen on 192.0.2.1")],
)
def test_a_wrong_host_is_refused(serve: AsyncMock, host: str, message: str) -> None:
    result = CliRunner().invoke(app, ["up", "--echo", "--host", host], standalone_mode=False)
    assert message in str(result.exception) and not serve.called


@pytest.mark.parametrize("variable", ["SEGUE_INGRESS_LISTEN", "SEGUE_WORKER_METRICS_LISTEN", "SEGUE_WORKER_PEER_PORT"])
def test_a_variable_that_would_be_ignored_is_refused(
    serve: AsyncMock, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, f"{ALL_IPV4}:8000")
    result = CliRunner().invoke(app, ["up", "--echo"], standalone_mode=False)
    assert f"unset {variable}: --host and --port" in str(result.exception) and not serve.called


@pytest.mark.parametrize(
    ("host", "local"), [(ALL_IPV4, "127.0.0.1:80"), ("::", "[::1]:80"), ("fd00::5", "[fd00::5]:80")]
)
def test_local_clients_get_an_address_that_they_can_dial(host: str, local: str) -> None:
    address = ServiceAddress.allocate(80, host)
    assert address.local_target == local
    assert address.metrics.startswith("127.0.0.1:")


def test_etcd_requires_certificates_even_if_their_folder_is_missing(serve: AsyncMock) -> None:
    assert CliRunner().invoke(app, ["up", "--echo", "--host", "127.0.0.1"]).exit_code == 0
    spec = serve.await_args_list[0].args[0]
    shutil.rmtree(".segue/tls/etcd")
    argv = EtcdServer.in_dir(spec.state / "etcd", spec.etcd_certificate).spec().argv
    assert "--client-cert-auth" in argv and "http://" not in " ".join(argv)
