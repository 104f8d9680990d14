"""A misconfigured command or service exits with code 1 and names the problem, without a traceback."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.e2e.support import SEGUE, TIMEOUT_S
from tests.support.deployment import Deployment
from tests.support.processes import CommandResult, run_command

pytestmark = [pytest.mark.slow, pytest.mark.long]

CLOSED_ADDRESS = "127.0.0.1:9"
MISSING_MODEL = "/no/such/model"


def assert_clear_error(result: CommandResult, *phrases: str) -> None:
    output = " ".join(result.output.lower().split())
    assert result.code == 1 and "traceback" not in output, result.output
    for phrase in phrases:
        assert phrase.lower() in output, result.output


async def run_service(deployment: Deployment, service: str, overrides: dict[str, str]) -> CommandResult:
    """Start a service with settings that would work on the deployment, except for the overrides."""
    cluster = deployment.cluster
    store = cluster.s3_server.service_settings | {"startup_wait_s": "2"}
    settings = {
        "catalog": store | {"etcd_endpoint": cluster.etcd_server.endpoint},
        "router": {"catalog": cluster.catalog_target},
        "worker": store | {"catalog": cluster.catalog_target, "model": "tiny", "device": "cpu", "threads": "1"},
    }
    spec = service_spec(service, ServiceAddress.allocate(), settings[service] | overrides)
    return await run_command(spec.argv, TIMEOUT_S, env=os.environ | spec.env)


@pytest.mark.parametrize(
    ("service", "setting", "value", "phrase"),
    [
        ("worker", "model", MISSING_MODEL, "no such file or folder"),
        ("catalog", "etcd_endpoint", CLOSED_ADDRESS, "etcd"),
    ],
)
async def test_service_with_a_missing_dependency(
    deployment: Deployment, service: str, setting: str, value: str, phrase: str
) -> None:
    assert_clear_error(await run_service(deployment, service, {setting: value}), value, phrase)


async def test_worker_without_a_catalog(deployment: Deployment) -> None:
    result = await run_service(deployment, "worker", {"engine": "echo", "catalog": CLOSED_ADDRESS})
    assert_clear_error(result, CLOSED_ADDRESS, "catalog")


@pytest.mark.parametrize("service", ["worker", "catalog"])
async def test_service_with_a_wrong_s3_secret(deployment: Deployment, service: str) -> None:
    result = await run_service(deployment, service, {"s3_secret_key": "not-the-secret"})
    assert_clear_error(result, deployment.cluster.s3_server.endpoint, "secret key")


async def test_router_on_a_port_in_use(deployment: Deployment) -> None:
    address = deployment.cluster.router_target
    assert_clear_error(await run_service(deployment, "router", {"listen": address}), address, "in use")


async def test_up_with_an_unsupported_architecture(tmp_path: Path) -> None:
    config = {"model_type": "strange_arch", "architectures": ["StrangeForCausalLM"]}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "model.safetensors").write_bytes(b"\x02\0\0\0\0\0\0\0{}")
    argv = [*SEGUE, "up", "--model", str(tmp_path), "--state", str(tmp_path / "state"), "--port", "0"]
    assert_clear_error(await run_command(argv, TIMEOUT_S), "strange_arch")


@pytest.mark.parametrize(("command", "folder_option"), [("up", "--state"), ("demo", "--report")])
async def test_command_with_a_missing_model(tmp_path: Path, command: str, folder_option: str) -> None:
    result = await run_command([*SEGUE, command, "--model", MISSING_MODEL, folder_option, str(tmp_path)], TIMEOUT_S)
    assert_clear_error(result, MISSING_MODEL, "no such file or folder")
    assert not (tmp_path / "demo.json").exists()
