"""Run the cluster of `segue up` until Ctrl-C, and tell the user how to use it.

`embedded.commands` checks the options and calls `run`. This module starts the processes through `embedded.cluster`,
serves the dashboard, registers the cluster with `discovery` for other commands, and prints "Segue is ready".
"""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from segue.secrets.definitions import KEYS_FILE
from segue.service.settings import is_loopback, is_wildcard
from segue_cli.connection import EXIT_INTERRUPTED, NO_API_KEY, Target, console
from segue_cli.discovery import LocalCluster, announce
from segue_cli.embedded.children import ChildFailedError
from segue_cli.embedded.cluster import START_ERRORS, Cluster, ClusterSpec, run_cluster
from segue_cli.embedded.logs import ClusterLogs
from segue_cli.embedded.placement import Placement
from segue_cli.embedded.ports import join_address, port_is_free
from segue_cli.embedded.state import clear_state, load_api_key, lock_state

DEFAULT_PORT = 8_000


def default_port(host: str) -> int:
    """Return the usual API port if it is free, otherwise 0, which stands for any free port."""
    return DEFAULT_PORT if port_is_free(DEFAULT_PORT, host) else 0


def curl_example(cluster: Cluster, model: str) -> str:
    """Return a streaming chat request that can be pasted into a shell."""
    messages = [{"role": "user", "content": "Why is the sea salty?"}]
    body = {"model": model, "messages": messages, "stream": True, "temperature": 0, "max_tokens": 64}
    authorization = ' -H "Authorization: Bearer $SEGUE_API_KEY"' if _requires_key(cluster.spec) else ""
    url = shlex.quote(f"{cluster.base_url}/chat/completions")
    return f"curl {url} -N{authorization} -H 'Content-Type: application/json' \\\n  -d {shlex.quote(json.dumps(body))}"


def run(spec: ClusterSpec, *, fresh: bool, verbose: bool, public: bool) -> int:
    """Run a cluster until Ctrl-C, SIGTERM or SIGHUP, and return the exit code.

    Args:
        spec: The cluster to run.
        fresh: Delete the previous state first.
        verbose: Show every log line, not only warnings and errors.
        public: The API is for other machines, perhaps through a proxy. If `spec` has no keys file, one is created.
    """
    logs = ClusterLogs(spec.state / "logs", console, verbose=verbose)
    try:
        if fresh:
            clear_state(spec.state)

        # Without `--keys`, a public API uses a keys file in the state folder. Once that file exists, later runs require
        # its keys even without `--host`, because a proxy may still forward to this port.
        api_key = None
        has_own_keys = (spec.state / KEYS_FILE).exists()
        if (public or has_own_keys) and not _requires_key(spec):
            with lock_state(spec.state):
                api_key = load_api_key(spec.state)
            spec = replace(spec, ingress_settings={**spec.ingress_settings, "keys_file": str(spec.state / KEYS_FILE)})

        asyncio.run(_serve(spec, logs, api_key, public=public))
    except ChildFailedError as error:
        logs(error.name, f"segue up: {error.name} {error.reason}")  # The process may have logged nothing itself.
        _report(f"{error}\nIts log is {_short_path(logs.path(error.name))}")
        return 1
    except START_ERRORS as error:
        _report(str(error))
        return 1
    except OSError as error:
        _report(f"{error}: check that the --state folder and the user's cache folder are writable and have space")
        return 1
    except (KeyboardInterrupt, asyncio.CancelledError):
        _report("interrupted; all processes are stopped")
        return EXIT_INTERRUPTED
    return 0


