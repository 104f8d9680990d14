"""The soak's cluster and faults. The first replica of each service is never killed, so that a leak adds up in it."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from segue.secrets.certificates import Authority
from segue.service.access import Role
from segue_cli.embedded.children import ChildFailedError, ChildSpec
from segue_cli.embedded.cluster import ClusterSpec
from tests.chaos.cluster import ChaosCluster, Replica, tls_variables
from tests.chaos.faults import Injection, Injector
from tests.chaos.run import INGRESS_SETTINGS, ROUTER_SETTINGS, THREE_WORKER_SETTINGS, WORKER_SETTINGS
from tests.chaos.schedule import EXCLUSIVE_KINDS, SICK_KINDS, SPOT_WAVE, Fault, Kind, make_schedule
from tests.chaos.soak import shortened
from tests.support.fault_proxy import FaultProxy, SlowDownProxy
from tests.support.wrapping import wrap_spec

SERVICES = ("ingress", "router", "worker", "catalog")
SURVIVORS = tuple(f"{service}-0" for service in SERVICES)
ROUND_S = 300
_DEADLY = ("SIGKILL", "SIGTERM", "hang")
_SPOT_NOTICE_S = 3.0
_STORE_ERROR_SHARE = 0.03
_STORE_LATENCY_S = 0.01
_ROTATION_STEP_S = 20.0
_CERTIFICATE_LIFETIME = timedelta(minutes=3)
_CHAT_TEMPLATE = (
    "<bos>{% for message in messages %}<start_of_turn>{{ message.role }}\n"
    "{% if message.content is string %}{{ message.content }}{% else %}{% for part in message.content %}"
    f"{{{{ part.text if part.type == 'text' else '{shortened.IMAGE_MARKER}' }}}}"
    "{% endfor %}{% endif %}<end_of_turn>\n{% endfor %}"
    "{% if add_generation_prompt %}<start_of_turn>assistant\n{% endif %}"
)


def soak_spec(state: Path) -> ClusterSpec:
    """Write the cluster's configuration files to `state`."""
    (state / "config.toml").write_text(shortened.CONFIG_FILE)
    (state / "template.jinja").write_text(_CHAT_TEMPLATE)
    workers = {
        "chat_template": str(state / "template.jinja"),
        "max_context": "4096",
        # After a wave, one worker serves all users and their long prompts.
        "kv_cache_bytes": "10MiB",
        "max_num_batched_tokens": "128",
    }
    return ClusterSpec(
        state,
        ("tiny",),
        workers=3,
        worker_settings=WORKER_SETTINGS | THREE_WORKER_SETTINGS | workers,
        router_settings=ROUTER_SETTINGS,
        ingress_settings=INGRESS_SETTINGS,
        tls_dir=state / "tls",
    )


def soak_schedule(seed: int, duration_s: float, kinds: Sequence[Kind]) -> list[Fault]:
    """Return rounds of about five minutes. The survivors are frozen, slowed down and cut off, but never killed."""
    rounds = max(1, round(duration_s / ROUND_S))
    kinds = [SPOT_WAVE, *(kind for kind in kinds if kind not in (*EXCLUSIVE_KINDS, *SICK_KINDS))]

    def target(fault: Fault) -> str:
        if fault.kind == SPOT_WAVE:
            return "worker-1,worker-2"
        if fault.target in SURVIVORS and fault.kind.action in _DEADLY:
            return "worker-2" if fault.kind.component == "worker" else f"{fault.kind.component}-1"
        return fault.target

    return [replace(fault, target=target(fault)) for fault in make_schedule(seed, rounds, duration_s / rounds, kinds)]


class SoakCluster(ChaosCluster):
    """Runs the services with shortened periods, and lets a few of their requests to the bucket fail."""

    _replacements = itertools.count(1)

    async def replace_spot_worker(self, worker: Replica) -> None:
        """Replace an exited worker by one with a new id, a new address and an empty disk, as a new pod has."""
        await asyncio.to_thread(shutil.rmtree, worker.child.spec.env["SEGUE_WORKER_CHUNK_DIR"], ignore_errors=True)
        settings = await self._proxy_worker(worker.name, worker.address.target)
        settings["worker_id"] = f"{worker.name}.{next(self._replacements)}"
        identity = {f"SEGUE_WORKER_{name.upper()}": value for name, value in settings.items()}
        worker.child.spec = replace(worker.child.spec, env={**worker.child.spec.env, **identity})
        await self.restart(worker)
        await self.wait_in_service(worker)
        worker.healthy = True

    def _new_proxy(self, name: str, host: str, port: int) -> FaultProxy:
        if name == "minio":
            return SlowDownProxy(host, port, share=_STORE_ERROR_SHARE, latency_s=_STORE_LATENCY_S)
        return FaultProxy(host, port)

    def _wrap(self, service: str, spec: ChildSpec) -> ChildSpec:
        env = {f"SEGUE_{service}_{name}".upper(): value for name, value in shortened.SETTINGS[service].items()}
        env |= tls_variables(self.spec.tls_dir / service) | {"SEGUE_CONFIG": str(self.spec.state / "config.toml")}
        return super()._wrap(service, wrap_spec(spec, shortened.__name__, **env))


class SoakInjector(Injector):
    """Also injects waves of spot losses."""

    _cluster: SoakCluster

    async def _inject(self, injection: Injection) -> None:
        if injection.fault.kind != SPOT_WAVE:
            await super()._inject(injection)
            return
        # The first worker vanishes, and the second gets a short notice while it takes over the first one's streams.
        first, second = workers = [self._cluster.replicas[name] for name in injection.fault.targets]
        for worker in workers:
            worker.healthy = False
        first.child.kill(signal.SIGKILL)
        await asyncio.sleep(1)
        second.child.kill(signal.SIGTERM)
        with suppress(ChildFailedError):
            await second.child.wait_crashed(_SPOT_NOTICE_S)
        second.child.kill(signal.SIGKILL)
        for worker in workers:
            await worker.child.wait_crashed()
        injection.healed = time.monotonic()
        await asyncio.gather(*map(self._cluster.replace_spot_worker, workers))
        injection.recovery_s = time.monotonic() - injection.healed


class Rotation:
    """Writes the first certificates. `run` replaces them and their CA every minute, in the steps of SECURITY.md."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._steps = self._rotate()
        next(self._steps)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_ROTATION_STEP_S)
            next(self._steps)

    def _rotate(self) -> Iterator[None]:
        old = Authority.create(lifetime=_CERTIFICATE_LIFETIME)
        while True:
            yield self._write(old, old.certificate)
            new = Authority.create(lifetime=_CERTIFICATE_LIFETIME)
            yield self._write(old, old.certificate + new.certificate)
            yield self._write(new, old.certificate + new.certificate)
            old = new

    def _write(self, issuer: Authority, trusted: bytes) -> None:
        for role in Role:
            replace(issuer.issue_role(role, _CERTIFICATE_LIFETIME), ca=trusted).write(self._folder / role)
