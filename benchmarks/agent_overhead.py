"""Measure what an agent's step and a streamed token cost around the model, beside NVIDIA Dynamo.

Both systems have two simulated workers that take 20 ms for a decode step and 2 ms for 1,000 prefilled tokens. They get
the same requests, with SmolLM2's tokenizer and Qwen3-Coder's chat template.

- `step` resends a history of about 95,000 tokens with 16 tools and 140 tool calls. It adds the last answer and a tool
  result of about 400 tokens, and asks for 16 tokens.
- `rewritten_step` does the same, but sends the last answer back in another form.
- `busy_step` has eight agents take rewritten steps without a delay. Its TTFT is mostly queueing for two cores.
- `short_step` is a step after a history of 2,000 tokens without tools, which shows the fixed cost of a request.
- `screenshot_step` is a step in which 50 of the earlier tool results are screenshots of 450 kB. It runs only on
  `segue-images`, which has Qwen3.8's template and rule for images. Its `excess` is the CPU time that the ingress takes
  beyond a `step`, as a multiple of the time for parsing its body and hashing the images' text.
  `excess_once_received` leaves out the time that the ingress takes to read as many bytes and refuse them.
- `token` streams 128 answers of 400 tokens at once. Its cost includes that of starting the requests.

CPU time is that of whole processes, including their children and their deferred work, minus the CPU time that they use
while idle for as long. Reading it needs Linux. Segue writes its request log.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import io
import json
import os
import random
import re
import shutil
import statistics
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import distribution
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import PIL.Image
import uvloop
from blake3 import blake3
from huggingface_hub import hf_hub_download
from pydantic_core import from_json
from tokenizers import Tokenizer

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.dynamo import run_dynamo
from benchmarks.support.report import progress, save_report, spread
from benchmarks.support.servers import log_file
from segue.secrets.certificates import Authority
from segue.service.access import Role
from segue.service.malloc import TRANSFER_BUFFER_BYTES, keep_freed_memory
from segue_cli.demo.scenario import demo_text
from segue_cli.embedded.children import Child
from segue_cli.embedded.cluster import ClusterSpec, run_cluster
from segue_cli.embedded.models import DEMO_MODEL
from tests.support.otlp import otlp_receiver
from tests.support.processes import descendants
from tests.support.vision_models import VISION_FAMILIES

SYSTEMS = ("segue", "dynamo", "segue-tls", "segue-traced", "segue-images")
IMAGE_CASES = ("step", "screenshot_step")
VISION = VISION_FAMILIES["qwen"]
PREFILL_MS = 0.002  # For each token. If prefill were free, a router would have no reason to prefer a cached prefix.
STEP_MS = 20  # A worker's decode step.
LANES = 128
MAX_CONTEXT = 131_072

# The cases with an agent's steps.
TOOLS = 16
EARLIER_CALLS = 140  # The tool calls in the history.
STEPS = 5  # The measured steps of each agent in a round.
STEP_TOKENS = 16  # The length of a step's answer.
BUSY_AGENTS = 8
SCREENSHOTS = 50
SCREENSHOT_BYTES = 450_000
SCREEN = (1_280, 720)  # Width and height, in pixels.
STEP_DELAY_S = 0.3  # Between the steps of a lone agent.

# The case `token`.
STREAMS = 128
STREAM_TOKENS = 400

IDLE_S = 2.0  # One measurement of the idle CPU use.
SETTLE_S = 1.5  # Long enough for checkpoints and batched records to be written.
WARM_UP_S = 10.0  # Long enough for the history's chunks to be stored.
MAX_COMPUTED_TOKENS = 1_024  # A step that computes more has missed the prefix cache.
TIMEOUT_S = 60.0
HEAD = b"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
END_OF_BODY = b"\r\n0\r\n\r\n"
WORDS = [word for word in demo_text().split() if word.isascii() and word.isalpha()]

Json = dict[str, Any]


@dataclass
class System:
    """A running system: the HOST:PORT of its API, its processes by service, and their idle CPU ms per second.

    If it takes images, `image_log` is the file of events that support/image_hooks/sitecustomize.py describes.
    """

    address: str
    services: dict[str, list[Child]]
    image_log: Path | None = None
    idle_ms_per_s: dict[str, float] = field(default_factory=dict)

    def take_image_events(self) -> Counter[str]:
        """Count the events since the last call."""
        if self.image_log is None:
            return Counter()
        events = Counter(self.image_log.read_text().split())
        self.image_log.write_text("")
        return events

    @contextmanager
    def cpu_ms(self) -> Iterator[dict[str, float]]:
        """Yield a dictionary that afterwards holds each service's CPU time beyond its idle use."""
        used: dict[str, float] = {}
        before = self._total_ms()
        started = time.perf_counter()
        yield used
        elapsed_s = time.perf_counter() - started
        for name, total in self._total_ms().items():
            used[name] = total - before[name] - self.idle_ms_per_s.get(name, 0.0) * elapsed_s
        used["front"] = sum(ms for name, ms in used.items() if name not in ("workers", "minio"))

    async def measure_idle(self) -> None:
        """Set the idle use to the median of three periods, because one of them may hold a rare task."""
        self.idle_ms_per_s = {}
        periods = []
        for _ in range(3):
            with self.cpu_ms() as used:
                await asyncio.sleep(IDLE_S)
            periods.append(used)
        self.idle_ms_per_s = {
            name: statistics.median(used[name] for used in periods) / IDLE_S for name in self.services
        }

    def _total_ms(self) -> dict[str, float]:
        def pids(child: Child) -> list[int]:
            if child.pid is None:
                raise RuntimeError(f"{child.spec.name} has exited")
            return [child.pid, *descendants(child.pid)]

        return {
            name: 1_000 * sum(cpu_seconds(pid) for child in children for pid in pids(child))
            for name, children in self.services.items()
        }


