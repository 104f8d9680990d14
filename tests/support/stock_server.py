"""What the stock vLLM and SGLang servers of the remote engine's tests have in common."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import httpx2

from segue_cli.embedded.children import ChildSpec


def server_spec(name: str, argv: Sequence[str], env: Mapping[str, str], ready_url: str) -> ChildSpec:
    """Describe a server that is ready once `ready_url` answers with success, and that is not restarted."""

    async def is_ready() -> bool:
        async with httpx2.AsyncClient() as http:
            return (await http.get(ready_url)).is_success

    return ChildSpec(
        name=name,
        argv=tuple(argv),
        env=env,
        probe=is_ready,
        probe_interval_s=1.0,
        ready_timeout_s=800.0,
        restart=False,
    )
