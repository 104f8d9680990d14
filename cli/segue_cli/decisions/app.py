"""The commands `segue decisions list` and `show`, which read decision records from the catalog.

A router writes one record for each plan, so a request that was resumed or planned again has several records.
A request that was shed, or has ended while it waited, has one more without attempts, which says why.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from typing import Annotated, Any

import typer

from segue.contracts.v1 import decisions_pb2
from segue.request_ids import to_request_id
from segue_cli.connection import Connection, Target, fail, run
from segue_cli.decisions import tables
from segue_cli.decisions.records import parse_reason, parse_time, to_json
from segue_cli.decisions.requests import group_by_answer
from segue_cli.options import CATALOG, Json, connected
from segue_cli.output import bar, print_json

app = typer.Typer(
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Inspect recorded routing decisions.",
)

_PAGE_SIZE = 200

Since = Annotated[str, typer.Option(metavar="TIME", help="Start time: an age (90s, 15m, 2h, 3d) or ISO 8601.")]
Until = Annotated[str, typer.Option(metavar="TIME", help="End time, in the same forms as --since.")]
Worker = Annotated[str, typer.Option(metavar="NAME", help="Only decisions with an attempt on this worker.")]
Reason = Annotated[
    str,
    typer.Option(metavar="WORD", help="Only failover, shed, or an outcome such as worker-lost or queue-full."),
]
Model = Annotated[str, typer.Option(metavar="NAME", help="Only this served model name.")]
Plan = Annotated[int, typer.Option(min=0, metavar="N", help="Only this plan of the request.", show_default="all")]


async def _list_records(
    stub: Any, query: decisions_pb2.ListDecisionsRequest
) -> AsyncIterator[decisions_pb2.DecisionRecord]:
    """Yield all matching records. They are stored in batches and come newest batch first, so only roughly in order."""
    while True:
        page = await stub.ListDecisions(query)
        for record in page.records:
            yield record
        if not page.next_page_token:
            return
        query.page_token = page.next_page_token


@app.command("list")
@connected(*CATALOG)
def list_decisions(
    cluster: Connection,
    request: Annotated[str, typer.Option(metavar="ID", help="Only this request.")] = "",
    since: Since = "",
    until: Until = "",
    worker: Worker = "",
    reason: Reason = "",
    model: Model = "",
    limit: Annotated[int, typer.Option(min=1, metavar="N", help="Maximum number of decisions.")] = 50,
    as_json: Json = False,
) -> None:
    """List routing decisions, newest first."""
    now_ms = round(time.time() * 1_000)
    try:
        reason_filter = parse_reason(reason)
        query = decisions_pb2.ListDecisionsRequest(
            request_id=to_request_id(request),
            from_ms=parse_time(since, now_ms),
            until_ms=parse_time(until, now_ms),
            worker=worker,
            outcome=reason_filter.outcome,  # type: ignore[arg-type]
            decline=reason_filter.decline,  # type: ignore[arg-type]
            shed=reason_filter.shed,
            failover=reason_filter.failover,
            model=model,
            page_size=min(limit, _PAGE_SIZE),
        )
    except ValueError as error:
        fail(str(error))

    async def command(stub: Any) -> list[decisions_pb2.DecisionRecord]:
        records: list[decisions_pb2.DecisionRecord] = []
        with bar(as_json) as progress:
            task = progress.add_task("decisions", total=limit, note="")
            async for record in _list_records(stub, query):
                records.append(record)
                progress.advance(task)
                if len(records) == limit:
                    break
        return sorted(records, key=lambda record: (record.decided_ms, record.request_id, record.plan_id), reverse=True)

    records = run(cluster.catalog(), command)
    if as_json:
        print_json([to_json(record) for record in records])
    else:
        tables.print_list(records)


@app.command()
@connected(*CATALOG)
def show(
    cluster: Connection,
    request: Annotated[str, typer.Argument(metavar="REQUEST", help="The request's id, or its response's.")],
    plan: Plan = 0,
    as_json: Json = False,
) -> None:
    """Show a request's outcome, failovers and attempts, and the predicted TTFT and score of every candidate."""
    records = _request_records(cluster.catalog(), request, plan)
    if as_json:
        print_json([to_json(record) for record in records])
        return
    for answer in group_by_answer(records):
        if not plan:
            tables.print_request(answer)
        for record in answer:
            tables.print_decision(record)


def _request_records(target: Target, request: str, plan: int) -> list[decisions_pb2.DecisionRecord]:
    """Fetch the record of one plan, or all records if `plan` is 0. Exit with an error if there are none."""

    async def command(stub: Any) -> list[decisions_pb2.DecisionRecord]:
        response = await stub.GetDecision(decisions_pb2.GetDecisionRequest(request_id=to_request_id(request)))
        return list(response.records)

    records = run(target, command)
    if plan:
        records = [record for record in records if record.plan_id == plan]
    if not records:
        fail(f"request {request} has no plan {plan}: `segue decisions show {request}` lists them all")
    return records
