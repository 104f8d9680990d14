"""A stand-in for an SGLang server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tests.services.worker.engines.remote.scripted_server import Call, ScriptedServer

NOT_READY = (503, "")


def refuse(call: Call, message: str) -> None:
    call.respond(400, {"object": "error", "message": message, "code": 400})


@dataclass
class ScriptedSglang(ScriptedServer):
    """Its `health` is the answer to `/ready`. `info` overrides fields of `/server_info`."""

    info: dict[str, object] = field(default_factory=dict)
    readiness_checks: int = 0
    readiness_failures: int = 0
    failed_health_check: bool = False

    def _route(self, path: str, headers: dict[str, str], call: Call) -> None:
        if path == "/v1/models":
            base = {"id": "served", "owned_by": "sglang", "root": "served", "max_model_len": 4_096}
            call.respond(200, {"data": [base, {"id": "sql", "root": "/sql", "parent": "served"}]})
        elif path == "/server_info":
            info = {"version": "1.0.1", "frontend": "python", "model_path": self.root, "served_model_name": "served"}
            info |= {"max_req_input_len": 4_090, "max_total_num_tokens": 8_192, "enable_cache_report": True}
            call.respond(200, info | self.info)
        elif path == "/ready":
            self.readiness_checks += 1
            if self.health[0] != 200:
                self.readiness_failures += 1
            call.respond(*(NOT_READY if self.failed_health_check else self.health))
        elif path == "/health":
            self.failed_health_check = False
            call.respond(200, "")
        elif path != "/v1/completions":
            call.respond(404, "")
        elif call.body.get("top_k") == 0:
            refuse(call, "top_k must be -1 (disable) or at least 1, got 0.")
        else:
            super()._route(path, headers, call)

    def refuse_rank(self, call: Call) -> None:
        refuse(call, f"routed_dp_rank={call.rank} out of range [0, {self.ranks})")

    def _answer(self, body: dict[str, Any], position: int) -> Any:
        grammar = {"structured_outputs": {"grammar": body["ebnf"]}} if "ebnf" in body else {}
        return super()._answer({"max_tokens": body["max_tokens"], **grammar}, position)
