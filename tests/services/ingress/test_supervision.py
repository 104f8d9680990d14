"""Every background task recovers, or its crash ends the process."""

from __future__ import annotations

import asyncio
import socket
import threading
from pathlib import Path
from typing import Any, NoReturn

import pytest

from segue.service import lifecycle
from segue_ingress.limits import offload
from segue_ingress.server import Ingress, build
from segue_ingress.settings import IngressSettings
from tests.services.ingress.support.fakes import fake_catalog, fake_router, generates
from tests.services.ingress.support.harness import SECRET, TIMEOUT_S, running


def crash(*_: object) -> NoReturn:
    raise RuntimeError("injected")


@pytest.mark.parametrize(
    "step",
    [
        "upstream.router_tunnels.RouterTunnels._resolve",
        "upstream.router_tunnels.RouterTunnels._run_tunnel",
        "upstream.router_tunnels.RouterTunnels.wait_for_change",
        "upstream.model_directory.ModelDirectory._update",
        "tenants.registry.Tenants.reload",
        "http.server._Server.on_tick",
    ],
)
@pytest.mark.slow
async def test_a_crash_makes_the_ingress_unready_and_ends_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    monkeypatch.setattr(lifecycle, "_freeze_heap", lambda: None)
    monkeypatch.setattr("segue_ingress.upstream.model_directory._REFRESH_INTERVAL_S", 0.05)
    monkeypatch.setattr("segue_ingress.upstream.router_tunnels._DNS_REFRESH_S", 0.05)
    built: list[Ingress] = []

    async def build_and_crash(settings: IngressSettings, service: lifecycle.Service) -> None:
        built.append(await build(settings, service))
        monkeypatch.setattr(f"segue_ingress.{step}", crash)

    async with fake_catalog(folder) as catalog, asyncio.timeout(TIMEOUT_S):
        fields: dict[str, Any] = {
            "listen": "127.0.0.1:0",
            "routers": ("127.0.0.1:9",),
            "catalog": catalog.address,
            "tenant_secret": SECRET,
        }
        assert await lifecycle.serve(IngressSettings(**fields), build_and_crash) == lifecycle.EXIT_FAILED
    assert built[0].api.not_ready_reason == "stopping"
    for listener in built[0].server._server.servers:
        listener.close()  # a crashed server leaves this to the process's exit


async def test_the_prompt_thread_survives_a_failed_step() -> None:
    with pytest.raises(RuntimeError, match="injected"):
        await offload(crash)
    assert await offload(lambda: 1) == 1


async def test_an_unresolvable_router_does_not_hide_the_next(
    folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    resolve = socket.getaddrinfo

    def lookup(host: str, *rest: Any, **options: Any) -> Any:
        if host == "gone.invalid":
            raise socket.gaierror("no such name")
        return resolve(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    async with (
        fake_router(generates([50])) as router,
        running(folder, generates([]), routers=("gone.invalid:1", router.address)) as harness,  # waits for one tunnel
    ):
        assert (await harness.chat()).status_code == 200
        assert "router name cannot be resolved" in caplog.text


async def test_an_offloaded_step_outlasts_repeated_cancellations() -> None:
    release = threading.Event()
    caller = asyncio.create_task(offload(lambda: release.wait(60)))
    for _ in range(10):
        await asyncio.sleep(0)
        caller.cancel()
    ended_early = caller.done()
    release.set()
    await asyncio.wait([caller])
    assert caller.cancelled() and not ended_early
