"""Measure what the services around the model cost: requests per second, time to first byte and CPU per request.

Echo workers stand in for the model. Each request is a streamed chat with a new prompt of 1 kB, so none is cached.

- Short answers have 16 tokens and come from workers that take no time. They are requested by one client and by many,
  from a cluster with one ingress and router and from a cluster with two of each.
- Long answers come from workers that take 20 ms per step. Tokens then arrive one by one, as they do from a GPU. Faster
  workers would let the services handle several tokens of a stream at once, which flatters the cost of a token.

CPU time is that of whole processes, with all their threads and the kernel's share. Reading it needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from itertools import cycle, islice
from pathlib import Path
from urllib.parse import urlsplit

import uvloop

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.report import spread, write_report
from segue_cli.demo.scenario import demo_text
from segue_cli.embedded.children import Child, Supervisor
from segue_cli.embedded.cluster import ClusterSpec, run_cluster
from segue_cli.embedded.services import ServiceAddress, service_spec
from tests.support.otlp import otlp_receiver
from tests.support.processes import descendants

PROMPT_BYTES = 1_000
WORDS = [word for word in demo_text().split() if word.isascii()]
TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Case:
    """A round of `requests` requests, sent by `clients` clients that each wait for one answer at a time."""

    replicas: int
    step_ms: int
    clients: int
    requests: int
    tokens: int


CASES = {
    "one_client": Case(replicas=1, step_ms=0, clients=1, requests=50, tokens=16),
    "one_client_two_replicas": Case(replicas=2, step_ms=0, clients=1, requests=50, tokens=16),
    "32_clients": Case(replicas=1, step_ms=0, clients=32, requests=160, tokens=16),
    "32_clients_two_replicas": Case(replicas=2, step_ms=0, clients=32, requests=160, tokens=16),
    "long_answers": Case(replicas=1, step_ms=20, clients=32, requests=32, tokens=200),
}


@dataclass(frozen=True)
class Target:
    """A running cluster: the HOST:PORT of each ingress, and the processes of each service."""

    addresses: list[str]
    services: dict[str, list[Child]]

    def cpu_ms(self) -> dict[str, float]:
        """Return the CPU time that each service has used so far, summed over its replicas."""
        return {name: sum(map(_cpu_ms, children)) for name, children in self.services.items()}


def _cpu_ms(child: Child) -> float:
    if child.pid is None:
        raise RuntimeError(f"{child.spec.name} has exited; its last output was {list(child.tail)}")
    # An ingress tokenizes in child processes.
    return 1_000 * sum(map(cpu_seconds, (child.pid, *descendants(child.pid))))


@asynccontextmanager
async def start_target(replicas: int, step_ms: int, otlp_endpoint: str | None) -> AsyncIterator[Target]:
    """Run two echo workers behind `replicas` routers and as many ingresses."""
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as state:
        spec = ClusterSpec(
            state=Path(state),
            engine="echo",
            routers=replicas,
            otlp_endpoint=otlp_endpoint,
            worker_settings={"echo_prefill_ms": "0", "echo_decode_ms": str(step_ms), "lanes": "64"},
            restart=False,
        )
        async with run_cluster(spec) as cluster, Supervisor() as supervisor:
            addresses, ingresses = [urlsplit(cluster.base_url).netloc], [cluster.ingress]
            for _ in range(replicas - 1):  # A local cluster has one ingress, so the others copy its settings.
                address = ServiceAddress.allocate()
                copy = service_spec("ingress", address, {}, restart=False)
                ingresses.append(await supervisor.start(replace(copy, env={**cluster.ingress.spec.env, **copy.env})))
                addresses.append(address.target)
            services = {
                "ingress": ingresses,
                "router": cluster.routers,
                "catalog": [cluster.catalog],
                "etcd": [cluster.etcd],
                "worker": [worker.child for worker in cluster.workers.values()],
            }
            yield Target(addresses, services)


def chat_request(rng: random.Random, tokens: int) -> bytes:
    """Return the bytes of an HTTP request with a random prompt."""
    prompt = " ".join(rng.choices(WORDS, k=PROMPT_BYTES // 2))[:PROMPT_BYTES]
    fields = {"model": "echo", "max_tokens": tokens, "stream": True, "stream_options": {"include_usage": True}}
    body = json.dumps({**fields, "messages": [{"role": "user", "content": prompt}]}).encode()
    head = b"POST /v1/chat/completions HTTP/1.1\r\nhost: segue\r\ncontent-type: application/json\r\n"
    return head + b"content-length: %d\r\n\r\n" % len(body) + body


async def run_client(address: str, requests: Iterator[bytes], tokens: int) -> list[float]:
    """Send requests on one connection until none is left, and return the milliseconds to each one's first byte.

    The ingress sends its first byte together with the first token. An HTTP library would take as much CPU as the
    services under test, so this client only looks for the end of each response.
    """
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 20)
    first_byte_ms = []
    with closing(writer):
        for request in requests:
            started = time.perf_counter()
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            first_byte_ms.append(1_000 * (time.perf_counter() - started))
            if not head.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"a request failed: {head + await reader.read(1_000)!r}")
            body = await reader.readuntil(b"\r\n0\r\n\r\n")
            if b'"completion_tokens":%d,' % tokens not in body or b"[DONE]" not in body:
                raise RuntimeError(f"a stream did not deliver {tokens} tokens; it ended with {body[-1_000:]!r}")
    return first_byte_ms


async def measure(target: Target, case: Case, rng: random.Random) -> dict[str, float]:
    """Run one round of a case."""
    requests = [chat_request(rng, case.tokens) for _ in range(case.requests)]
    before, started = target.cpu_ms(), time.perf_counter()
    async with asyncio.timeout(TIMEOUT_S):
        pending = iter(requests)
        addresses = islice(cycle(target.addresses), case.clients)
        times = await asyncio.gather(*(run_client(address, pending, case.tokens) for address in addresses))
    elapsed_s = time.perf_counter() - started
    cpu_ms = {name: (used - before[name]) / case.requests for name, used in target.cpu_ms().items()}
    results = {
        "requests_per_s": case.requests / elapsed_s,
        "first_byte_p50_ms": statistics.median(ms for client in times for ms in client),
        **{f"{name}_cpu_ms_per_request": used for name, used in cpu_ms.items()},
    }
    for name in ("ingress", "router"):
        results[f"{name}_tokens_per_core_s"] = 1_000 * case.tokens / cpu_ms[name]
    return results


async def run(names: list[str], rounds: int, trace: bool) -> None:
    """Start the clusters and measure the cases in turns, after one warm-up round."""
    rng = random.Random(0)
    samples: dict[str, list[dict[str, float]]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        endpoint = (await stack.enter_async_context(otlp_receiver())).endpoint if trace else None
        targets = {
            shape: await stack.enter_async_context(start_target(*shape, endpoint))
            for shape in sorted({(CASES[name].replicas, CASES[name].step_ms) for name in names})
        }
        for round_index in range(rounds + 1):
            print(f"round {round_index} of {rounds}" if round_index else "warming up", file=sys.stderr)
            for name in names[::-1] if round_index % 2 else names:
                case = CASES[name]
                samples[name].append(await measure(targets[case.replicas, case.step_ms], case, rng))
    results = {name: {key: spread(row[key] for row in rows[1:]) for key in rows[0]} for name, rows in samples.items()}
    write_report("control_plane", {"trace_export": trace, **results})


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="Measured rounds.")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="The cases to run.")
    parser.add_argument("--trace", action="store_true", help="Export the spans of every request to a collector.")
    args = parser.parse_args()
    uvloop.run(run(args.cases, args.rounds, args.trace))


if __name__ == "__main__":
    main()
