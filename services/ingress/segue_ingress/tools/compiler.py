"""Compile grammars in a child process, so that a hostile schema can neither stall nor crash the ingress or a worker.

A thread would not do: it cannot be interrupted or limited in memory, and its stack overflow ends the whole process.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress

from segue_ingress.errors import bad_request, overloaded, unavailable
from segue_ingress.sharing import FairSemaphore
from segue_ingress.tools import compiler_process
from segue_ingress.tools.compiler_process import MAX_CPU_S, MAX_GRAMMAR_BYTES, MAX_MEMORY_BYTES, OUTPUT_FORMAT
from segue_ingress.tools.plan import OutputPlan

_TIMEOUT_S = 30.0
_TOO_COMPLEX = f"-it nests too deeply, or needs over {MAX_CPU_S:g} s or {MAX_MEMORY_BYTES >> 20} MiB to compile"


class GrammarCompiler:
    """Owns the child process, which starts on first use and again after it has died."""

    def __init__(self) -> None:
        self._process: Process | None = None
        self._turns = FairSemaphore()

    async def compile(self, plan: OutputPlan, tenant_id: str, constraint_param: str = "response_format") -> str:
        """Return the plan's serialized grammar, or an empty string if it needs none.

        `constraint_param` is the request field that an error in the plan's constraint is attributed to.

        Raises:
            ApiError: 400 if the grammar is invalid or too complex, 429 if too many others are waiting, and 503 if
                the process cannot start.
        """
        if not plan.needs_grammar:
            return ""
        lenient = plan.with_only_strict_schemas()
        plan = plan if plan.fully_constrained else lenient
        try:
            async with asyncio.timeout(_TIMEOUT_S), self._turns.turn(tenant_id):
                reply, _, subject = (await self._ask(plan)).partition("\t")
                if not (reply.startswith("+") or subject or plan.forced) and lenient != plan:
                    # A limit was exceeded, perhaps by a schema that the client never asked to have enforced.
                    reply, _, subject = (await self._ask(lenient)).partition("\t")
        except TimeoutError:
            raise overloaded(f"The schema waited {_TIMEOUT_S:g} s to be compiled: retry later.", 1.0) from None
        if reply.startswith("+"):
            return reply[1:]
        subject = subject or compiler_process.subject(plan)
        raise bad_request(
            f"{subject} cannot be enforced: {reply[1:].rstrip('.')}. Correct or simplify it.",
            constraint_param if subject.startswith(OUTPUT_FORMAT) else "tools",
            "invalid_schema",
        )

    async def aclose(self) -> None:
        """Stop the child process."""
        process, self._process = self._process, None
        if process is not None:
            assert process.stdout is not None
            if not process.stdout.at_eof():  # Killing a dead process would reap it behind asyncio's back.
                with suppress(ProcessLookupError):
                    process.kill()
            await process.communicate()

    async def _ask(self, plan: OutputPlan) -> str:
        request, line = pickle.dumps(plan), b""
        try:
            process = await self._running_process()
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(request)
            line = await process.stdout.readline()
        finally:
            # After a cancellation, the next request would otherwise receive this one's reply.
            if not line.endswith(b"\n"):
                await self.aclose()
        return line[:-1].decode() if line.endswith(b"\n") else _TOO_COMPLEX

    async def _running_process(self) -> Process:
        if self._process is None or self._process.returncode is not None:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", compiler_process.__name__),
                stdin=PIPE,
                stdout=PIPE,
                stderr=DEVNULL,
                env=os.environ | {"RUST_BACKTRACE": "0"},
                limit=2 * MAX_GRAMMAR_BYTES,
                start_new_session=True,  # Ctrl-C must not end it while the ingress drains.
            )
            assert self._process.stdout is not None
            if not await self._process.stdout.readline():
                raise unavailable(f"The grammar compiler did not start: try `python -m {compiler_process.__name__}`.")
        return self._process
