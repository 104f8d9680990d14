"""No service or command repeats a secret that was given in the wrong place."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from segue.models.errors import ModelError
from segue.redaction import redact
from segue.service.settings import ServiceSettings
from segue.service.settings_loader import SettingsError, load
from segue_catalog.settings import CatalogSettings
from segue_cli.__main__ import app
from segue_worker.models.source import resolve
from segue_worker.settings import WorkerSettings

SECRET = "opensesame"


@pytest.mark.parametrize(
    ("service", "flags"),
    [
        (WorkerSettings, "--s3-secret-key SECRET"),
        (WorkerSettings, "--s3-secret-key=SECRET"),
        (WorkerSettings, "'--s3-secret-key SECRET'"),
        (WorkerSettings, "--s3-secret-key -hSECRET"),
        (WorkerSettings, "--s3-secrt-key --SECRET"),
        (WorkerSettings, "-pSECRET"),
        (WorkerSettings, "HF_TOKEN=SECRET"),
        (WorkerSettings, "--insecure=SECRET"),
        (WorkerSettings, "--catalog user:SECRET@catalog:7000"),
        (WorkerSettings, "--advertise user:SECRET@worker:7000"),
        (WorkerSettings, "--model s3://user:SECRET@bucket"),
        (WorkerSettings, "--engine-url http://user:SECRET/x@server"),
        (WorkerSettings, "--engine-url http://server?auth=SECRET"),
        (WorkerSettings, """--vllm-args="--hf-token SECRET 'unclosed" """),
        (CatalogSettings, "--s3-endpoint http://user:SECRET@store:9000"),
        (CatalogSettings, "--s3-endpoint 'http://user:a@b/ SECRET@store:9000'"),
        (CatalogSettings, "--s3-endpoint 'http://user:[SECRET]@store:9000'"),
        (CatalogSettings, "--etcd-endpoint user:SECRET@etcd:2379"),
        (CatalogSettings, "--otlp-endpoint https://SECRET@collector:4317"),
    ],
)
def test_a_service_refuses_flags_without_their_secret(service: type[ServiceSettings], flags: str) -> None:
    with pytest.raises(SettingsError) as raised:
        load(service, shlex.split(flags.replace("SECRET", SECRET)), {})
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(
    "line",
    [
        "s3_secret_key = SECRET",
        "s3_secret_key = ['SECRET']",
        "s3_secrt_key = 'SECRET'",
        "s3_endpoint = {url = 'http://store', password = 'SECRET'}",
        "vllm_args = ['--api-key', 'SECRET']",
    ],
)
def test_a_service_refuses_a_config_file_without_its_secret(tmp_path: Path, line: str) -> None:
    file = tmp_path / "segue.toml"
    file.write_text("[worker]\n" + line.replace("SECRET", SECRET))
    with pytest.raises(SettingsError) as raised:
        load(WorkerSettings, [f"--config={file}"], {})
    assert SECRET not in str(raised.value)


def test_a_validation_error_does_not_list_the_settings() -> None:
    with pytest.raises(ValueError, match="only one of") as raised:
        CatalogSettings(s3_secret_key=SECRET)
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize("url", ["s3://user:a/SECRET@bucket/model", "https://store/model?signature=SECRET"])
def test_a_models_url_is_quoted_without_its_secret(tmp_path: Path, url: str) -> None:
    with pytest.raises(ModelError, match="/model") as raised:
        resolve(url.replace("SECRET", SECRET), tmp_path, lambda *_: None)
    assert SECRET not in str(raised.value)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "command",
    [
        "keys revoke first SECRET",
        "chat --url http://user:SECRET/x@127.0.0.1:9/v1",
        "chat --url http://127.0.0.1:9/v1?key=SECRET",
        "chat --url http://127.0.0.1:9/v1 --api-key SECRETé",
        "dashboard --api-key 'a\nSECRET'",
        "cache ls --catalog user:SECRET@127.0.0.1:9",
        """up --engine vllm --vllm-args "--hf-token SECRET 'unclosed" """,
        "up --engine remote --engine-url http://user:SECRET/x@server",
    ],
)
def test_a_command_refuses_arguments_without_their_secret(command: str) -> None:
    result = CliRunner().invoke(app, shlex.split(command.replace("SECRET", SECRET)))
    assert result.exit_code == 2
    assert SECRET not in result.output


@pytest.mark.parametrize("problem", ["Invalid header value b'SECRET\\n'", """Illegal header value b"a'SECRET " """])
def test_a_header_that_an_http_client_refuses_is_not_quoted(problem: str) -> None:
    assert SECRET not in redact(problem.replace("SECRET", SECRET))


@pytest.mark.slow
def test_a_malformed_proxy_is_reported_without_its_password(tmp_path: Path) -> None:
    environment = {"https_proxy": f"http://user:{SECRET}#x@127.0.0.1:9", "HOME": str(tmp_path), "PATH": os.defpath}
    program = "import pathlib, segue_worker.models.source as s; s.resolve('a/b', pathlib.Path.home(), print)"
    result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert "percent-encode" in result.stderr
    assert SECRET not in result.stderr
