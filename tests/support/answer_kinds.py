"""Chat requests whose answers depend on more than their tokens: a grammar's state, penalty counts or a seed.

The models have random weights, so only the grammar can make an answer valid JSON.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import jsonschema_rs

from tests.support.deployment import Deployment

_ITEM = {
    "type": "object",
    "properties": {"name": {"type": "string", "maxLength": 8}, "size": {"enum": [10, 25, 300]}},
    "required": ["name", "size"],
    "additionalProperties": False,
}
SCHEMA = {
    "type": "object",
    "properties": {"items": {"type": "array", "items": _ITEM, "minItems": 4, "maxItems": 4}},
    "required": ["items"],
    "additionalProperties": False,
}
_TOOL = {"type": "function", "function": {"name": "note", "parameters": SCHEMA}}

JSON_ANSWER = {"response_format": {"type": "json_schema", "json_schema": {"name": "items", "schema": SCHEMA}}}
FORCED_CALL = {"tools": [_TOOL], "tool_choice": {"type": "function", "function": {"name": "note"}}}
MAX_JSON_TOKENS = 600
"""The schema ends every answer before this length."""
PENALTIES = {"presence_penalty": 0.75, "frequency_penalty": 0.5}
"""These values are exact in float32."""


def fits_schema(text: str, schema: Mapping[str, Any] = SCHEMA) -> bool:
    try:
        return jsonschema_rs.is_valid(dict(schema), json.loads(text))
    except ValueError:
        return False


@dataclass
class ChatStream:
    """A chat request, and what the client has received so far.

    Attributes:
        fields: The request's fields, apart from the model. By default, it asks for some items and decodes greedily.
        text: The content, or the arguments of the tool call.
        tokens: The token ids of all chunks, in the order of their arrival.
        served: The response's `segue` object (docs/api.md).
    """

    fields: Mapping[str, Any]
    request_id: str = ""
    text: str = ""
    prompt: list[int] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)
    tool_names: list[str] = field(default_factory=list)
    finish_reasons: list[str] = field(default_factory=list)
    usage: dict[str, Any] = field(default_factory=dict)
    served: dict[str, Any] = field(default_factory=dict)

    async def run(self, deployment: Deployment) -> None:
        """Receive the answer, and assert that it is complete and, if it has a grammar, valid."""
        body = {
            "model": deployment.model,
            "messages": [{"role": "user", "content": "List some items."}],
            "temperature": 0,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            **self.fields,
        }
        url = deployment.cluster.base_url + "/chat/completions"
        # A stream is silent for as long as the test holds it. The test's own timeout applies.
        async with deployment.http.stream("POST", url, json=body, timeout=None) as response:
            assert response.status_code == 200, await response.aread()
            self.request_id = response.headers["x-request-id"]
            async for line in response.aiter_lines():
                if line.startswith("data: {"):
                    self._record(json.loads(line.removeprefix("data: ")))
        self._assert_complete()

    def _record(self, chunk: Mapping[str, Any]) -> None:
        assert "error" not in chunk, chunk
        self.prompt = chunk.get("prompt_token_ids") or self.prompt
        self.usage = chunk.get("usage") or self.usage
        self.served = chunk.get("segue") or self.served
        for choice in chunk["choices"]:
            self.tokens += choice.get("token_ids") or ()
            self.text += choice["delta"].get("content") or ""
            for call in choice["delta"].get("tool_calls", ()):
                self.text += call["function"]["arguments"]
                name = call["function"].get("name")
                if name:
                    self.tool_names.append(name)
            if choice["finish_reason"]:
                self.finish_reasons.append(choice["finish_reason"])

    def _assert_complete(self) -> None:
        assert len(self.tokens) == self.usage["completion_tokens"], self
        if "tools" in self.fields:
            (tool,) = (entry["function"] for entry in self.fields["tools"])
            assert (self.tool_names, self.finish_reasons) == ([tool["name"]], ["tool_calls"]), self
            assert fits_schema(self.text, tool["parameters"]), self
        elif "response_format" in self.fields:
            assert self.finish_reasons == ["stop"], self
            assert fits_schema(self.text), self
        else:
            assert (len(self.tokens), self.finish_reasons) == (self.fields["max_tokens"], ["length"]), self
