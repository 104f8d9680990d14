"""Text output of `segue decisions`. Tables fit 80 columns; long names wrap and are never cut."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rich.console import Console
from rich.table import Table

from segue.contracts.v1 import decisions_pb2
from segue.request_ids import answer_id_of
from segue_cli.decisions.records import (
    decline_name,
    failover_pause_ms,
    failover_reason,
    format_duration,
    format_time,
    has_prediction,
    outcome_name,
    request_outcome,
    score_ms,
    task_step_name,
    tier_name,
)
from segue_cli.decisions.requests import summarize_request
from segue_cli.output import tier_label

_MAX_UNWRAPPED_ID_CHARS = 41  # A longer id would squeeze the other columns.


def print_list(records: Iterable[decisions_pb2.DecisionRecord]) -> None:
    """Print a row per decision, with its last attempt and the request's times so far."""
    table = _table(["request\n  decided", "worker\noutcome"], ["tier\ncached/input", "TTFT ms\npredicted"])
    for record in records:
        request = f"{answer_id_of(record.request_id)}\n  {format_time(record.decided_ms)}"
        if record.outcome and not record.shed_reason:
            request += f"\n  {_times(record)}"
        if not record.attempts:
            step = f" ({task_step_name(record)} step)" if record.task_step else ""
            table.add_row(request, f"-\n{request_outcome(record)}{step}", f"-\n-/{record.prompt_tokens}", "-\n-")
            continue
        attempt = record.attempts[-1]
        chosen = record.ranked[attempt.choice]
        lines = [chosen.worker, ", ".join(map(_outcome, record.attempts))]
        lines += [f"after {failover_reason(each)}" for each in record.failovers[-1:] if each.to_worker]
        table.add_row(
            request,
            "\n".join(lines),
            f"{tier_label(tier_name(chosen))}\n{chosen.cached_tokens}/{record.prompt_tokens + record.resumed_at}",
            f"{_measured_ttft(attempt)}\n{attempt.predicted_ttft_ms:.1f}",
        )
    # An id on one line can be copied into `segue decisions show`, unless a client chose a very long one.
    id_column = table.columns[0]
    request_ids = [str(cell).splitlines()[0] for cell in id_column.cells]
    id_column.no_wrap = all(len(request_id) <= _MAX_UNWRAPPED_ID_CHARS for request_id in request_ids)
    _console().print(table)


def _times(record: decisions_pb2.DecisionRecord) -> str:
    if any(failover_pause_ms(failover) is None for failover in record.failovers):
        return f"{format_duration(record.elapsed_ms)} on this router"
    return f"total {format_duration(record.elapsed_ms)}, pause {format_duration(record.longest_pause_ms)}"


def print_request(records: Sequence[decisions_pb2.DecisionRecord]) -> None:
    """Print what became of a request, from all its records."""
    request = summarize_request(records)
    table = _table(text_columns=["", ""], value_columns=[])
    table.show_header = False
    table.add_row("outcome", f"{request.outcome}: {request.error}" if request.error else request.outcome)
    bound = "at least " if request.is_partial else ""
    table.add_row("attempts", f"{bound}{request.attempts}")
    for label, time_ms in (("total time", request.total_ms), ("longest pause", request.longest_pause_ms)):
        if time_ms is not None:
            table.add_row(label, bound + format_duration(time_ms))
    for failover in request.failovers:
        table.add_row("failover", failover.description)
    _console().print(table, "")


def print_decision(record: decisions_pb2.DecisionRecord) -> None:
    """Print one decision: a summary, the measured attempts, and the TTFTs and scores of all ranked candidates.

    "load" is the time to bring the cached prefix into host memory, not a measure of how busy the worker is.
    """
    console = _console()
    console.print(_summary(record))
    if not record.attempts:
        console.print()
        return
    console.print("\nAttempts (measured, ms)", _attempts(record))
    console.print("\nCandidates, best first (predicted, ms; → marks an attempt)", _candidates(record))
    console.print("TTFT = max(queue, load) + restore + prefill + first")
    console.print("\nScores of the same candidates (ms; lower is better)", _scores(record))
    console.print("score = TTFT + decode + interference + copy")
    console.print()


