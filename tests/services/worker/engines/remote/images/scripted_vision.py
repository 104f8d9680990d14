"""A stand-in for vLLM's generate API. `test_real_server.py` checks the same behaviour on vLLM itself."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable
from dataclasses import dataclass, field

import PIL.Image

from segue.image_rules import ImageRule
from segue_worker.engines.remote.images import generate_api
from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer

MARKER_TOKENS = ("<|vision_start|>", "<|image_pad|>", "<|vision_end|>")
RULE = ImageRule("qwen", {"cell": 32, "min_pixels": 1 << 12, "max_pixels": 1 << 24}, "".join(MARKER_TOKENS))


def refuse(call: Call, status: int, message: str = "") -> None:
    call.respond(status, {"error": {"message": message, "code": status}})


@dataclass
class ScriptedVisionServer(ScriptedServer):
    """Answers the generate API by itself, unless a fault is queued.

    Attributes:
        rule: Decides the tokens of its images.
        cache: The size of each cached image by its uuid, or None for a server without that cache.
        faults: Each takes over one request, in order.
        image_calls: All requests to the generate API.
    """

    rule: ImageRule = RULE
    cache: dict[str, tuple[int, int]] | None = field(default_factory=dict)
    takes_logit_bias_with_images: bool = True
    faults: list[Callable[[Call], object]] = field(default_factory=list)
    image_calls: list[Call] = field(default_factory=list)

    @property
    def marker_ids(self) -> list[int]:
        return [self.tokenizer.token_to_id(token) for token in MARKER_TOKENS]

    def take_file_counts(self) -> list[int]:
        """Return the number of files in each request since the last call."""
        counts = [sum(bool(part["url"]) for part in call.body["content_parts"]) for call in self.image_calls]
        self.image_calls.clear()
        return counts

    def answer(self, call: Call) -> None:
        parameters = call.body["sampling_params"]
        if "logit_bias" in parameters and not self.takes_logit_bias_with_images:
            refuse(call, 400, "Failed to deserialize the JSON body")
            return

        sizes = []
        for part in call.body["content_parts"]:
            if part["url"]:
                sizes.append(PIL.Image.open(io.BytesIO(base64.b64decode(part["url"].partition(",")[2]))).size)
            elif self.cache is None:
                refuse(call, 400, "Failed to deserialize the JSON body")
                return
            elif part["uuid"] in self.cache:
                sizes.append(self.cache[part["uuid"]])
            else:
                refuse(call, 400, "Cache miss for image at index 0 but data is not provided.")
                return
            if self.cache is not None:
                self.cache[part["uuid"]] = sizes[-1]

        pad = self.marker_ids[1]
        prompt = []
        for token in call.body["token_ids"]:
            prompt += [pad] * (self.rule.tokens(*sizes.pop(0)) - 2) if token == pad else [token]
        choice = {"token_ids": [7] * parameters["max_tokens"], "finish_reason": "length"}
        call.event({"choices": [choice], "prompt_token_ids": prompt})
        call.event("[DONE]")
        call.writer.close()

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path != generate_api.PATH:
            super()._route(path, headers, call)
            return
        self.image_calls.append(call)
        respond = self.faults.pop(0) if self.faults else self.answer
        respond(call)
