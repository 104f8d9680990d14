"""Measure what the remote engine costs: a resumed answer, one redraw after a long prompt, and a relayed token.

The server cannot resume a grammar, so the worker checks a resumed answer's tokens itself. If the server samples a token
that the grammar forbids, the worker requests that token again, which is a redraw.

All parts call the real engine as a worker does. A proxy counts requests and bytes on the wire.

- `resume` runs a real `vllm serve` in float32 with one thread. Each greedy answer is generated undisturbed, and then
  resumed after its first quarter. The prompts and grammars are those of the ingress. Both speeds cover the last three
  quarters. The resumed answer has a cache salt of its own, under which only its input has been prefilled. It therefore
  neither pays for the prefill after a loss, nor finds the undisturbed answer's later blocks. Its time begins at its
  submission, so it includes compiling the grammar. Every request recomputes the last partial block, so `--block-size`
  matters. The default is the smallest that vLLM's CPU backend allows.
- `redraw` runs a real `vllm serve` of a one-layer random model, whose long prompt is cached. A logit bias makes the
  model choose a forbidden token at every position. The cost of a redraw is the difference between a longer answer and
  a shorter one, per token. The CPU times come from an engine that does not use the proxy.
- `relay` streams tokens from a process that computes nothing, and divides them by the CPU time of the engine's process.
  With paced steps, each read from a socket has one token unless the engine falls behind. With a backlog, a read has
  many. The rest of a worker, which sends the tokens to the routers, is not included. With `--baseline`, each round also
  measures the engine of another checkout, and `speed_ratio` compares the two.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import secrets
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import jsonschema_rs
import uvloop
from tokenizers import Tokenizer

from benchmarks.support.cpu import cpu_seconds
from benchmarks.support.remote import large_vocabulary
from benchmarks.support.remote.cases import CASES, Case, Schema
from benchmarks.support.remote.relay import RelayCost, measure_checkout
from benchmarks.support.remote.runner import TINY_STOP_IDS, Runner, new_request, remote_runner
from benchmarks.support.remote.wire import counting_proxy
from benchmarks.support.report import progress, spread, write_report
from benchmarks.support.servers import log_file
from segue.models.bundle import read_bundle, unpack
from segue.protocol.common import GenerationRequest, Sampling
from segue_cli.embedded.models import default_cache, prepare
from segue_cli.embedded.polling import poll
from segue_ingress.conversation.constraints import JsonSchema, NamedTool
from segue_ingress.conversation.messages import Conversation, Message, Tool
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.grammars.grammar import build_grammar
from segue_ingress.inference.output_plan import plan_output
from segue_ingress.templates.model_files import parse_model_files
from segue_ingress.tokenizing.chat_prompt import ChatPrompt, build_chat_prompt
from segue_ingress.tokenizing.token_cache import CacheScope, TokenCache
from segue_ingress.tokenizing.tokenizer import LocalTokenizer
from segue_worker.models.tiny import SPECIALS, write_tiny_without_weights
from tests.support.engines import DEVICE, VLLM_032_V1, VLLM_BLOCK_SIZE
from tests.support.paths import REPO_ROOT
from tests.support.processes import descendants
from tests.support.vllm_server import VllmServer, vllm_servers

MAX_JSON_TOKENS = 200
PROSE_QUESTION = "Describe a walk through a harbour town in the morning."
PROSE_TOKENS = 80
PRESENCE_PENALTY = 0.5

REDRAWS = 12
SHORT_ANSWER_TOKENS = 2
CONTEXT_MARGIN_TOKENS = 256
# A schema, and a token that it allows any number of times after the opening quote.
MASKS: dict[str, tuple[Schema, str]] = {
    "digits": ({"type": "string", "pattern": "^[0-9]+$"}, "7"),
    "inside_a_string": ({"type": "string"}, " the"),
}

REPORT_HITS = "--enable-prompt-tokens-details"  # The engine warns without it.


def json_grammar(schema: Schema) -> str:
    return build_grammar(OutputPlan(constraint=JsonSchema(schema, strict=True)))


async def prefill(runner: Runner, request: GenerationRequest) -> None:
    """Put a request's input into the server's prefix cache."""
    await runner.generate(replace(request, output_start=len(request.tokens), max_new_tokens=1, sampling=Sampling()))


# --- Resumed answers ---


@dataclass(frozen=True)
class Comparison:
    """One answer, undisturbed and resumed.

    Attributes:
        resumed_tokens: The tokens after the first quarter of the resumed answer.
        extra_requests: The requests of the resumed answer beyond its first.
        equal: Whether both answers have the same tokens.
        texts: The whole undisturbed answer, and the whole resumed one.
    """

    resumed_tokens: int
    extra_requests: int
    undisturbed_tokens_per_s: float
    resumed_tokens_per_s: float
    equal: bool
    texts: tuple[str, str]

    @property
    def speed_ratio(self) -> float:
        return self.resumed_tokens_per_s / self.undisturbed_tokens_per_s


class Comparer:
    """Builds requests as the ingress does, and runs each undisturbed and resumed. `wire` has the proxy's totals."""

    def __init__(self, folder: Path, runner: Runner, wire: Counter[str]) -> None:
        self._tokenizer = LocalTokenizer(parse_model_files(unpack(read_bundle(folder).data)))
        self._runner = runner
        self._wire = wire

    async def json_answer(self, case: Case) -> Comparison:
        messages = [Message("user", case.question)]
        constraint = None if case.tool else JsonSchema(case.schema, strict=True)
        tools = [Tool(case.tool, parameters=case.schema, strict=True)] if case.tool else []
        prompt = await self._prompt(Conversation(messages, tools, output_schema=constraint if case.shown else None))
        plan = plan_output(
            self._tokenizer,
            prompt,
            tool_choice=NamedTool(case.tool) if case.tool else "auto",
            allowed_tools=None,
            parallel=False,
            constraint=constraint,
        )
        sampling = Sampling(grammar=build_grammar(plan))
        return await self._compare(new_request(prompt.ids, MAX_JSON_TOKENS, sampling, self._tokenizer.chat_stop_ids))

    async def penalized_prose(self) -> Comparison:
        prompt = await self._prompt(Conversation([Message("user", PROSE_QUESTION)]))
        sampling = Sampling(presence_penalty=PRESENCE_PENALTY)
        return await self._compare(new_request(prompt.ids, PROSE_TOKENS, sampling, self._tokenizer.chat_stop_ids))

    async def _prompt(self, conversation: Conversation) -> ChatPrompt:
        return await build_chat_prompt(self._tokenizer, TokenCache(1 << 20), CacheScope("", ""), conversation)

    async def _compare(self, request: GenerationRequest) -> Comparison:
        whole = await self._runner.generate(request)
        cut = max(1, len(whole.tokens) // 4)
        resumed = replace(
            request,
            tokens=request.tokens + whole.tokens[:cut],
            max_new_tokens=request.max_new_tokens - cut,
            tenant_salt=secrets.token_hex(32),
        )
        await prefill(self._runner, resumed)
        requests_before = self._wire["requests"]
        rest = await self._runner.generate(resumed)
        decode = self._tokenizer.backend.decode
        return Comparison(
            resumed_tokens=len(rest.tokens),
            extra_requests=self._wire["requests"] - requests_before - 1,
            undisturbed_tokens_per_s=(len(whole.tokens) - cut) / (whole.arrivals_s[-1] - whole.arrivals_s[cut - 1]),
            resumed_tokens_per_s=len(rest.tokens) / (rest.arrivals_s[-1] - rest.submitted_s),
            equal=rest.tokens == whole.tokens[cut:],
            texts=(decode(whole.tokens), decode(whole.tokens[:cut] + rest.tokens)),
        )


def is_valid(case: Case, text: str) -> bool:
    """Check an answer with a validator that is independent of the grammar. A call must be JSON between any markers."""
    schema = case.schema
    if case.tool:
        text = text[text.find("{") : text.rfind("}") + 1]
        schema = {"properties": {"name": {"const": case.tool}, "arguments": schema}, "required": ["name", "arguments"]}
    try:
        return jsonschema_rs.is_valid(schema, json.loads(text), validate_formats=True)
    except json.JSONDecodeError:
        return False


def summarize(comparisons: Sequence[Comparison]) -> dict[str, object]:
    tokens = sum(each.resumed_tokens for each in comparisons)
    undisturbed_s = sum(each.resumed_tokens / each.undisturbed_tokens_per_s for each in comparisons)
    resumed_s = sum(each.resumed_tokens / each.resumed_tokens_per_s for each in comparisons)
    return {
        "answers": len(comparisons),
        "equal": sum(each.equal for each in comparisons),
        "resumed_tokens": tokens,
        "extra_requests_per_100_tokens": round(100 * sum(each.extra_requests for each in comparisons) / tokens, 1),
        "undisturbed_tokens_per_s": round(tokens / undisturbed_s, 2),
        "speed_ratio": spread(each.speed_ratio for each in comparisons),
        "speed_ratio_of_all_tokens": round(undisturbed_s / resumed_s, 3),
    }


async def measure_resume(args: argparse.Namespace) -> dict[str, object]:
    folder = await prepare(args.model, default_cache(), lambda _step, _fraction: None)
    flags = (f"--block-size={args.block_size}", "--max-model-len=2048", REPORT_HITS)
    results: list[tuple[Case, Comparison]] = []
    progress(f"starting vllm serve with {args.model}")
    with log_file("remote_engine-resume") as sink:
        async with (
            vllm_servers(VLLM_032_V1, folder, 1, *flags, sink=sink) as (server,),
            counting_proxy(server.url) as (url, wire),
            remote_runner(url) as runner,
        ):
            comparer = Comparer(folder, runner, wire)
            for case in CASES[: args.schemas]:
                result = await comparer.json_answer(case)
                results.append((case, result))
                progress(f"{case.name}: {result.extra_requests} extra requests, speed ratio {result.speed_ratio:.2f}")
            prose = await comparer.penalized_prose()
    groups = {
        "all": [result for _, result in results],
        "schema_shown": [result for case, result in results if case.shown],
        "schema_hidden": [result for case, result in results if not case.shown],
        "presence_penalty": [prose],
    }
    return {
        **{name: summarize(group) for name, group in groups.items() if group},
        "invalid": [case.name for case, result in results if not all(is_valid(case, text) for text in result.texts)],
        "answers": {case.name: asdict(result) for case, result in results} | {"presence penalty": asdict(prose)},
    }


# --- One redraw after a long prompt ---


def forbidding_request(base: GenerationRequest, tokenizer: Tokenizer, mask: str) -> GenerationRequest:
    """Return a resumed request whose most likely token is always a line feed, which no JSON string may contain."""
    schema, allowed_text = MASKS[mask]
    (quote,) = tokenizer.encode('"').ids
    (allowed,) = tokenizer.encode(allowed_text).ids
    (forbidden,) = tokenizer.encode("\n").ids
    bias = tuple(sorted({forbidden: 100.0, allowed: 50.0}.items()))
    sampling = Sampling(grammar=json_grammar(schema), logit_bias=bias)
    earlier_output = [quote, allowed]
    return replace(base, tokens=base.tokens + earlier_output, sampling=sampling)


async def answer_cost(
    runner: Runner, request: GenerationRequest, server: VllmServer, wire: Counter[str]
) -> dict[str, float]:
    """Return the traffic through the proxy and the CPU times for one answer, until the server is idle again."""
    assert server.child.pid is not None
    engine_pids = descendants(server.child.pid)

    def totals() -> dict[str, float]:
        return {
            **{name: wire[name] for name in ("requests", "sent_bytes", "received_bytes")},
            "api_server_cpu_ms": 1e3 * cpu_seconds(server.child.pid),
            "engine_cpu_ms": 1e3 * sum(map(cpu_seconds, engine_pids)),
        }

    before = totals()
    started_s = time.process_time()
    answer = await runner.generate(request)
    worker_cpu_ms = 1e3 * (time.process_time() - started_s)
    if set(answer.tokens) != {request.tokens[-1]} or len(answer.tokens) != request.max_new_tokens:
        raise RuntimeError(f"the answer {answer.tokens} does not repeat the best allowed token")
    async for _ in poll("the server is idle"):
        if not await server.metric("num_requests_running"):
            break
    return {name: value - before[name] for name, value in totals().items()} | {"worker_cpu_ms": worker_cpu_ms}


async def redraw_cost(
    runner: Runner, request: GenerationRequest, server: VllmServer, wire: Counter[str]
) -> dict[str, float]:
    """Subtract a shorter answer, which has the same costs for hashing the prompt and compiling the grammar."""
    short = await answer_cost(runner, replace(request, max_new_tokens=SHORT_ANSWER_TOKENS), server, wire)
    long = await answer_cost(runner, replace(request, max_new_tokens=SHORT_ANSWER_TOKENS + REDRAWS), server, wire)
    return {name: (long[name] - short[name]) / REDRAWS for name in long}


async def measure_redraw(args: argparse.Namespace) -> dict[str, object]:
    context = args.prompt_tokens + CONTEXT_MARGIN_TOKENS
    flags = (f"--block-size={args.block_size}", f"--max-model-len={context}", REPORT_HITS)
    progress("starting vllm serve with a random model")
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as folder, log_file("remote_engine-redraw") as sink:
        tokenizer = large_vocabulary.write_model(Path(folder), context)
        vocabulary = tokenizer.get_vocab_size()
        prompt = random.Random(0).choices(range(len(SPECIALS), vocabulary), k=args.prompt_tokens)
        base = new_request(prompt, 1, Sampling(), TINY_STOP_IDS)
        results: dict[str, object] = {"vocabulary": vocabulary}
        async with (
            vllm_servers(VLLM_032_V1, Path(folder), 1, *flags, sink=sink) as (server,),
            counting_proxy(server.url) as (url, wire),
            remote_runner(url) as proxied,
            remote_runner(server.url) as direct,
        ):
            progress(f"prefilling {args.prompt_tokens:,} tokens")
            await prefill(direct, base)
            gc.freeze()  # A worker does this too, once it has started.
            for mask in MASKS:
                progress(f"redrawing with the mask {mask}")
                request = forbidding_request(base, tokenizer, mask)
                traffic = await redraw_cost(proxied, request, server, wire)
                rounds = [await redraw_cost(direct, request, server, wire) for _ in range(args.rounds)]
                results[mask] = {
                    name: spread(costs[name] for costs in rounds) if name.endswith("_cpu_ms") else round(value, 2)
                    for name, value in traffic.items()
                }
    return results


# --- Relayed tokens ---


def summarize_relay(costs: Sequence[RelayCost]) -> dict[str, object]:
    return {
        "cpu_us_per_token": spread(1e6 * cost.cpu_s_per_token for cost in costs),
        "tokens_per_s_per_core": spread(1 / cost.cpu_s_per_token for cost in costs),
        "tokens_per_event": spread(cost.tokens_per_event for cost in costs),
    }


async def measure_relay(args: argparse.Namespace) -> dict[str, object]:
    checkouts = {"own": REPO_ROOT} | ({"baseline": args.baseline} if args.baseline else {})
    rounds: dict[str, list[dict[str, RelayCost]]] = {name: [] for name in checkouts}
    grammar = json_grammar({"type": "string"})
    with tempfile.TemporaryDirectory(prefix="segue-bench-") as folder:
        write_tiny_without_weights(Path(folder))
        for index in range(args.rounds):
            for name in sorted(checkouts, reverse=index % 2 == 1):
                progress(f"relaying tokens, round {index + 1}: {name}")
                rounds[name].append(await measure_checkout(checkouts[name], Path(folder), args.streams, grammar))

    results: dict[str, object] = {}
    for case in rounds["own"][0]:
        own = [costs[case] for costs in rounds["own"]]
        summary = summarize_relay(own)
        if args.baseline:
            baseline = [costs[case] for costs in rounds["baseline"]]
            summary["baseline"] = summarize_relay(baseline)
            summary["speed_ratio"] = spread(
                theirs.cpu_s_per_token / ours.cpu_s_per_token for ours, theirs in zip(own, baseline, strict=True)
            )
        results[case] = summary
    return results


def commit_of(checkout: Path) -> str:
    return subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=checkout, text=True).strip()


