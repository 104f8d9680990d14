"""Every background task recovers, or its crash ends the process."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any, NoReturn

import pytest

from libs.service import lifecycle
from services.ingress.limits import offload
from services.ingress.server import Ingress, assemble
from services.ingress.settings import IngressSettings
from tests.services.ingress.fake_router import answering, fake_catalog, fake_router
from tests.services.ingress.harness import SECRET, WITHIN_S, running


def crash(*_: object) -> NoReturn:
    raise RuntimeError("injected")


@pytest.mark.parametrize(
    "step",
    [
        "router_links.RouterLinks._resolve",
        "router_links.RouterLinks._hold",
        "router_links.RouterLinks.wait_change",
        "model_directory.ModelDirectory._take",
        "http_server._Server.on_tick",
    ],
)
async def test_a_crash_turns_unready_and_exits(folder: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    monkeypatch.setattr(lifecycle, "_exit_after", lambda _: None)
    monkeypatch.setattr(lifecycle, "_settle_heap", lambda: None)
    built: list[Ingress] = []

    async def build(settings: IngressSettings, service: lifecycle.Service) -> None:
        built.append(await assemble(settings, service))
        monkeypatch.setattr(f"services.ingress.{step}", crash)

    async with fake_catalog() as catalog, asyncio.timeout(3 * WITHIN_S):
        given: dict[str, Any] = {
            "listen": "127.0.0.1:0",
            "routers": ("127.0.0.1:9",),
            "catalog": catalog.address,
            "models": (f"m={folder}",),
            "tenant_secret": SECRET,
            "models_refresh_s": 0.05,
            "dns_refresh_s": 0.05,
        }
        assert await lifecycle.serve(IngressSettings(**given), build) == lifecycle.EXIT_FAILED
    assert built[0].api.why_not_ready == "stopping"
    for listener in built[0].server._server.servers:
        listener.close()  # a crashed server leaves this to the process's exit


async def test_the_prompt_thread_survives_a_failed_step() -> None:
    with pytest.raises(RuntimeError, match="injected"):
        await offload(crash)
    assert await offload(lambda: 1) == 1


async def test_an_unresolvable_router_does_not_hide_the_next(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def lookup(host: str, *rest: Any, **options: Any) -> Any:
        if host == "gone.invalid":
            raise socket.gaierror("no such name")
        return resolve(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    async with (
        fake_router(answering([50])) as router,
        running(folder, answering([]), routers=("gone.invalid:1", router.address)) as rig,  # waits for one link
    ):
        assert (await rig.chat()).status_code == 200
        assert rig.ingress.links.counters.resolve_failures > 0
