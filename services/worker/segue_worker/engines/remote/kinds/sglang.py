"""The particulars of `sglang serve`.

SGLang ignores the fields that it does not know. So a new field in `request_body` needs a translation or a refusal here,
unless it has the same name and meaning in SGLang.
"""

from __future__ import annotations

import re

from segue.service.errors import StartError
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.remote.completions import Json, NotReadyError, ServerError
from segue_worker.engines.remote.kinds.base import Get, ServerKind

_ALLOWED_TOKEN_BIAS = 1_000.0
"""Far more than a model's logits and a client's bias can differ by, and small enough for the precision of float32."""
_UNLIMITED_TOP_K = (1 << 30) - 1
"""The largest value that SGLang counts as a filter.

A seed gives other tokens while any request in the batch has a filter. With this one, it always gives those.
"""


class Sglang(ServerKind):
    """An SGLang server.

    Args:
        info: Its answer to `/server_info`, which has its arguments and limits.

    Raises:
        StartError: If it is too old or has another front end. It might then ignore the salts that keep tenants apart.
    """

    name = "SGLang"
    requirements = "SGLang 1.0 or later with its Python front end, without --skip-tokenizer-init"
    grammar_flag = "--grammar-backend llguidance"
    cached_tokens_flag = "--enable-cache-report"
    health_path = "/ready"  # `/health` generates a token, and takes at least a second.
    unknown_rank = re.compile(r"routed_dp_rank=\d+ out of range \[0, (\d+)\)")
    full_queue = re.compile(r"request queue is full|aborted by a higher priority request|waiting timeout reached")
    reports_crashes = False
    responds_before_prefill = False
    may_end_early = True  # It also stops at its model's EOS, and lowers `max_tokens` to limits of its own.
    preempts_in_order = False  # It preempts the request with the least output, and queues that last.
    may_draw_by_position = False  # Its random numbers also depend on a token's rank, which a mask or rounding changes.
    has_generate_api = False

    def __init__(self, info: Json) -> None:
        self._info = info
        version = str(info.get("version", "unknown"))
        frontend = info.get("frontend", "unknown")
        if version.startswith("0.") or frontend != "python":
            raise StartError(
                f"the SGLang server's version is {version}, and its front end is {frontend}",
                remedy=f"give the URL of one server, which must be {self.requirements}",
            )

    async def version(self, get: Get) -> str:
        return str(self._info["version"])

    async def offloads(self, get: Get) -> bool:
        return bool(self._info.get("enable_hierarchical_cache") or self._info.get("enable_lmcache"))

    async def cache_tokens(self, get: Get) -> int | None:
        return 0 if self._info.get("disable_radix_cache") else self._info.get("max_total_num_tokens")

    def health_error(self, problem: str) -> ServerError:
        return NotReadyError(problem)

    @property
    def needs_seeds(self) -> bool:
        return bool(self._info.get("enable_deterministic_inference"))

    def translate_models(self, entries: list[Json]) -> list[Json]:
        # SGLang lists the served name as the root. Its longest prompt is shorter than the context, and the whole answer
        # must fit into a prompt to be resumed.
        actual = {"root": self._info["model_path"], "max_model_len": self._info["max_req_input_len"]}
        return [entry if entry.get("parent") else entry | actual for entry in entries]

    def translate_request(self, body: Json) -> Json:
        if "logprobs" in body:  # SGLang names the tokens by their text, which several tokens can share.
            raise InvalidJobError("this model's SGLang server cannot return logprobs; leave them out")
        if body["repetition_penalty"] != 1:  # SGLang leaves out the prompt, and thus a resumed answer's earlier output.
            raise InvalidJobError(
                f"this model's SGLang server cannot apply a repetition_penalty of {body['repetition_penalty']:g}, "
                "which may be the model's default; set it to 1, and use frequency_penalty instead"
            )
        if body["min_tokens"] and "structured_outputs" in body:  # SGLang fails if the grammar ends before that.
            raise InvalidJobError("this model's SGLang server cannot combine min_tokens with a schema; leave it out")

        no_top_k = _UNLIMITED_TOP_K if "seed" in body else -1
        body = body | {
            "top_k": body["top_k"] or no_top_k,
            "ignore_eos": not body["stop_token_ids"],  # With it, SGLang ignores the stop tokens too.
        }
        if body["model"] != self._info["served_model_name"]:  # The base model would answer under an adapter's name.
            body["lora_path"] = body["model"]
            body["model"] = self._info["served_model_name"]
        if "structured_outputs" in body:
            body["ebnf"] = body.pop("structured_outputs")["grammar"]  # llguidance takes Lark there too.
        if "allowed_token_ids" in body:
            bias = body.get("logit_bias", {})
            allowed = body.pop("allowed_token_ids")
            body["logit_bias"] = {token: _ALLOWED_TOKEN_BIAS + bias.get(token, 0.0) for token in allowed}
        return body

    def translate_response(self, response: Json) -> Json:
        match response:
            case {"object": "error"}:
                return {"error": response}
            case {"choices": [{"matched_stop": str()}]}:  # No request has a stop string. The token is a made-up EOS.
                raise ServerError("the SGLang server sampled an invalid token; see its log")
            case {"usage": dict(usage)} if self._info.get("enable_cache_report"):  # It leaves out a count of 0.
                details = usage.get("prompt_tokens_details") or {"cached_tokens": 0}
                return response | {"usage": usage | {"prompt_tokens_details": details}}
        return response