class _StopSignals:
    """Turn signals into the shutdown of the task that creates this object.

    - The first signal cancels a start that is in progress. After the start, it ends `wait`, and a graceful shutdown
      follows.
    - A further Ctrl-C cancels the graceful shutdown, which kills the remaining processes.
    - A further SIGTERM or SIGHUP is ignored. They often arrive twice, because `make` and shells forward them.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._serving = False
        self._stop_requested = asyncio.Event()

        signals = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # `nohup` asks to ignore it.
            signals.append(signal.SIGHUP)
        for signum in signals:
            asyncio.get_running_loop().add_signal_handler(signum, self._handle, signum)

    async def wait(self) -> None:
        """Mark the start as complete, and wait for a signal."""
        self._serving = True
        await self._stop_requested.wait()

    def _handle(self, signum: int) -> None:
        if signum == signal.SIGHUP:
            # The terminal is gone, and a failed write to it would abort the shutdown.
            with Path(os.devnull).open("w") as devnull:
                os.dup2(devnull.fileno(), sys.stderr.fileno())

        if not self._stop_requested.is_set():
            self._stop_requested.set()
            if not self._serving:
                self._task.cancel()
        elif signum == signal.SIGINT:
            self._task.cancel()


async def _serve(spec: ClusterSpec, logs: ClusterLogs, api_key: str | None, *, public: bool) -> None:
    """Start the cluster and the dashboard, print the summary, and stop both after a signal.

    `api_key` is the key from the state folder. It is None if the API needs no key, or only the user knows one.
    """
    # Importing the HTTP server would slow every other command down.
    from segue_cli.dashboard.server import serve_dashboard

    stop = _StopSignals()
    # The dashboard starts after the cluster, but must also stop after it. A second Ctrl-C is meant to cut the
    # cluster's shutdown short, and would otherwise hit the dashboard's. Hence the two stacks.
    async with AsyncExitStack() as dashboard_stack, AsyncExitStack() as cluster_stack:
        with _startup_progress() as progress:
            cluster = await cluster_stack.enter_async_context(run_cluster(spec, logs, progress))
            logs.starting = False  # From now on, the processes' fatal errors are shown on the terminal as well.
            router = Target(cluster.router_target)
            catalog = Target(cluster.catalog_target)
            dashboard = serve_dashboard(router, catalog, cluster.base_url, api_key=api_key or NO_API_KEY)
            dashboard_link = await dashboard_stack.enter_async_context(dashboard)

        addresses = LocalCluster(
            state=spec.state,
            api_url=cluster.base_url,
            router=cluster.router_target,
            catalog=cluster.catalog_target,
            s3_settings=cluster.s3_server.service_settings,
            api_key=api_key,
        )
        summary = _summary(cluster, dashboard_link, logs.folder, api_key)
        notes = [_context_note(cluster), _engine_note(spec), _network_note(cluster) if public else ""]
        with announce(addresses):
            print(summary, *filter(None, notes), sep="\n", flush=True)
            await stop.wait()

        if spec.engine == "remote":
            _report("stopping; the vLLM servers keep running (Ctrl-C again to stop at once)")
        else:
            _report("stopping; the workers save their KV cache first (Ctrl-C again to skip that)")


@contextmanager
def _startup_progress() -> Iterator[Callable[[str, float], None]]:
    """Yield a callback that draws a progress bar on a terminal, and elsewhere prints each step once."""
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), BarColumn(), TimeElapsedColumn())
    printed: set[str] = set()
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("starting", total=1.0)

        def update(step: str, fraction: float) -> None:
            # A bar that reaches its total stops its spinner and clock for good, although more steps follow.
            bar.update(task, description=step, completed=min(fraction, 0.99))
            if not console.is_terminal and step not in printed:
                printed.add(step)
                _report(step)

        yield update


def _summary(cluster: Cluster, dashboard_link: str, log_folder: Path, api_key: str | None) -> str:
    """Return the text that begins with "Segue is ready": a table of addresses, and commands to try."""
    rows = {"API": cluster.base_url}
    if api_key:
        rows["key"] = api_key
    rows |= {
        "dashboard": dashboard_link,
        "model": ", ".join(cluster.model_folders),
        "router": f"{cluster.router_target} (gRPC)",
        "catalog": f"{cluster.catalog_target} (gRPC)",
        **_describe_workers(cluster),
        "logs": _short_path(log_folder),
    }
    table = "\n".join(f"  {label:<11}{value}" for label, value in rows.items())

    segue = _segue_command()
    condition = f", after `export SEGUE_API_KEY={api_key or '<your key>'}`" if _requires_key(cluster.spec) else ""
    if cluster.spec.engine == "remote":
        inspection = "top         # see which worker is answering"
    else:
        inspection = "cache ls    # list the stored KV cache"
    return (
        f"\nSegue is ready. Ctrl-C stops it.\n\n{table}\n\n"
        f"Try these in another terminal{condition}:\n\n"
        f"{segue} chat        # chat, and see what each turn reused\n"
        f"{segue} {inspection}\n"
        f"{curl_example(cluster, next(iter(cluster.model_folders)))}\n"
    )


def _describe_workers(cluster: Cluster) -> dict[str, str]:
    """Return each worker's row of the summary, by its name."""
    rows = {name: f"{worker.target} (gRPC)" for name, worker in cluster.workers.items()}
    if cluster.spec.engine in ("native", "vllm"):
        for name in rows:
            rows[name] += f", on {_describe_device(cluster.placements[name])}"
            rows[name] += f", with a context of {cluster.context_lengths[name]:,} tokens"
    # Only the remote engine has servers, one for each worker and in the same order.
    for name, server in zip(cluster.workers, cluster.spec.servers, strict=False):
        rows[name] += f", in front of {server.url}"
    return rows