@dataclass(frozen=True)
class Answer:
    """The bytes of a streamed response, and the time until its first text."""

    stream: bytes
    ttft_ms: float

    @property
    def text(self) -> str:
        return "".join(json.loads(text) for text in re.findall(rb'"content":("(?:[^"\\]|\\.)*")', self.stream))

    @property
    def computed_tokens(self) -> int:
        return self.count("prompt_tokens") - self.count("cached_tokens")

    def count(self, name: str) -> int:
        """Return a number from the usage, such as `prompt_tokens`."""
        return int(re.findall(rb'"%b":(\d+)' % name.encode(), self.stream)[-1])


def write_model(folder: Path, *, vision: bool) -> Path:
    """Write a model folder without weights."""
    folder.mkdir()
    for name in ("config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copyfile(hf_hub_download(DEMO_MODEL, name), folder / name)
    if vision:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        tokenizer.add_special_tokens(list(VISION.tokens.values()))
        tokenizer.save(str(folder / "tokenizer.json"))
    family = VISION.template if vision else "qwen3_coder"
    template = distribution("trl").locate_file(f"trl/chat_templates/{family}.jinja").read_text()
    changes = {
        "config.json": {"max_position_embeddings": MAX_CONTEXT},
        "tokenizer_config.json": {"model_max_length": MAX_CONTEXT, "chat_template": template},
    }
    for name, values in changes.items():
        (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | values))
    return folder


