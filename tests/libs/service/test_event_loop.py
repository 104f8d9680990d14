"""A busy event loop keeps receiving gRPC events, and a grpcio that defeats the workaround stops the service.

grpc.aio has one poller per process and the test session's loop already reads it, so each case runs in its own process.
"""

from __future__ import annotations

import sys
import textwrap

import pytest

from tests.support.processes import CommandResult, run_command

# Reports how many wake-up bytes are unread after bursts of 200 events in all. gRPC's poller blocks at about 280.
BACKLOG = """
    import asyncio, gc, socket, grpc, uvloop
    from segue.service.event_loop import EventLoop

    async def main():
        async with grpc.aio.insecure_channel("unix:/dev/null") as channel:
            gc.collect()
            (poller,) = (item for item in gc.get_objects() if type(item).__name__ == "PollerCompletionQueue")
            (wakeups, _) = sorted(
                (item for item in gc.get_referents(poller) if isinstance(item, socket.socket)),
                key=socket.socket.getblocking,
            )
            calls = [channel.unary_unary("/a/b")(b"") for _ in range(200)]
            await asyncio.sleep(0)
            while len(wakeups.recv(4096, socket.MSG_PEEK) if readable(wakeups) else b"") < len(calls):
                pass  # One long iteration, during which all calls complete.
            for _ in range(3):
                await asyncio.sleep(0)
            print(len(wakeups.recv(4096, socket.MSG_PEEK)) if readable(wakeups) else 0)
            assert {{await call.code() for call in calls}} == {{grpc.StatusCode.UNAVAILABLE}}

    def readable(wakeups):
        import select
        return select.select([wakeups], [], [], 0)[0]

    with asyncio.Runner(loop_factory={loop}) as runner:
        runner.run(main())
"""
SERVICE = """
    import sys
    from segue.service import event_loop, lifecycle
    from tests.libs.service.sample import SampleSettings

    async def build(settings, service):
        service.stop("started")

    {change}
    lifecycle.main(SampleSettings, build, ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"])
"""


async def run_python(code: str) -> CommandResult:
    return await run_command([sys.executable, "-c", textwrap.dedent(code)], 60)


async def test_one_iteration_empties_the_poller_socket() -> None:
    result = await run_python(BACKLOG.format(loop="EventLoop"))
    assert (result.code, result.stdout.strip()) == (0, "0"), result.stderr


async def test_grpcio_still_needs_the_workaround() -> None:
    result = await run_python(BACKLOG.format(loop="uvloop.Loop"))
    assert int(result.stdout) > 190, "grpcio empties its poller socket now, so segue.service.event_loop can go"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("event_loop._POLLER_HANDLER = 'Poller.renamed'", "does not register Poller.renamed"),
        (
            "event_loop._CHECK_TIMEOUT_S = 0.05; event_loop._handle_grpc_events = lambda wakeups, _: wakeups.recv(99)",
            "loses events",
        ),
    ],
)
async def test_a_service_does_not_start_if_grpcio_works_differently(change: str, message: str) -> None:
    result = await run_python(SERVICE.format(change=change))
    assert result.code == 1 and message in result.stderr and "requirements.lock" in result.stderr, result.stderr