def _describe_device(placement: Placement) -> str:
    if not placement.gpus:
        return "the CPU"
    ids = ",".join(gpu.id for gpu in placement.gpus)
    names = ", ".join(dict.fromkeys(gpu.name for gpu in placement.gpus))
    shared = f", shared by {placement.workers_on_gpus} workers" if placement.is_shared else ""
    return f"GPU {ids} ({names}{shared})"


def _context_note(cluster: Cluster) -> str:
    """Warn if vLLM has fitted different context lengths to the workers of one model."""
    lines = []
    for model in cluster.model_folders:
        lengths = {cluster.context_lengths[name] for name, worker in cluster.workers.items() if worker.model == model}
        if len(lengths) > 1:
            lines.append(
                f"The workers of {model} have different contexts, so a long conversation cannot move between them.\n"
                f"Give vLLM `--max-model-len {min(lengths)}` to make them equal.\n"
            )
    return "".join(lines)


def _engine_note(spec: ClusterSpec) -> str:
    """Suggest vLLM for a GPU, or explain how to see a failover with the remote engine, which `segue demo` lacks."""
    if spec.engine == "native" and spec.gpus:
        return "The native engine is a simple reference. vLLM is faster on a GPU: `make up ENGINE=vllm`.\n"
    if not spec.servers:
        return ""
    each_model_has_one_server = len({server.name for server in spec.servers}) == len(spec.servers)
    if each_model_has_one_server:
        return "An answer survives the loss of its server only if a second --engine-url serves the same model.\n"
    return "To see a failover, ask for a long answer, and kill the vLLM server of the worker that is answering.\n"


def _network_note(cluster: Cluster) -> str:
    """Explain how other machines reach the API, and how to add TLS and keys."""
    host = cluster.spec.host
    target = urlsplit(cluster.base_url).netloc
    port = urlsplit(cluster.base_url).port
    if is_loopback(join_address(host, 0)):
        access = "Other machines reach the API only through a proxy. This one serves it with TLS:"
        proxied = target
    else:
        address = host
        if is_wildcard(join_address(host, 0)):
            family = "IPv6" if ":" in host else "IPv4"
            address = f"any {family} address of this machine"
        access = (
            f"Other machines reach the API at port {port} of {address}. It is plain HTTP, so keys and prompts\n"
            "cross the network unencrypted. For TLS, start with --host 127.0.0.1 instead, behind a proxy such as this:"
        )
        proxied = f"127.0.0.1:{port}"

    keys_file = _short_path(Path(cluster.spec.ingress_settings["keys_file"]))
    return (
        f"{access}\n\ncaddy reverse-proxy --from YOUR.DOMAIN --to {proxied}\n\n"
        f"To give someone a key of their own: {_segue_command()} keys create NAME --file {keys_file}\n"
    )


def _segue_command() -> str:
    # `make up` runs this command from a virtual environment that the user has not activated.
    return "segue" if shutil.which("segue") else _short_path(Path(sys.executable).with_name("segue"))


def _requires_key(spec: ClusterSpec) -> bool:
    return "keys_file" in spec.ingress_settings


def _short_path(path: Path) -> str:
    """Return a path for pasting into a shell. It is relative if it lies within the current folder."""
    if path.is_relative_to(Path.cwd()):
        path = path.relative_to(Path.cwd())
    return shlex.quote(str(path))


def _report(message: str) -> None:
    print(f"segue up: {message}", file=sys.stderr, flush=True)