@asynccontextmanager
async def start(name: str, state: Path) -> AsyncIterator[System]:
    """Run one of `SYSTEMS`."""
    model = write_model(state.with_name(f"{name}-model"), vision=name == "segue-images")
    async with AsyncExitStack() as stack:
        sink = stack.enter_context(log_file(f"agent_overhead-{name}"))
        if name == "dynamo":
            running = run_dynamo(
                model,
                state,
                sink,
                workers=2,
                lanes=LANES,
                step_ms=STEP_MS,
                prefill_ms=PREFILL_MS,
                max_context=MAX_CONTEXT,
            )
            dynamo = await stack.enter_async_context(running)
            yield System(dynamo.address, {"front": [dynamo.front_end], "workers": [dynamo.workers]})
            return
        settings = {
            "model": model,
            "echo_prefill_ms": PREFILL_MS,
            "echo_decode_ms": STEP_MS,
            "lanes": LANES,
            "max_requests": LANES,
            "max_context": MAX_CONTEXT,
            "max_num_batched_tokens": 16_384,
        }
        spec = ClusterSpec(
            state, engine="echo", restart=False, worker_settings={k: str(v) for k, v in settings.items()}
        )
        if name == "segue-tls":
            tls_dir = state.with_name("tls")
            spec = replace(spec, tls_dir=tls_dir)
            authority = Authority.create()
            for role in Role:
                authority.issue_role(role).write(tls_dir / role)
        if name == "segue-traced":
            collector = await stack.enter_async_context(otlp_receiver())
            spec = replace(spec, otlp_endpoint=collector.endpoint)
        image_log = None
        hooks = {}
        if name == "segue-images":
            (model / "rule.json").write_text(json.dumps(asdict(VISION.rule)))
            path = [str(Path(__file__).parent / "support/image_hooks"), *filter(None, [os.getenv("PYTHONPATH")])]
            image_log = model / "events"
            hooks = {"PYTHONPATH": os.pathsep.join(path), "IMAGE_HOOKS_FOLDER": str(model)}
        with patch.dict(os.environ, hooks):
            cluster = await stack.enter_async_context(run_cluster(spec, sink))
        services = {
            "ingress": [cluster.ingress],
            "router": cluster.routers,
            "catalog": [cluster.catalog, cluster.etcd],
            "workers": [worker.child for worker in cluster.workers.values()],
            "minio": [cluster.s3],
        }
        yield System(urlsplit(cluster.base_url).netloc, services, image_log)
        if not any("output_tokens" in line for line in cluster.ingress.last_lines):
            raise RuntimeError("the ingress logged no request, so its CPU time is too low: unset SEGUE_LOG_LEVEL")
        if name == "segue-traced" and not collector.spans:
            raise RuntimeError("the traced cluster exported no span")


