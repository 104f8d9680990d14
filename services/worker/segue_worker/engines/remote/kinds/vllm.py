"""The particulars of `vllm serve`, with its Python or its Rust front end."""

from __future__ import annotations

import re

from segue_worker.engines.remote.completions import EngineError, Json, ServerError
from segue_worker.engines.remote.kinds.base import CacheCounters, Get, ServerKind

_RUST_UNKNOWN_RANK = re.compile(r"rank (\d+) is not connected to this frontend; connected ranks: \[([\d, ]*)\]")
_EXTERNAL_QUERIES = "external_prefix_cache_queries"


class Vllm(ServerKind):
    """A vLLM server."""

    name = "vLLM"
    requirements = "vLLM 0.32 or later, without --tokens-only or --skip-tokenizer-init"
    grammar_flag = """--structured-outputs-config '{"backend": "guidance", "enable_in_reasoning": true}'"""
    cached_tokens_flag = "--enable-prompt-tokens-details"
    health_path = "/health"
    unknown_rank = re.compile(r"data_parallel_rank \d+ is out of range \[0, (\d+)\)")
    full_queue = re.compile(r"The engine (is currently busy|has reached its prefill token backlog limit)")
    reports_crashes = True
    responds_before_prefill = True
    may_end_early = False
    preempts_in_order = True
    may_draw_by_position = True
    has_generate_api = True

    async def version(self, get: Get) -> str:
        found = re.search(r'"version":\s*"([^"]*)"', (await get("/version")).text)
        return found[1] if found else ""

    async def offloads(self, get: Get) -> bool:
        """Return whether a KV connector has been asked for a prefix, as it is for every uncached prompt."""
        return bool(_counter((await get("/metrics")).text, _EXTERNAL_QUERIES))

    async def cache_tokens(self, get: Get) -> int | None:
        """Read the size from the labels of a Prometheus metric."""
        metrics = await get("/metrics")
        found = re.search(r"(?m)^vllm:cache_config_info\{(.*)\}", metrics.text)
        config = dict(re.findall(r'(\w+)="([^"]*)"', found[1] if found else ""))
        if config.get("enable_prefix_caching") == "False":
            return 0
        size = config.get("kv_cache_size_tokens", "")
        return int(size) if size.isdecimal() else None

    async def cache_counters(self, get: Get) -> CacheCounters | None:
        """Read the Prometheus counters, which `--disable-log-stats` removes."""
        metrics = (await get("/metrics")).text
        queries = _counter(metrics, "prefix_cache_queries")
        hits = _counter(metrics, "prefix_cache_hits")
        if queries is None or hits is None:
            return None
        # A KV connector is asked for the tokens that the prefix cache lacks, which are all if that cache is off.
        return CacheCounters(
            queries=max(queries, _counter(metrics, _EXTERNAL_QUERIES) or 0),
            hits=hits + (_counter(metrics, "external_prefix_cache_hits") or 0),
        )

    def health_error(self, problem: str) -> ServerError:
        return EngineError(problem)

    def translate_response(self, response: Json) -> Json:
        """Reword the Rust front end's refusal of a rank, which lists the valid ranks instead of their range."""
        match response:
            case {"error": {"message": str(message)} as error}:
                refusal = _RUST_UNKNOWN_RANK.search(message)
                if refusal:
                    ranks = refusal[2].split(", ")
                    # The worker numbers ranks from 0. If this front end has only later ones, it must choose by itself.
                    count = len(ranks) if "0" in ranks else 1
                    message = f"data_parallel_rank {refusal[1]} is out of range [0, {count})"
                    return {"error": error | {"message": message}}
        return response


def _counter(metrics: str, name: str) -> int | None:
    """Return a Prometheus counter's sum over all its labels, or None if the server does not report it."""
    values = re.findall(rf"(?m)^vllm:{name}_total(?:\{{.*\}})? (\d[\d.]*(?:e\+?\d+)?)", metrics)
    return round(sum(map(float, values))) if values else None
