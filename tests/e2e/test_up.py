"""`segue up` as a user runs it: its output, the commands that find it, restarts, and every way to stop it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx2
import pytest
from tokenizers import Tokenizer

from segue_cli.embedded.polling import poll
from segue_worker.models.tiny import write_tiny_without_weights
from tests.e2e.support import SEGUE, TIMEOUT_S
from tests.services.worker.engines.remote.scripted_server import ScriptedServer, listening
from tests.support.paths import REPO_ROOT
from tests.support.processes import CommandResult, alive, descendants, run_command, start_process

UP = (*SEGUE, "up", "--echo", "--port", "0")
EXIT_INTERRUPTED = 128 + signal.SIGINT  # The shell's convention.
CURL_EXAMPLE = r"curl (?P<url>\S+:(?P<port>\d+)/v1)/chat/completions .*\\\n  -d '.*'"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands prefer the cluster whose state is in the current folder, even if the developer runs another one."""
    monkeypatch.chdir(tmp_path)


@dataclass
class UpProcess:
    """A running `segue up`, and everything that it has printed so far."""

    process: asyncio.subprocess.Process
    output: str = ""

    def pids(self, service: str) -> list[int]:
        commands = descendants(self.process.pid)
        return [pid for pid, command in commands.items() if command.endswith(f"segue_{service}")]

    async def collect(self, stream: asyncio.StreamReader) -> None:
        async for line in stream:
            self.output += line.decode(errors="replace")

    async def wait_for_output(self, pattern: str) -> re.Match[str]:
        async for _ in poll(f"segue up prints {pattern!r}"):
            match = re.search(pattern, self.output)
            if match:
                break
            assert self.process.returncode is None, self.output
        return match

    async def stop(self, signum: int) -> int:
        """Signal the process group as a terminal does, assert that no child survives, and return the exit code."""
        children = descendants(self.process.pid)
        os.killpg(self.process.pid, signum)
        code = await asyncio.wait_for(self.process.wait(), TIMEOUT_S)
        assert children and not [command for pid, command in children.items() if alive(pid)]
        return code


@asynccontextmanager
async def segue_up(*flags: str, command: Sequence[str] = UP) -> AsyncIterator[UpProcess]:
    async with start_process([*command, *flags]) as process:
        up = UpProcess(process)
        collecting = asyncio.gather(up.collect(process.stdout), up.collect(process.stderr))
        yield up
    await collecting
    assert "Traceback" not in up.output, up.output