PARTS = {"resume": measure_resume, "relay": measure_relay, "redraw": measure_redraw}


async def measure(args: argparse.Namespace) -> Mapping[str, Mapping[str, object]]:
    return {name: await part(args) for name, part in PARTS.items() if name in args.parts}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="for `resume`")
    parser.add_argument("--schemas", type=int, default=len(CASES), help="for `resume`: use only the first ones")
    parser.add_argument("--block-size", type=int, default=VLLM_BLOCK_SIZE, help="vLLM's; default: %(default)s")
    parser.add_argument("--prompt-tokens", type=int, default=100_000, help="for `redraw`")
    parser.add_argument("--streams", type=int, default=256, help="for `relay`: the streams of one full rank")
    parser.add_argument("--rounds", type=int, default=3, help="for `redraw` and `relay`")
    parser.add_argument(
        "--baseline", type=lambda path: Path(path).resolve(), help="for `relay`: a checkout to compare with, in turns"
    )
    args = parser.parse_args()
    baseline = commit_of(args.baseline) if args.baseline else None
    results = uvloop.run(measure(args))
    write_report("remote_engine", {**vars(args), "baseline": baseline, "device": DEVICE, **results})
    invalid = results.get("resume", {}).get("invalid")
    if invalid:
        sys.exit(f"these answers do not match their schemas: {invalid}")


if __name__ == "__main__":
    main()
