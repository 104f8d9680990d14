"""Run the cluster of `segue up` until Ctrl-C, and tell the user how to use it."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from segue.secrets.definitions import KEYS_FILE
from segue.service.settings_loader import SettingsError, given_values
from segue_cli.connection import EXIT_INTERRUPTED, NO_API_KEY, Target, console
from segue_cli.discovery import LocalCluster, announce
from segue_cli.embedded import ready_message
from segue_cli.embedded.children import ChildFailedError
from segue_cli.embedded.cluster import START_ERRORS, ClusterSpec, run_cluster
from segue_cli.embedded.logs import ClusterLogs
from segue_cli.embedded.ports import port_is_free
from segue_cli.embedded.state import clear_state, load_api_key, lock_state
from segue_cli.embedded.stranded import stranded_note
from segue_cli.embedded.tls import issue_certificates, operator_transport

DEFAULT_PORT = 8_000


def default_port(host: str) -> int:
    """Return the usual API port if it is free, otherwise 0, which stands for any free port."""
    return DEFAULT_PORT if port_is_free(DEFAULT_PORT, host) else 0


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
        if (public or has_own_keys) and not spec.requires_api_key:
            with lock_state(spec.state):
                api_key = load_api_key(spec.state)  # On first use, this creates the key and the keys file.
            spec = replace(spec, ingress_settings={**spec.ingress_settings, "keys_file": str(spec.state / KEYS_FILE)})

        # The machine's other users could otherwise bypass the keys at the internal ports.
        if spec.requires_api_key or _config_file_has_keys():
            tls_dir = spec.state / "tls"
            with lock_state(spec.state):
                issue_certificates(tls_dir)
            spec = replace(spec, tls_dir=tls_dir)

        asyncio.run(_serve(spec, logs, api_key, public=public))
    except ChildFailedError as error:
        # Append the reason to the process's log, in which it may have written nothing itself.
        logs(error.name, f"segue up: {error.name} {error.reason}")
        _report(f"{error}\nIts log is {ready_message.short_path(logs.path(error.name))}")
        return 1
    except START_ERRORS as error:
        _report(str(error))
        return 1
    except OSError as error:
        _report(f"{error}: check that the --state folder and the user's cache folder are writable and have space")
        return 1
    except KeyboardInterrupt, asyncio.CancelledError:
        _report("interrupted; all processes are stopped")
        return EXIT_INTERRUPTED
    return 0


def _config_file_has_keys() -> bool:
    from segue_ingress.settings import IngressSettings

    with suppress(SettingsError):  # The ingress reports it, with the remedy.
        return bool(given_values(IngressSettings, os.environ).get("keys_file"))
    return False


class _StopSignals:
    """Turn signals into the shutdown of the task that creates this object.

    - The first signal cancels a start that is in progress. After the start, it ends `serve_until_signal`, and a
      graceful shutdown follows.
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

    async def serve_until_signal(self) -> None:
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

    stop_signals = _StopSignals()
    # The dashboard starts after the cluster, but must also stop after it. A second Ctrl-C is meant to cut the
    # cluster's shutdown short, and would otherwise hit the dashboard's. Hence the two stacks.
    async with AsyncExitStack() as dashboard_stack, AsyncExitStack() as cluster_stack:
        with _startup_progress() as progress:
            cluster = await cluster_stack.enter_async_context(run_cluster(spec, logs, progress))
            logs.starting = False  # From now on, the processes' fatal errors are shown on the terminal as well.
            router = Target(cluster.router_target, operator_transport(spec.tls_dir))
            catalog = Target(cluster.catalog_target, operator_transport(spec.tls_dir))
            dashboard = await dashboard_stack.enter_async_context(
                serve_dashboard(router, catalog, cluster.base_url, api_key=api_key or NO_API_KEY, state=spec.state)
            )
            stranded_warning = await stranded_note(cluster)

        addresses = LocalCluster(
            state=spec.state,
            api_url=cluster.base_url,
            router=cluster.router_target,
            catalog=cluster.catalog_target,
            s3_settings=cluster.s3_server.service_settings,
            api_key=api_key,
            base_models=list(cluster.model_folders),
            pid=os.getpid(),
            tls_dir=spec.tls_dir,
            other_routers=cluster.router_targets[1:],
        )
        message = ready_message.compose(cluster, dashboard.link, logs.folder, api_key, public=public)
        with announce(addresses):
            print(message + stranded_warning, flush=True)
            await stop_signals.serve_until_signal()

        if spec.engine == "remote":
            _report("stopping; the remote servers keep running (Ctrl-C again to stop at once)")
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


def _report(message: str) -> None:
    print(f"segue up: {message}", file=sys.stderr, flush=True)