def _summary(record: decisions_pb2.DecisionRecord) -> Table:
    table = _table(text_columns=["", ""], value_columns=[])
    table.show_header = False
    resumed = f", resumed after {record.resumed_at} generated tokens" if record.resumed_at else ""
    table.add_row("request", f"{record.request_id}, plan {record.plan_id}")
    table.add_row("decided", f"{format_time(record.decided_ms)} by router {record.router}")
    table.add_row("model", f"{record.model} ({record.fingerprint[:16]})" if record.fingerprint else record.model)
    table.add_row("prompt", f"{record.prompt_tokens} tokens{resumed}")
    if record.task_step:
        table.add_row("task", f"{task_step_name(record)} step")
    if record.shed_reason:
        table.add_row("shed", record.shed_reason)
        return table
    if not record.attempts:
        table.add_row(request_outcome(record), "while it waited for a worker")
        return table
    table.add_row("catalog", f"revision {record.facts_revision}" if record.facts_revision else "cached entries only")
    if record.avoid:
        table.add_row("avoided", ", ".join(record.avoid))
    if record.pruned:
        table.add_row("pruned", ", ".join(f"{pruned.count} {pruned.reason}" for pruned in record.pruned))
    for attempt in record.attempts:
        detail = f": {attempt.detail}" if attempt.detail else ""
        table.add_row(f"attempt {attempt.attempt}", _outcome(attempt) + detail)
    return table


def _attempts(record: decisions_pb2.DecisionRecord) -> Table:
    table = _table(["#", "worker"], ["cached", "generated", "queue", "restore", "prefill", "first", "TTFT"])
    for attempt in record.attempts:
        timings = attempt.timings
        phases_ms = (timings.queue_ms, timings.restore_ms, timings.prefill_ms, timings.first_token_ms)
        table.add_row(
            str(attempt.attempt),
            record.ranked[attempt.choice].worker,
            str(attempt.usage.cached_tokens),
            str(attempt.usage.generated_tokens),
            *(f"{value:.1f}" for value in phases_ms),
            _measured_ttft(attempt),
        )
    return table


def _candidates(record: decisions_pb2.DecisionRecord) -> Table:
    table = _table(["", "worker"], ["tier", "cached", "queue", "load", "restore", "prefill", "first", "TTFT"])
    markers = {attempt.choice: f"→{attempt.attempt}" for attempt in record.attempts}
    for index, candidate in enumerate(record.ranked):
        prefill_ms = candidate.compute_tokens * candidate.prefill_ms_per_token
        terms_ms = (candidate.queue_ms, candidate.load_ms, candidate.restore_ms, prefill_ms, candidate.first_token_ms)
        table.add_row(
            markers.get(index, ""),
            candidate.worker,
            tier_label(tier_name(candidate)),
            str(candidate.cached_tokens),
            *(f"{value:.1f}" if has_prediction(candidate) else "-" for value in (*terms_ms, candidate.ttft_ms)),
        )
    return table


def _scores(record: decisions_pb2.DecisionRecord) -> Table:
    table = _table(["", "worker"], ["tier", "TTFT", "decode", "interference", "copy", "score"])
    markers = {attempt.choice: f"→{attempt.attempt}" for attempt in record.attempts}
    for index, candidate in enumerate(record.ranked):
        terms_ms = (candidate.ttft_ms, candidate.decode_ms, candidate.interference_ms, candidate.copy_ms)
        table.add_row(
            markers.get(index, ""),
            candidate.worker,
            tier_label(tier_name(candidate)),
            *(f"{value:.1f}" if has_prediction(candidate) else "-" for value in (*terms_ms, score_ms(candidate))),
        )
    return table


def _table(text_columns: Sequence[str], value_columns: Sequence[str]) -> Table:
    """Create a table with these headings. Text columns wrap, and value columns are aligned to the right."""
    table = Table(box=None, header_style="bold", pad_edge=False, collapse_padding=True)
    for heading in text_columns:
        table.add_column(heading, overflow="fold")
    for heading in value_columns:
        table.add_column(heading, justify="right", no_wrap=True)
    return table


def _console() -> Console:
    # Request ids and error details come from outside and must not be read as markup.
    return Console(markup=False, highlight=False)


def _outcome(attempt: decisions_pb2.DecisionAttempt) -> str:
    return f"{outcome_name(attempt)} ({decline_name(attempt)})" if attempt.decline else outcome_name(attempt)


def _measured_ttft(attempt: decisions_pb2.DecisionAttempt) -> str:
    return f"{attempt.measured_ttft_ms:.1f}" if attempt.HasField("measured_ttft_ms") else "-"
