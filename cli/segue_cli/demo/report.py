"""Collect the demo's requests and checks, and present them as a table, a JSON document and a chart.

The scenarios of `segue demo` fill in a `Report` as they run, and `command` prints and saves it at the end.

An `Answer` has a response's text, and the latencies that the client measured. Its `served` is the server's account: the
workers, the token counts, and the tier of the cached prefix, which is `none` after a full prefill.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from segue_cli.demo.api_client import Answer, Served
from segue_cli.output import tier_label

Narrator = Callable[[str], None]
"""Shows the user one line about the current step."""

_EXACT_LABELS = {True: "yes", False: "NO", None: "–"}
_TIER_COLORS = {"none": "#b0413e", "gpu": "#2f6f4f", "ssd": "#3a6ea5", "object": "#7a5ea8"}


@dataclass
class Turn:
    """One request of the demo. Most are turns of a conversation.

    Attributes:
        name: The label of its table row.
        answer: The response and its latencies.
        history_tokens: Length of the prompt prefix that earlier turns have already processed.
        exact: Whether the output has the expected tokens, or None if that was not checked.
        note: Further results, which are printed below the table. Only the last row has any.
    """

    name: str
    answer: Answer
    history_tokens: int
    exact: bool | None = None
    note: str = ""

    @property
    def served(self) -> Served:
        return self.answer.served

    @property
    def tiers(self) -> list[str]:
        """The tiers that supplied the cached prefix, under their API names. A restore can draw on several."""
        return list(self.served.restored_by_tier) or [self.served.tier]

    def to_json(self) -> dict[str, object]:
        return {
            "name": self.name,
            "history_tokens": self.history_tokens,
            "generated_tokens": len(self.served.token_ids),
            "ttft_ms": round(self.answer.ttft_ms, 1),
            "max_gap_ms": round(self.answer.max_gap_ms, 1),
            "tokens_per_s": round(self.answer.tokens_per_s, 1),
            "exact": self.exact,
            "note": self.note,
            **self.served.model_dump(exclude={"prompt_token_ids", "token_ids"}),
        }


@dataclass(frozen=True)
class Check:
    """An expectation of the demo, whether it held, and the value that decided it."""

    expectation: str
    passed: bool
    observed: object


@dataclass
class Report:
    """The results of one run of the demo, on workers whose KV cache pages hold `page_size` tokens."""

    page_size: int
    turns: list[Turn] = field(default_factory=list)
    checks: list[Check] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return bool(self.checks) and all(check.passed for check in self.checks)

    def add_turn(self, name: str, answer: Answer, previous: Turn | None = None) -> Turn:
        """Record a request. `previous` is the turn that it continues."""
        history_tokens = len(previous.answer.processed) if previous else 0
        turn = Turn(name, answer, history_tokens)
        self.turns.append(turn)
        return turn

    def check(self, expectation: str, passed: bool, observed: object) -> None:
        """Record a check. A failure does not stop the demo."""
        self.checks.append(Check(expectation, passed, observed))

    def check_reuse(self, turn: Turn, *tiers: str) -> None:
        """Check that a turn took its history only from these tiers, and recomputed at most one page of it."""
        new_tokens = turn.served.prompt_tokens - turn.history_tokens
        limit = new_tokens + self.page_size  # Only full pages are cached.
        computed = turn.served.computed_tokens
        self.check(f"{turn.name}: computes at most {limit} prompt tokens", computed <= limit, computed)

        sources = " or ".join(map(tier_label, tiers))
        self.check(f"{turn.name}: takes its KV cache from {sources}", set(turn.tiers) <= set(tiers), turn.tiers)

    def to_json(self) -> dict[str, object]:
        return {
            "ok": self.ok,
            "page_size": self.page_size,
            "turns": [turn.to_json() for turn in self.turns],
            "checks": [asdict(check) for check in self.checks],
        }

    def print(self, console: Console) -> None:
        """Print a table of the turns that fits 80 columns, followed by any failed checks."""
        table = Table(box=SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
        for heading in ("request", "worker", "KV cache\nfrom"):
            table.add_column(heading)
        for heading in ("prompt\ntokens", "computed\ntokens", "TTFT\nms", "exact"):
            table.add_column(heading, justify="right", no_wrap=True)
        for turn in self.turns:
            table.add_row(
                turn.name,
                " → ".join(worker.removeprefix("worker-") for worker in turn.served.workers),
                "+".join(map(tier_label, turn.tiers)),
                str(turn.served.prompt_tokens),
                str(turn.served.computed_tokens),
                f"{turn.answer.ttft_ms:.0f}",
                _EXACT_LABELS[turn.exact],
            )
        console.print("", table)

        for turn in self.turns:
            if turn.note:
                console.print(f"  {turn.note}", markup=False, highlight=False)
        console.print()
        for check in self.checks:
            if not check.passed:
                console.print(f"FAILED {check.expectation} (observed: {check.observed})", style="red", markup=False)

    def plot(self, path: Path) -> None:
        """Save a bar chart of each turn's time to first token."""
        from matplotlib.figure import Figure  # The import is slow, and is not needed if the demo fails early.

        ttfts_ms = [turn.answer.ttft_ms for turn in self.turns]
        colors = [_TIER_COLORS.get(turn.served.tier, "#777777") for turn in self.turns]
        figure = Figure(figsize=(9, 0.5 * len(self.turns) + 1.4), layout="constrained")
        axes = figure.add_subplot()
        bars = axes.barh([turn.name for turn in self.turns], ttfts_ms, color=colors)
        axes.bar_label(bars, fmt="%.0f ms", padding=4)
        axes.set_xlim(right=max(ttfts_ms) * 1.15)
        axes.invert_yaxis()
        axes.set_xlabel("time to first token (ms)")
        axes.set_title("red: full prefill · green: device memory · blue: SSD · violet: object store")
        figure.savefig(path, dpi=120)