def prose(rng: random.Random, words: int) -> str:
    """Return lines of random words, which take about 1.2 tokens each."""
    return "\n".join(" ".join(rng.choices(WORDS, k=10)) for _ in range(words // 10))


def make_tool(rng: random.Random, index: int) -> Json:
    properties = {name: {"type": "string", "description": prose(rng, 10)} for name in ("path", "pattern")}
    parameters = {"type": "object", "properties": properties, "required": ["path"]}
    function = {"name": f"tool_{index}", "description": prose(rng, 60), "parameters": parameters}
    return {"type": "function", "function": function}


def tool_turn(rng: random.Random, text: str, result_words: int, *, calls: bool = True) -> list[Json]:
    """Return an assistant's message and the tool result that follows it."""
    call_id = f"call_{rng.getrandbits(48):x}"
    arguments = json.dumps({"path": "/".join(rng.choices(WORDS, k=3))})
    call = {"id": call_id, "type": "function", "function": {"name": "tool_0", "arguments": arguments}}
    return [
        {"role": "assistant", "content": text, **({"tool_calls": [call]} if calls else {})},
        {"role": "tool", "tool_call_id": call_id, "content": prose(rng, result_words)},
    ]


def make_history(rng: random.Random) -> Json:
    """Return the tools and messages from which each round's steps start."""
    messages = [{"role": "system", "content": prose(rng, 8_000)}, {"role": "user", "content": prose(rng, 100)}]
    for _ in range(EARLIER_CALLS):
        messages += tool_turn(rng, prose(rng, 20), 430)
    # An echo worker repeats the prompt from this position on, where the system prompt has no control tokens.
    return {"tools": [make_tool(rng, index) for index in range(TOOLS)], "messages": messages, "seed": 2_000}


def with_screenshots(history: Json, rng: random.Random) -> Json:
    """Return the history with a screenshot in place of the text of its first tool results."""
    messages = [dict(message) for message in history["messages"]]
    for message in [message for message in messages if message["role"] == "tool"][:SCREENSHOTS]:
        screen = PIL.Image.new("L", SCREEN)
        file = io.BytesIO()
        screen.putdata(rng.randbytes(SCREENSHOT_BYTES))  # Noise cannot be compressed, and the black rest is free.
        screen.save(file, "PNG", compress_level=1)
        url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
        message["content"] = [{"type": "image_url", "image_url": {"url": url}}]
    return history | {"messages": messages}


def parse_and_hash_ms(body: bytes) -> float:
    """Return the CPU time of the least that a server must do to recognize the images in a body."""
    started = time.thread_time()
    for message in from_json(body, cache_strings=False)["messages"]:
        if isinstance(message["content"], list):
            blake3(message["content"][0]["image_url"]["url"].encode()).digest()
    return 1_000 * (time.thread_time() - started)


async def receive_ms(system: System, size: int) -> float:
    """Return the ingress's CPU time for a body of `size` bytes that it reads whole, and refuses by its first byte."""
    host, _, port = system.address.rpartition(":")
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host, int(port))
        with closing(writer), system.cpu_ms() as cpu_ms:
            writer.write(HEAD + b"content-length: %d\r\n\r\n" % size + b"x" * size)
            await reader.readuntil(b"invalid_json")
    return cpu_ms["ingress"]


async def chat(address: str, fields: Json, tokens: int) -> Answer:
    """Stream a chat completion. An HTTP library would take as much CPU as the systems, so this reads the socket."""
    options = {"stream": True, "stream_options": {"include_usage": True}, "temperature": 1, "ignore_eos": True}
    body = json.dumps({"model": "echo", "max_tokens": tokens, **options, **fields}).encode()
    host, _, port = address.rpartition(":")
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host, int(port), limit=1 << 22)
        with closing(writer):
            started = time.perf_counter()
            writer.write(HEAD + b"content-length: %d\r\n\r\n" % len(body) + body)
            stream = await reader.readuntil(b"\r\n\r\n")
            if not stream.startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"a request failed: {stream + await reader.read(1_000)!r}")
            while not (re.search(rb'"content":"[^"]', stream) or stream.endswith(END_OF_BODY)):
                stream += await reader.readuntil(b"\r\n")
            ttft_ms = 1_000 * (time.perf_counter() - started)
            while not stream.endswith(END_OF_BODY):
                stream += await reader.readuntil(END_OF_BODY[2:])
    answer = Answer(stream, ttft_ms)
    if b"[DONE]" not in stream or answer.count("completion_tokens") != tokens:
        raise RuntimeError(f"a stream did not deliver {tokens} tokens; it ended with {answer.stream[-1_000:]!r}")
    return answer


