"""Describe how to run one of Segue's four services as a child process of the local cluster.

A setting reaches the service as a variable: the router's `catalog`, for example, becomes SEGUE_ROUTER_CATALOG.
"""

from __future__ import annotations

import asyncio
import sys
import urllib.request
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from segue.service.settings import is_wildcard
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.placement import Gpu
from segue_cli.embedded.ports import LOOPBACK, free_ports, join_address

_PROBE_TIMEOUT_S = 5.0
# A large model takes minutes to load.
_READY_TIMEOUT_S = 1_800.0
# A stopping worker first publishes the KV cache of which it has the only copy.
_STOP_TIMEOUT_S = 40.0


@dataclass(frozen=True)
class ServiceAddress:
    """The two HOST:PORT addresses of a service.

    Attributes:
        target: Serves gRPC, or the HTTP API in the case of the ingress.
        metrics: Serves `/metrics`, `/healthz` and `/readyz`.
    """

    target: str
    metrics: str

    @classmethod
    def allocate(cls, port: int = 0, host: str = LOOPBACK) -> ServiceAddress:
        """Choose free ports. `host` and a non-zero `port` are used for `target`. The metrics are always on loopback."""
        free_port, metrics_port = free_ports(2)
        return cls(join_address(host, port or free_port), join_address(LOOPBACK, metrics_port))

    @property
    def local_target(self) -> str:
        """The address at which a client on this machine reaches `target`, even if that is a wildcard address."""
        if not is_wildcard(self.target):
            return self.target
        host, _, port = self.target.rpartition(":")
        loopback = "[::1]" if ":" in host else LOOPBACK
        return f"{loopback}:{port}"

    @property
    def metrics_url(self) -> str:
        return f"http://{self.metrics}/metrics"


def service_spec(
    service: str,
    address: ServiceAddress,
    settings: Mapping[str, str],
    *,
    name: str = "",
    restart: bool = True,
    gpus: Sequence[Gpu] = (),
) -> ChildSpec:
    """Return the child process for a service.

    Args:
        service: `catalog`, `router`, `worker` or `ingress`.
        address: Where the service listens.
        settings: Values by setting name. They override the user's `SEGUE_*` variables, which are inherited.
        name: Label in logs. It defaults to `service`.
        restart: Whether to restart the service after a crash.
        gpus: If there are any, the process sees only these.
    """
    settings = {"listen": address.target, "metrics_listen": address.metrics, **settings}
    env = {f"SEGUE_{service}_{key}".upper(): value for key, value in settings.items()}
    # The user's shell may name an operator certificate for another cluster. An empty variable counts as unset.
    env |= {f"SEGUE_TLS_{kind}_FILE": "" for kind in ("CERT", "KEY", "CA")}
    # Without these limits, every numerical library in every process starts one thread per core.
    env |= {
        "OMP_NUM_THREADS": settings.get("threads", "1"),
        "OPENBLAS_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
    }
    if gpus:
        env["CUDA_VISIBLE_DEVICES"] = ",".join(gpu.id for gpu in gpus)

    def is_ready() -> bool:
        with urllib.request.urlopen(f"http://{address.metrics}/readyz", timeout=_PROBE_TIMEOUT_S) as response:
            return bool(response.status == 200)

    return ChildSpec(
        name=name or service,
        argv=(sys.executable, "-m", f"segue_{service}"),
        env=env,
        probe=lambda: asyncio.to_thread(is_ready),
        probe_interval_s=0.1,
        ready_timeout_s=_READY_TIMEOUT_S,
        stop_timeout_s=_STOP_TIMEOUT_S,
        restart=restart,
    )
