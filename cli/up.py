"""`segue up`: run a whole cluster on this machine."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path

from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from cli.connection import console
from cli.discovery import LocalCluster, announce
from cli.embedded.binaries import BinaryNotFoundError
from cli.embedded.children import ChildFailedError
from cli.embedded.cluster import (
    Cluster,
    ClusterSpec,
    NotStateError,
    PortTakenError,
    StateLockedError,
    clear,
    port_is_free,
    run_cluster,
)
from cli.embedded.logs import ClusterLogs
from cli.embedded.models import ModelUnavailableError
from cli.embedded.ports import NoFreePortError

DEFAULT_PORT = 8_000
START_ERRORS = (
    BinaryNotFoundError,
    ChildFailedError,
    ModelUnavailableError,
    NoFreePortError,
    NotStateError,
    PortTakenError,
    StateLockedError,
)
"""What can keep a cluster from starting; each text carries the value and the remedy."""


def default_port() -> int:
    """Return the usual API port if it is free, otherwise 0, which stands for any free port."""
    return DEFAULT_PORT if port_is_free(DEFAULT_PORT) else 0


def curl_example(cluster: Cluster, model: str) -> str:
    """Return a chat request that can be pasted into a shell."""
    messages = [{"role": "user", "content": "Why is the sea salty?"}]
    body = {"model": model, "messages": messages, "temperature": 0, "max_tokens": 64}
    return (
        f"curl {cluster.base_url}/chat/completions -H 'Content-Type: application/json' \\\n"
        f"  -d {shlex.quote(json.dumps(body))}"
    )


def run(spec: ClusterSpec, *, fresh: bool, verbose: bool) -> int:
    """Run a cluster until Ctrl-C or SIGTERM, and return the exit code.

    Args:
        spec: The cluster to run.
        fresh: Delete the previous state first.
        verbose: Show every log line, not only warnings and errors.
    """
    try:
        if fresh:
            clear(spec.state)
        with closing(ClusterLogs(spec.state / "logs", console, verbose=verbose)) as logs:
            asyncio.run(_serve(spec, logs))
    except START_ERRORS as error:
        _report(str(error))
        return 1
    except OSError as error:
        _report(f"{error}: check that the --state folder and the user's cache folder are writable")
        return 1
    except (KeyboardInterrupt, asyncio.CancelledError):
        _report("interrupted while starting; everything is stopped")
        return 130
    return 0


async def _serve(spec: ClusterSpec, logs: ClusterLogs) -> None:
    this_task = asyncio.current_task()
    assert this_task is not None
    _on_stop_signal(this_task.cancel)
    async with AsyncExitStack() as stack:
        with _startup_progress() as progress:
            cluster = await stack.enter_async_context(run_cluster(spec, logs, progress))
        stop = asyncio.Event()
        _on_stop_signal(stop.set)
        addresses = LocalCluster(
            state=spec.state,
            api_url=cluster.base_url,
            router=cluster.router_target,
            catalog=cluster.catalog_target,
            s3_settings=cluster.s3_settings(),
        )
        with announce(addresses):
            print(_summary(cluster, logs.folder), flush=True)
            await stop.wait()
        _report("stopping; the workers save their KV cache first")


def _on_stop_signal(handler: Callable[[], object]) -> None:
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, handler)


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


def _summary(cluster: Cluster, log_folder: Path) -> str:
    rows = {
        "API": cluster.base_url,
        "model": ", ".join(cluster.model_folders),
        "router": f"{cluster.router_target} (gRPC)",
        "catalog": f"{cluster.catalog_target} (gRPC)",
        **{name: f"{worker.target} (gRPC)" for name, worker in cluster.workers.items()},
        "logs": _short_path(log_folder),
    }
    table = "\n".join(f"  {label:<10}{value}" for label, value in rows.items())
    # `make up` runs this command from a virtual environment that the user has not activated.
    segue = "segue" if shutil.which("segue") else _short_path(Path(sys.executable).with_name("segue"))
    return (
        f"\nSegue is ready. Ctrl-C stops it.\n\n{table}\n\n"
        "Try these in another terminal:\n\n"
        f"{segue} chat        # chat, and see what each turn reused\n"
        f"{segue} cache ls    # list the stored KV cache\n"
        f"{curl_example(cluster, next(iter(cluster.model_folders)))}\n"
    )


def _short_path(path: Path) -> str:
    return shlex.quote(str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path))


def _report(message: str) -> None:
    print(f"segue up: {message}", file=sys.stderr, flush=True)