async def measure_steps(
    system: System, history: Json, rng: random.Random, *, rewrite: bool, agents: int = 1
) -> dict[str, float]:
    """Let each agent branch off the history with one step that is not measured, and return the cost of a further step.

    A lone agent waits between its steps. Several agents do not, so the processes' CPU caches stay warm.
    """

    async def step(messages: list[Json], text: str, rng: random.Random, *, calls: bool) -> Answer:
        messages += tool_turn(rng, text, 300, calls=calls)
        return await chat(system.address, history | {"messages": messages}, STEP_TOKENS)

    async def take_steps(messages: list[Json], answer: Answer, rng: random.Random) -> None:
        for _ in range(STEPS):
            answer = await step(messages, answer.text.upper() if rewrite else answer.text, rng, calls=rewrite)
            if answer.computed_tokens > MAX_COMPUTED_TOKENS:
                raise RuntimeError(f"a step missed the prefix cache: {answer.stream[-1_000:]!r}")
            answers.append(answer)
            await asyncio.sleep(STEP_DELAY_S if agents == 1 else 0)

    answers: list[Answer] = []
    branches = []
    for _ in range(agents):
        messages = list(history["messages"])
        first_answer = await step(messages, prose(rng, 20), rng, calls=True)
        branches.append((messages, first_answer, random.Random(rng.random())))
    await asyncio.sleep(SETTLE_S)

    with system.cpu_ms() as cpu_ms:
        await asyncio.gather(*(take_steps(*branch) for branch in branches))
        await asyncio.sleep(SETTLE_S)
    return {
        "prompt_tokens": statistics.median(answer.count("prompt_tokens") for answer in answers),
        "computed_tokens": statistics.mean(answer.computed_tokens for answer in answers),
        "ttft_ms": statistics.median(answer.ttft_ms for answer in answers),
        **{f"{name}_cpu_ms": used / len(answers) for name, used in cpu_ms.items()},
    }


async def measure_screenshots(system: System, history: Json, rng: random.Random) -> dict[str, float]:
    """Add new screenshots to the history, and return the cost of a step once they are cached, beside its baseline."""
    history = with_screenshots(history, rng)
    await chat(system.address, history, STEP_TOKENS)
    events = system.take_image_events()
    if events["upload"] != SCREENSHOTS or events["decode"] < SCREENSHOTS:
        raise RuntimeError(f"{SCREENSHOTS} new screenshots should be decoded, and uploaded once: {events}")
    body = json.dumps(history).encode()
    baselines = [parse_and_hash_ms(body) for _ in range(STEPS)]
    figures = await measure_steps(system, history, rng, rewrite=False)
    baselines += [parse_and_hash_ms(body) for _ in range(STEPS)]
    events = system.take_image_events()
    if events:
        raise RuntimeError(f"cached screenshots were decoded or uploaded again: {events}")
    return figures | {
        "body_mb": len(body) / 1e6,
        "parse_and_hash_cpu_ms": statistics.median(baselines),
        "receive_cpu_ms": statistics.mean([await receive_ms(system, len(body)) for _ in range(STEPS)]),
    }


async def measure_tokens(system: System, rng: random.Random) -> dict[str, float]:
    """Return the cost of a token. The requests offer a tool, so their text is scanned for calls."""
    shared = {"tools": [make_tool(rng, 0)], "seed": 500}
    requests = [shared | {"messages": [{"role": "user", "content": prose(rng, 500)}]} for _ in range(STREAMS)]
    with system.cpu_ms() as cpu_ms:
        started = time.perf_counter()
        answers = await asyncio.gather(*(chat(system.address, fields, STREAM_TOKENS) for fields in requests))
        elapsed_s = time.perf_counter() - started
        await asyncio.sleep(SETTLE_S)
    tokens = STREAMS * STREAM_TOKENS
    return {
        "ms_per_token": 1_000 * elapsed_s / STREAM_TOKENS,
        # A system that falls behind sends several tokens in one event, which makes its cost look lower.
        "tokens_per_event": tokens / sum(answer.stream.count(b"data: ") for answer in answers),
        **{f"{name}_cpu_us": 1_000 * used / tokens for name, used in cpu_ms.items()},
    }