@pytest.mark.slow
async def test_first_session_from_start_to_ctrl_c(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user has a proxy, and a Python without the optional names of `os`, `socket` and `mmap`."""
    # A user's proxy cannot reach this machine's loopback ports. This one refuses every connection.
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    monkeypatch.setenv("no_proxy", "example.com")
    monkeypatch.setenv("PYTHONPATH", str(REPO_ROOT / "tests/support/minimal_python"), prepend=os.pathsep)
    options = ("--alias", "echo=claude-*", "--alias", "echo=gpt-6", "--tool-call-parser", "echo=generic")
    async with segue_up(*options) as up, httpx2.AsyncClient(trust_env=False, timeout=TIMEOUT_S) as http:
        example = await up.wait_for_output(CURL_EXAMPLE)
        curl = await run_command(["env", "-u", "http_proxy", "bash", "-c", example[0]], TIMEOUT_S)
        *chunks, last = re.findall("^data: (.*)", curl.stdout, re.MULTILINE)
        assert last == "[DONE]" and any(json.loads(chunk)["choices"][0]["delta"].get("content") for chunk in chunks)
        listed = (await http.get(example["url"] + "/models")).json()["data"]
        assert [model["id"] for model in listed] == ["echo", "gpt-6"]
        assert (await http.get(example["url"] + "/models/claude-x")).json()["segue"]["aliases"] == ["claude-*", "gpt-6"]
        assert [len(up.pids(service)) for service in ("catalog", "router", "ingress", "worker")] == [1, 1, 1, 2]

        assert " info " not in up.output and ".segue/logs" in up.output
        for name in ("catalog", "router", "ingress", "worker-0"):
            assert "optional names removed" in (tmp_path / f".segue/logs/{name}.log").read_text()
        router = await up.wait_for_output(r"router +(\S+) \(gRPC\)")
        assert f"listen={router[1]}" in (tmp_path / ".segue/logs/router.log").read_text()

        turns = ["Tell me about the sea. " * 10, "And the sky?", "too long " * 50_000, "Go on.", "/new", "Hello."]
        (tmp_path / "turns").write_text("\n".join(turns))
        chat = await run_command(["bash", "-c", '"$@" chat --max-tokens 8 < turns', "-", *SEGUE], TIMEOUT_S)
        status = re.findall(r"\[worker-\d · tier \w+ · (\d+) cached, (\d+) computed · TTFT \d+ ms\]", chat.stderr)
        # Of the six lines, one is too long to be answered and one is a command.
        assert chat.code == 0 and chat.stdout.strip() and len(status) == 4, chat.output
        first, second, after_failure, after_reset = (int(cached) + int(computed) for cached, computed in status)
        assert after_reset < first < second < after_failure
        assert chat.stderr.count("[failed: ") == 1

        dashboard = await up.wait_for_output(r"dashboard +(\S+)#(\w+)")
        overview = (await http.get(dashboard[1] + "api/overview", headers={"x-token": dashboard[2]})).json()
        assert [worker["models"] for worker in overview["fleet"]["workers"]] == [["echo"], ["echo"]]

        for command in (["top", "--once"], ["cache", "verify"], ["decisions", "list"]):
            result = await run_command([*SEGUE, *command], TIMEOUT_S)
            assert result.code == 0, result.output
        await assert_chat_shows_a_failover(up, example["url"])
        assert await up.stop(signal.SIGINT) == 0


async def run_chat(lines: Sequence[str], *flags: str) -> CommandResult:
    script = 'printf "%s\\n" "$1" | "${@:2}"'
    return await run_command(["bash", "-c", script, "-", "\n".join(lines), *SEGUE, "chat", *flags], TIMEOUT_S)


async def assert_chat_shows_a_failover(up: UpProcess, url: str) -> None:
    """`/kill` kills nothing through another URL or under a short answer. A long answer moves, and stays the same."""
    workers = up.pids("worker")
    question = "Tell me about the sea."
    # The URL leads to the same cluster, but the chat cannot know that.
    foreign = await run_chat(["/kill", question], "--max-tokens", "30", "--url", url.replace("127.0.0.1", "127.1"))
    assert "[refused: /kill works only in a cluster that your own" in foreign.stderr, foreign.output
    assert "TTFT" in foreign.stderr and "/kill shows a failover" not in foreign.stderr
    short = await run_chat(["/kill", question], "--max-tokens", "2")
    assert "[nothing was killed: the answer ended too soon" in short.stderr, short.output
    assert all(map(alive, workers))

    # An answer takes at least 5 s. The second one shows that `/kill` applies only once.
    chat = await run_chat(["/kill", question, "/new", question], "--max-tokens", "1000", "--temperature", "0")
    assert chat.code == 0 and "/kill shows a failover" in chat.stderr, chat.output
    (killed,) = re.findall(r"\[kill -9 (worker-\d)\]", chat.stderr)
    moved = re.search(r"\[moved to (worker-\d) after token (\d+), with a pause of \d+\.\d s", chat.stderr)
    assert moved and moved[1] != killed and 0 < int(moved[2]) < 1000, chat.stderr
    assert re.search(rf"{killed} · tier .*\n → {moved[1]} · tier ", chat.stderr)
    half = len(chat.stdout) // 2
    assert chat.stdout[:half] == chat.stdout[half:]

    await up.wait_for_output(f"{killed} +\\| supervisor: was killed by SIGKILL; starting it again")
    assert sum(map(alive, workers)) == 1


@pytest.mark.slow
async def test_crashed_services_restart_and_a_hangup_stops_them_gracefully(tmp_path: Path) -> None:
    # If the tests run under nohup, the child would inherit an ignored SIGHUP. A handler is not inherited.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    async with segue_up("--workers", "1") as up, httpx2.AsyncClient(timeout=TIMEOUT_S) as http:
        url = (await up.wait_for_output(CURL_EXAMPLE))["url"] + "/completions"
        chat = await run_chat(["/kill"])
        assert chat.code == 1 and "[refused: echo has no second ready worker" in chat.stderr, chat.output
        for service in ("worker", "ingress"):
            os.kill(up.pids(service)[0], signal.SIGKILL)
            await up.wait_for_output(f"{service}.*starting it again")
            async for _ in poll(f"the API answers after the {service} was killed"):
                with suppress(httpx2.HTTPError):
                    if (await http.post(url, json={"model": "echo", "prompt": "hello", "max_tokens": 4})).is_success:
                        break
        assert await up.stop(signal.SIGHUP) == 0
    before_signal, _, after_signal = (tmp_path / ".segue/logs/worker-0.log").read_text().partition("stopping reason=")
    assert "stopped" in after_signal
    # The router goes first, or the worker would wait for the next turn of a long conversation.
    assert "tunnel closed" in before_signal and "tunnel closed" not in after_signal


@pytest.mark.long
async def test_second_cluster_is_refused_and_second_ctrl_c_skips_the_drain() -> None:
    async with segue_up("--workers", "1", "--ingresses", "2") as up:
        port = (await up.wait_for_output(CURL_EXAMPLE))["port"]
        same_state = await run_command(UP, TIMEOUT_S)
        assert same_state.code == 1 and re.search(r"\.segue is in use.*--state", same_state.stderr)
        same_port = await run_command([*UP, "--state", "other", "--port", port, "--ingresses", "2"], TIMEOUT_S)
        assert same_port.code == 1 and re.search(f"port {port} is in use.*--port", same_port.stderr)

        os.kill(up.pids("worker")[0], signal.SIGSTOP)  # A frozen worker never finishes its drain.
        up.process.send_signal(signal.SIGINT)
        await up.wait_for_output("Ctrl-C again")
        assert await up.stop(signal.SIGINT) == EXIT_INTERRUPTED
    assert "after SIGTERM" not in up.output


@pytest.mark.slow
async def test_a_cluster_on_remote_servers_runs_without_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "sys.modules.update(torch=None, transformers=None)\n"
        "print('torch cannot be imported', file=sys.stderr)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    model = tmp_path / "model"
    model.mkdir()
    write_tiny_without_weights(model)
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    command = (*SEGUE, "up", "--engine", "remote", "--port", "0")
    async with (
        listening(ScriptedServer(tokenizer, str(model))) as first,
        listening(ScriptedServer(tokenizer, str(model))) as second,
        segue_up("--engine-url", first.url, "--engine-url", second.url, command=command) as up,
    ):
        example = await up.wait_for_output(CURL_EXAMPLE)
        curl = await run_command(["bash", "-c", example[0]], TIMEOUT_S)
        # Only the arrival of a whole answer matters here, however the example ends it.
        assert re.search('"finish_reason": ?"(length|stop)"', curl.stdout), curl.output

        await up.wait_for_output("To see a failover")
        assert re.findall(r"(worker-\d) .* in front of (\S+)", up.output) == [
            ("worker-0", first.url),
            ("worker-1", second.url),
        ]
        top = await run_command([*SEGUE, "top", "--once"], TIMEOUT_S)
        assert "2 of 2 ready" in top.stdout, top.output
        assert await up.stop(signal.SIGINT) == 0
    assert "KV cache" not in up.output
    for name in ("catalog", "router", "ingress", "worker-0", "worker-1"):
        assert "torch cannot be imported" in (tmp_path / f".segue/logs/{name}.log").read_text()


async def test_chat_template_without_a_model_name_is_refused() -> None:
    result = await run_command([*UP, "--chat-template", "chat.jinja"], TIMEOUT_S)
    assert result.code == 1
    assert "--chat-template chat.jinja: expected NAME=FILE, where NAME is echo" in result.stderr


@pytest.mark.long
async def test_an_invalid_chat_template_stops_the_start(tmp_path: Path) -> None:
    (tmp_path / "chat.jinja").write_text("{% if %}")
    result = await run_command([*UP, "--chat-template", f"echo={tmp_path / 'chat.jinja'}"], TIMEOUT_S)
    assert result.code == 1 and "chat.jinja is unusable: line 1" in "".join(result.stderr.splitlines())


@pytest.mark.long
async def test_a_crash_at_the_first_start_gives_one_error_without_waiting_for_the_workers(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import signal, socket, sys\n"
        "if 'segue_worker' in sys.orig_argv: signal.signal(signal.SIGTERM, signal.SIG_IGN); signal.pause()\n"
        "if 'segue_ingress' in sys.orig_argv: del socket.SO_SNDBUF\n"
    )
    result = await run_command(UP, TIMEOUT_S, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    before, _, error = result.stderr.partition("segue up: ingress exited with code 1")
    assert result.code == 1 and "no attribute 'SO_SNDBUF'" in error, result.output
    assert " error " not in before and "supervisor: " not in result.output
    assert error.endswith("Its log is .segue/logs/ingress.log\n")
    log = (tmp_path / ".segue/logs/ingress.log").read_text()
    assert "SO_SNDBUF" in log and log.endswith("ingress exited with code 1\n")


@pytest.mark.long
async def test_ctrl_c_during_the_start_leaves_no_process() -> None:
    async with segue_up() as up:
        await up.wait_for_output("starting the catalog")
        assert await up.stop(signal.SIGINT) == EXIT_INTERRUPTED
    assert "interrupted" in up.output


@pytest.mark.slow
async def test_keys_are_required_limited_and_revoked_without_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    async def keys(*arguments: str) -> str:
        result = await run_command([*SEGUE, "keys", *arguments], TIMEOUT_S)
        assert result.code == 0, result.output
        return result.stdout.strip()

    async def wait_for_reply(text: str) -> None:
        async for _ in poll(f"the curl example prints {text}"):
            if text in (await run_command(["bash", "-c", example[0]], TIMEOUT_S)).stdout:
                break

    key = await keys("create", "alice")
    monkeypatch.setenv("SEGUE_API_KEY", key)
    async with segue_up("--keys", "keys.toml", "--workers", "1") as up:
        example = await up.wait_for_output(CURL_EXAMPLE)
        await wait_for_reply("choices")
        await keys("limit", "alice", "--requests-per-minute", "1")
        await wait_for_reply("rate_limit_exceeded")
        await keys("revoke", key)
        await wait_for_reply("invalid_api_key")
        assert await up.stop(signal.SIGINT) == 0
