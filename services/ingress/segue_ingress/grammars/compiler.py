"""Compile grammars in a child process, so that a hostile schema can neither stall nor crash the ingress or a worker.

`compiler_process` is the code of the child process.

If the output plan is `fully_constrained`, all schemas are enforced, as far as possible even those of tools that are not
`strict`. Otherwise only the strict tools are enforced.
"""

from __future__ import annotations

import asyncio
import pickle
import sys
from dataclasses import dataclass
from io import BytesIO

from blake3 import blake3
from cachetools import LRUCache

from segue_ingress.child_process import ChildProcess
from segue_ingress.conversation.plan import OutputPlan
from segue_ingress.errors import bad_request, overloaded
from segue_ingress.grammars import compiler_process
from segue_ingress.grammars.compiler_process import MAX_CPU_S, MAX_MEMORY_BYTES, OUTPUT_FORMAT
from segue_ingress.sharing import FairSemaphore

_TIMEOUT_S = 30.0
_CACHE_BYTES = 16 << 20
_ENTRY_OVERHEAD_BYTES = 384  # An estimate for the key and the dictionary slots.


@dataclass(frozen=True)
class _Compiled:
    grammar: str


@dataclass(frozen=True)
class _Refused:
    """The plan has no usable grammar. `faulty_part` is like "The schema of the tool 'f'", or empty if it is unknown."""

    reason: str
    faulty_part: str = ""


_TOO_COMPLEX = _Refused(
    f"it nests too deeply, or needs over {MAX_CPU_S:g} s or {MAX_MEMORY_BYTES >> 20} MiB to compile"
)


class GrammarCompiler(ChildProcess):
    """Compiles one grammar at a time. Tenants share its time equally.

    An agent sends the same tools at every step, so recent grammars are cached. Tenants and cache salts share no
    entries, or the time of a request would reveal another client's schemas.
    """

    def __init__(self) -> None:
        super().__init__(compiler_process.__name__)
        self._permit = FairSemaphore()
        self._cache: LRUCache[tuple[str, str, bytes], str] = LRUCache(_CACHE_BYTES, getsizeof=_entry_bytes)

    async def compile(
        self, plan: OutputPlan, tenant_id: str, constraint_param: str = "response_format", cache_salt: str = ""
    ) -> str:
        """Return the plan's serialized grammar, or an empty string if it needs none.

        `constraint_param` is the request field that an error in the plan's constraint is attributed to.

        Raises:
            ApiError: 400 if the grammar is invalid or too complex, 429 if too many others are waiting, and 503 if
                the process cannot start.
        """
        if not plan.needs_grammar:
            return ""
        if not plan.fully_constrained:
            plan = plan.with_only_strict_schemas()

        key = (tenant_id, cache_salt, _digest(plan))
        if key in self._cache:
            return self._cache[key]
        try:
            async with asyncio.timeout(_TIMEOUT_S), self._permit.hold(tenant_id):
                if key not in self._cache:  # A request ahead in the queue may have had the same plan.
                    self._cache[key] = await self._compile_in_child(plan, constraint_param)
                return self._cache[key]
        except TimeoutError:
            message = f"The schema waited {_TIMEOUT_S:g} s to be compiled: retry later."
            raise overloaded(message, retry_after_s=1.0) from None

    async def _compile_in_child(self, plan: OutputPlan, constraint_param: str) -> str:
        result = await self._ask_for_grammar(plan)

        # If no part is to blame, a limit was exceeded. The cause may be a tool that is not strict, whose schema the
        # client never asked to have enforced, so try again without such schemas. The caller still holds the permit, so
        # the retry does not wait behind the tenant's other requests.
        if isinstance(result, _Refused) and not result.faulty_part and not plan.forced:
            lenient = plan.with_only_strict_schemas()
            if lenient != plan:
                result = await self._ask_for_grammar(lenient)

        if isinstance(result, _Compiled):
            return result.grammar
        faulty_part = result.faulty_part or compiler_process.describe_parts(plan)
        raise bad_request(
            f"{faulty_part} cannot be enforced: {result.reason.rstrip('.')}. Correct or simplify it.",
            param=constraint_param if faulty_part.startswith(OUTPUT_FORMAT) else "tools",
            code="invalid_schema",
        )

    async def _ask_for_grammar(self, plan: OutputPlan) -> _Compiled | _Refused:
        """Send a plan to the child, whose reply is "+GRAMMAR", or "-REASON", a tab and the faulty part."""
        reply = await self.ask(plan)
        if not reply:  # A limit has ended the process.
            return _TOO_COMPLEX
        if reply.startswith("+"):
            return _Compiled(reply[1:])
        reason, _, faulty_part = reply[1:].partition("\t")
        return _Refused(reason, faulty_part)


def _digest(plan: OutputPlan) -> bytes:
    """Hash all that the child process receives, including the order of properties, which a grammar enforces."""
    pickled = BytesIO()
    pickler = pickle.Pickler(pickled)
    pickler.fast = True  # Otherwise the bytes would depend on which equal strings happen to be the same object.
    pickler.dump(plan)
    return blake3(pickled.getvalue()).digest()


def _entry_bytes(grammar: str) -> int:
    return sys.getsizeof(grammar) + _ENTRY_OVERHEAD_BYTES