async def measure(system: System, history: Json, cases: list[str], seed: int) -> dict[str, float]:
    """Run one round on a system. Equal seeds give equal requests, apart from the system's own answers."""
    rng = random.Random(seed)
    results: dict[str, float] = {}
    if system.image_log:  # Its template would otherwise make the whole answer reasoning.
        history = history | {"chat_template_kwargs": {"enable_thinking": False}}
    await system.measure_idle()

    if system.image_log:
        supported_cases = [case for case in cases if case in IMAGE_CASES]
    else:
        supported_cases = [case for case in cases if case != "screenshot_step"]
    for case in supported_cases:
        if case == "screenshot_step":
            figures = await measure_screenshots(system, history, rng)
        elif case == "token":
            figures = await measure_tokens(system, rng)
        elif case == "short_step":
            short = {"messages": [{"role": "system", "content": prose(rng, 800)}], "seed": 100}
            figures = await measure_steps(system, short, rng, rewrite=False)
        elif case == "busy_step":
            figures = await measure_steps(system, history, rng, rewrite=True, agents=BUSY_AGENTS)
        else:
            figures = await measure_steps(system, history, rng, rewrite=case == "rewritten_step")
        results |= {f"{case}.{name}": value for name, value in figures.items()}

    if system.image_log and set(IMAGE_CASES) <= set(cases):
        excess_ms = results["screenshot_step.ingress_cpu_ms"] - results["step.ingress_cpu_ms"]
        baseline_ms = results["screenshot_step.parse_and_hash_cpu_ms"]
        read_ms = results["screenshot_step.receive_cpu_ms"]
        results["screenshot_step.excess"] = excess_ms / baseline_ms
        results["screenshot_step.excess_once_received"] = (excess_ms - read_ms) / baseline_ms
    return results


def summarize(rounds: dict[str, list[dict[str, float]]]) -> dict[str, Json]:
    """Return the spread of each figure by system, and of Segue's ratio to Dynamo within a round."""
    if "segue" in rounds and "dynamo" in rounds:
        pairs = zip(rounds["segue"], rounds["dynamo"], strict=True)
        ratios = [{key: ours[key] / theirs[key] for key in ours if key in theirs} for ours, theirs in pairs]
        length_ratios = [value for row in ratios for key, value in row.items() if key.endswith("prompt_tokens")]
        if any(abs(ratio - 1) > 0.01 for ratio in length_ratios):
            raise RuntimeError(f"the systems' prompts differ in length by more than 1 %: {rounds}")
        rounds = rounds | {"segue/dynamo": ratios}
    return {name: {key: spread(row[key] for row in rows) for key in rows[0]} for name, rows in rounds.items()}


def table(results: dict[str, Json]) -> str:
    """Format the results in Markdown, with a column for each system."""
    lines = [f"| | {' | '.join(results)} |", "|---" * (len(results) + 1) + "|"]
    for key in sorted({key for figures in results.values() for key in figures}):
        cells = ("{median:g} ({min:g}–{max:g})".format(**row[key]) if key in row else "" for row in results.values())
        lines.append(f"| {key} | {' | '.join(cells)} |")
    return "\n".join(lines)


async def run(names: list[str], cases: list[str], rounds: int) -> None:
    """Start the systems, warm them up, and measure one at a time, in an order that reverses with each round."""
    history = make_history(random.Random(0))
    samples: dict[str, list[dict[str, float]]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="segue-bench-")))
        systems = {}
        for name in names:
            progress(f"starting {name}")
            systems[name] = await stack.enter_async_context(start(name, folder / name))
            await chat(systems[name].address, history, STEP_TOKENS)
        await asyncio.sleep(WARM_UP_S)
        for index in range(rounds):
            progress(f"round {index + 1} of {rounds}")
            for name in names[::-1] if index % 2 else names:
                samples[name].append(await measure(systems[name], history, cases, seed=index + 1))
    results = summarize(samples)
    save_report("agent_overhead", results)
    print(table(results))


def main() -> None:
    """Run the benchmark."""
    cases = ["step", "rewritten_step", "busy_step", "short_step", "screenshot_step", "token"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="Rounds, of about 50 s for each system.")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="The systems to run.")
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, help="The cases to run.")
    args = parser.parse_args()
    keep_freed_memory(TRANSFER_BUFFER_BYTES)  # Page faults would double the baseline in some runs.
    uvloop.run(run(args.systems, args.cases, args.rounds))


if __name__ == "__main__":
    main()
