"""Measure what a request and a streamed token cost around the model, beside NVIDIA Dynamo and vLLM's API server.

Segue and Dynamo have two simulated workers that take 10 ms for a decode step and prefill 25,000 tokens/s. Segue's store
their KV cache as under `segue up`. One `vllm serve` runs a tiny model at its own speed, so only the CPU time of its API
server is comparable. All get the same requests, with SmolLM2's tokenizer and Qwen3-Coder's chat template.

- `short` sends 10 new prompts of 200 tokens per second, and asks for one token.
- `chat` sends 28 new prompts of 1,000 tokens per second, and asks for 50. A worker then has about 16 streams.
- `step` resends a history of about 95,000 tokens with 16 tools and 140 tool calls. It adds the last answer and a tool
  result of about 400 tokens, and asks for 16 tokens.
- `rewritten_step` does the same, but sends the last answer back in another form.
- `screenshot_step` is a step in which 50 of the earlier tool results are screenshots of 450 kB. It runs only on
  `segue-images`, which has Qwen3.8's template and rule for images. Its `excess` is the CPU time that the ingress takes
  beyond a `step`, as a multiple of the time for parsing its body and hashing the images' text.
  `excess_once_received` leaves out the time that the ingress takes to read as many bytes and refuse them.
- `token` streams 128 answers of 300 tokens at once. Its cost leaves out that of as many answers of one token.

CPU time is that of whole processes, including their children and their deferred work, minus the CPU time that they use
while idle for as long. Reading it needs Linux. Segue writes its request log. `front` is Segue's ingress, tokenizers and
router, Dynamo's front end, or vLLM's API server. `all` adds the workers, the catalog, etcd and MinIO.
`lookups` in the catalog and `uploads` of chunks are counted per request.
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
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import asdict, dataclass, replace
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit

import PIL.Image
import uvloop
from blake3 import blake3
from huggingface_hub import hf_hub_download
from pydantic_core import from_json
from tokenizers import Tokenizer

from benchmarks.support.dynamo import run_dynamo
from benchmarks.support.gpu_speed.cluster import run_disposable_cluster
from benchmarks.support.measured_system import TIMEOUT_S, Cost, System
from benchmarks.support.report import progress, save_report, spread
from benchmarks.support.servers import log_file
from benchmarks.support.vllm_api_server import run_vllm
from segue.service.malloc import TRANSFER_BUFFER_BYTES, keep_freed_memory
from segue_cli.demo.scenario import demo_text
from segue_cli.embedded.cluster import ClusterSpec
from segue_cli.embedded.models import SMALL_MODEL
from segue_cli.embedded.tls import issue_certificates
from tests.support.otlp import otlp_receiver
from tests.support.vision_models import VISION_FAMILIES


class Arrivals(NamedTuple):
    """Unrelated requests that arrive at a fixed rate, however fast they are answered."""

    per_s: float
    prompt_words: int
    output_tokens: int


RIVALS = ("dynamo", "vllm")
SYSTEMS = ("segue", *RIVALS, "segue-tls", "segue-traced", "segue-images")
IMAGE_CASES = ("step", "screenshot_step")
VISION = VISION_FAMILIES["qwen"]
PREFILL_MS = 0.04  # For each token.
STEP_MS = 10  # A worker's decode step.
LANES = 128
MAX_CONTEXT = 131_072

ARRIVALS = {
    "short": Arrivals(per_s=10, prompt_words=170, output_tokens=1),
    "chat": Arrivals(per_s=28, prompt_words=880, output_tokens=50),
}
ARRIVALS_S = 8.0

# The cases with an agent's steps.
TOOLS = 16
EARLIER_CALLS = 140  # The tool calls in the history.
STEPS = 5  # The measured steps in a round.
STEP_TOKENS = 16  # The length of a step's answer.
SCREENSHOTS = 50
SCREENSHOT_BYTES = 450_000
SCREEN = (1_280, 720)  # Width and height, in pixels.
STEP_DELAY_S = 0.3  # Between two steps.

# The case `token`.
STREAMS = 128
STREAM_TOKENS = 300  # Longer sequences are stored, which fills two cores and stretches the steps to over 20 ms.

WARM_UP_REQUESTS = 8
MAX_COMPUTED_TOKENS = 1_024  # A step that computes more has missed the prefix cache.
HEAD = b"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
END_OF_BODY = b"\r\n0\r\n\r\n"
WORDS = [word for word in demo_text().split() if word.isascii() and word.isalpha()]

Json = dict[str, Any]


@dataclass(frozen=True)
class Answer:
    """The bytes of a streamed response, and the times until its first text and its end."""

    stream: bytes
    ttft_ms: float
    duration_s: float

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
        shutil.copyfile(hf_hub_download(SMALL_MODEL, name), folder / name)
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
        if name == "vllm":
            address, server = await stack.enter_async_context(run_vllm(model, sink, lanes=LANES))
            yield System(address, {"front": [server]}, runs_model=True)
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
        await asyncio.to_thread(state.mkdir)
        spec = ClusterSpec(
            state, engine="echo", restart=False, worker_settings={k: str(v) for k, v in settings.items()}
        )
        if name == "segue-tls":
            tls_dir = state.with_name("tls")
            spec = replace(spec, tls_dir=tls_dir)
            issue_certificates(tls_dir)
        if name == "segue-traced":
            collector = await stack.enter_async_context(otlp_receiver())
            spec = replace(spec, otlp_endpoint=collector.endpoint)
        image_log = None
        # MinIO would scan the whole bucket about once a minute, at the expense of the case that happens to run.
        environment = {"_MINIO_SCANNER": "off"}
        if name == "segue-images":
            (model / "rule.json").write_text(json.dumps(asdict(VISION.rule)))
            path = [str(Path(__file__).parent / "support/image_hooks"), *filter(None, [os.getenv("PYTHONPATH")])]
            image_log = model / "events"
            environment |= {"PYTHONPATH": os.pathsep.join(path), "IMAGE_HOOKS_FOLDER": str(model)}
        with patch.dict(os.environ, environment):
            cluster = await stack.enter_async_context(
                run_disposable_cluster(spec, sink, echo_worker="benchmarks.support.storing_worker")
            )
        services = {
            "ingress": [cluster.ingress],
            "router": cluster.routers,
            "catalog": [cluster.catalog],
            "etcd": [cluster.etcd],
            "workers": [worker.child for worker in cluster.workers.values()],
            "minio": [cluster.s3],
        }
        metrics_urls = [cluster.metrics_urls["catalog"], *(worker.metrics_url for worker in cluster.workers.values())]
        yield System(urlsplit(cluster.base_url).netloc, services, metrics_urls, image_log)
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
        with closing(writer):
            before = system.busy_ms()
            writer.write(HEAD + b"content-length: %d\r\n\r\n" % size + b"x" * size)
            await reader.readuntil(b"invalid_json")
            return system.busy_ms()["ingress"] - before["ingress"]


async def chat(system: System, fields: Json, tokens: int) -> Answer:
    """Stream a chat completion. An HTTP library would take as much CPU as the systems, so this reads the socket."""
    options = {"stream": True, "stream_options": {"include_usage": True}, "ignore_eos": True}
    # An echo worker follows the seed only if it samples, whereas sampling would slow a model down.
    temperature = 0 if system.runs_model else 1
    body = json.dumps({"model": "echo", "max_tokens": tokens, "temperature": temperature, **options, **fields}).encode()

    async with asyncio.timeout(TIMEOUT_S), system.connection() as (reader, writer):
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
    answer = Answer(stream, ttft_ms, duration_s=time.perf_counter() - started)
    if b"[DONE]" not in stream or answer.count("completion_tokens") != tokens:
        raise RuntimeError(f"a stream did not deliver {tokens} tokens; it ended with {answer.stream[-1_000:]!r}")
    return answer


async def measure_arrivals(system: System, arrivals: Arrivals, rng: random.Random) -> dict[str, float]:
    """Return the cost of a request with a new prompt, and the mean number of `streams` in the whole system."""

    async def send(delay_s: float, prompt: str) -> Answer:
        await asyncio.sleep(delay_s)
        fields = {"messages": [{"role": "user", "content": prompt}], "seed": 50}
        return await chat(system, fields, arrivals.output_tokens)

    prompts = [prose(rng, arrivals.prompt_words) for _ in range(round(arrivals.per_s * ARRIVALS_S))]
    async with system.cost() as cost:
        started = time.perf_counter()
        answers = await asyncio.gather(*(send(index / arrivals.per_s, prompt) for index, prompt in enumerate(prompts)))
        elapsed_s = time.perf_counter() - started
    return {
        "prompt_tokens": statistics.median(answer.count("prompt_tokens") for answer in answers),
        "ttft_ms": statistics.median(answer.ttft_ms for answer in answers),
        "streams": sum(answer.duration_s for answer in answers) / elapsed_s,
        **cost.per_request(len(answers)),
    }


async def measure_steps(system: System, history: Json, rng: random.Random, *, rewrite: bool) -> dict[str, float]:
    """Branch off the history with one step that is not measured, and return the cost of a further step."""
    messages = list(history["messages"])

    async def step(text: str, *, calls: bool) -> Answer:
        messages.extend(tool_turn(rng, text, 300, calls=calls))
        return await chat(system, history | {"messages": messages}, STEP_TOKENS)

    answer = await step(prose(rng, 20), calls=True)
    await system.settle()

    answers = []
    async with system.cost() as cost:
        for _ in range(STEPS):
            answer = await step(answer.text.upper() if rewrite else answer.text, calls=rewrite)
            if answer.computed_tokens > MAX_COMPUTED_TOKENS:
                raise RuntimeError(f"a step missed the prefix cache: {answer.stream[-1_000:]!r}")
            answers.append(answer)
            await asyncio.sleep(STEP_DELAY_S)
    return {
        "prompt_tokens": statistics.median(answer.count("prompt_tokens") for answer in answers),
        "computed_tokens": statistics.mean(answer.computed_tokens for answer in answers),
        "ttft_ms": statistics.median(answer.ttft_ms for answer in answers),
        **cost.per_request(len(answers)),
    }


async def measure_screenshots(system: System, history: Json, rng: random.Random) -> dict[str, float]:
    """Add new screenshots to the history, and return the cost of a step once they are cached, beside its baseline."""
    history = with_screenshots(history, rng)
    await chat(system, history, STEP_TOKENS)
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

    async def run_burst(output_tokens: int) -> tuple[list[Answer], Cost]:
        requests = [shared | {"messages": [{"role": "user", "content": prose(rng, 400)}]} for _ in range(STREAMS)]
        async with system.cost() as cost:
            answers = await asyncio.gather(*(chat(system, fields, output_tokens) for fields in requests))
        return answers, cost

    await run_burst(1)  # A burst may start further tokenizer processes, whose cost must not be subtracted.
    _, starts = await run_burst(1)
    answers, whole = await run_burst(STREAM_TOKENS)
    later_tokens = STREAM_TOKENS - 1
    decode_ms = statistics.median(1_000 * answer.duration_s - answer.ttft_ms for answer in answers)
    cpu_ms = {name: used - starts.cpu_ms[name] for name, used in whole.cpu_ms.items()}
    return {
        "ms_per_token": decode_ms / later_tokens,
        # A system that falls behind sends several tokens in one event, which makes its cost look lower.
        "tokens_per_event": STREAMS * STREAM_TOKENS / sum(answer.stream.count(b"data: ") for answer in answers),
        **{f"{name}_cpu_us": 1_000 * used / (STREAMS * later_tokens) for name, used in cpu_ms.items()},
    }


async def warm_up(system: System, history: Json) -> None:
    """Cache the history, check that its lookups and uploads are counted, and give every worker its first requests."""
    async with system.cost() as cost:
        await chat(system, history, STEP_TOKENS)
        rng = random.Random(0)
        requests = [{"messages": [{"role": "user", "content": prose(rng, 100)}]} for _ in range(WARM_UP_REQUESTS)]
        await asyncio.gather(*(chat(system, fields, STEP_TOKENS) for fields in requests))
    if not all(cost.counts.values()):
        raise RuntimeError(f"a long prompt should be looked up and uploaded: {cost.counts}")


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
        elif case in ARRIVALS:
            figures = await measure_arrivals(system, ARRIVALS[case], rng)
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
    """Return the spread of each figure by system, and of Segue's ratio to each rival within a round."""
    for rival in RIVALS:
        if "segue" not in rounds or rival not in rounds:
            continue
        pairs = zip(rounds["segue"], rounds[rival], strict=True)
        ratios = [{key: ours[key] / theirs[key] for key in ours if key in theirs} for ours, theirs in pairs]
        length_ratios = [value for row in ratios for key, value in row.items() if key.endswith("prompt_tokens")]
        if any(abs(ratio - 1) > 0.01 for ratio in length_ratios):
            raise RuntimeError(f"the prompts of segue and {rival} differ in length by more than 1 %: {rounds}")
        rounds = rounds | {f"segue/{rival}": ratios}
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
            stack.callback(systems[name].close)
            await warm_up(systems[name], history)
        for index in range(rounds):
            progress(f"round {index + 1} of {rounds}")
            for name in names[::-1] if index % 2 else names:
                samples[name].append(await measure(systems[name], history, cases, seed=index + 1))
    results = summarize(samples)
    save_report("agent_overhead", results)
    print(table(results))


def main() -> None:
    """Run the benchmark."""
    cases = [*ARRIVALS, "step", "rewritten_step", "screenshot_step", "token"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="Rounds, of about a minute for each system.")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="The systems to run.")
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, help="The cases to run.")
    args = parser.parse_args()
    keep_freed_memory(TRANSFER_BUFFER_BYTES)  # Page faults would double the baseline in some runs.
    uvloop.run(run(args.systems, args.cases, args.rounds))


if __name__ == "__main__":
    main()
