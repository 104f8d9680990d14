"""Terminal output of `segue cache`.

Everything is laid out for 80 columns. Totals give fingerprints and owner ids in full, because other commands take them
as arguments. Chunk hashes are abbreviated, because commands accept any unique prefix of them.

The output says "model" for a variant's fingerprint.
"""

from __future__ import annotations

import textwrap
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import groupby

import typer
from rich.console import Console
from rich.table import Table

from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue.images import IMAGES_PREFIX
from segue_cli.cache.inventory import OwnerSummary, reason_label, stored_bytes
from segue_cli.cache.verify import Fault

_HASH_DIGITS = 16
_SHORT_HASH_DIGITS = 8
_CHUNK_ROW = "{:16}  {:8}  {:20}  {:>10}  {}"  # Hash, model, tokens, size and last use.
_PENDING_REASONS = {
    maintenance_pb2.PENDING_REASON_UNCONFIRMED: "The worker has not confirmed the purge.",
    maintenance_pb2.PENDING_REASON_IN_USE: "Requests or transfers of the tenant are still running.",
    maintenance_pb2.PENDING_REASON_DISK: "The worker is still deleting files, or its disk fails or hangs.",
    maintenance_pb2.PENDING_REASON_WORKER_DOWN: "The worker is down. It will purge the volume before it serves again.",
}


def format_size(size: float) -> str:
    """Format a number of bytes with a binary unit, such as "1.5 KiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def print_summaries(summaries: Sequence[OwnerSummary]) -> None:
    """Print one table per variant with a row per owner. The summaries must be sorted by fingerprint."""
    if not summaries:
        typer.echo("no chunks found; workers store no sequence that they prefill within `min_tail_prefill_ms`")
    for index, (fingerprint, rows) in enumerate(groupby(summaries, key=lambda summary: summary.fingerprint)):
        if index:
            typer.echo()
        typer.echo(f"model {fingerprint}")
        table = _table(["owner"], ["chunks", "size", "last use (UTC)"])
        for row in rows:
            table.add_row(row.owner, str(row.chunks + row.tails), format_size(row.bytes), _format_time(row.used_ms))
        _print(table)


async def print_chunks(chunks: AsyncIterator[chunks_pb2.ListedChunk]) -> None:
    """Print one table per owner with a row per chunk. Fixed column widths let it print each row as it arrives."""
    owner = None
    async for row in chunks:
        chunk = row.chunk
        if chunk.owner != owner:
            owner = chunk.owner
            typer.echo(f"owner {owner}\n{_CHUNK_ROW.format('hash', 'model', 'tokens', 'size', 'last use (UTC)')}")
        size = format_size(stored_bytes(chunk))
        used = _format_time(row.used_ms)
        model = row.fingerprint[:_SHORT_HASH_DIGITS]
        typer.echo(_CHUNK_ROW.format(chunk.hash[:_HASH_DIGITS], model, _token_range(chunk), size, used))
    if owner is None:
        typer.echo("no chunks found")


def print_chunk_details(listed: chunks_pb2.ListedChunk, chain: Sequence[chunks_pb2.Chunk]) -> None:
    """Print one chunk. `chain` holds its ancestors and the chunk itself."""
    chunk = listed.chunk
    table = _table(["field", "value"])
    table.show_header = False
    table.add_row("hash", chunk.hash)
    table.add_row("parent", chunk.parent)
    table.add_row("model", listed.fingerprint)
    table.add_row("owner", chunk.owner)
    table.add_row("tokens", _token_range(chunk))
    table.add_row("size", format_size(stored_bytes(chunk)))
    table.add_row("last use", f"{_format_time(listed.used_ms)} UTC")
    for receipt in chunk.receipts:
        table.add_row("object", f"{receipt.group}, {format_size(receipt.size)}\ns3://{receipt.bucket}/{receipt.key}")
    table.add_row("chain", " → ".join(link.hash[:_SHORT_HASH_DIGITS] for link in chain))
    _print(table)


def print_removals(items: Sequence[maintenance_pb2.Collected], dry_run: bool) -> None:
    """Print the number and size of removed items by kind and reason."""
    if not items:
        typer.echo("nothing to remove")
        return
    counts: Counter[tuple[str, str]] = Counter()
    sizes: Counter[tuple[str, str]] = Counter()
    for item in items:
        row = (_kind(item), reason_label(item).replace("_", " "))
        counts[row] += 1
        sizes[row] += item.bytes
    table = _table(["kind", "reason"], ["would remove" if dry_run else "removed", "size"])
    for row in sorted(counts):
        table.add_row(*row, str(counts[row]), format_size(sizes[row]) if sizes[row] else "-")
    _print(table)


def print_purge(result: maintenance_pb2.PurgeResponse, dry_run: bool) -> None:
    """Print what a purge removed from the bucket, and the workers and volumes that have not finished."""
    # A misspelt tenant gives a valid owner id too. Its purge must not read like the erasure of the intended tenant.
    is_unknown_owner = result.never_purged and not result.collected
    if result.collected:
        print_removals(result.collected, dry_run)
    elif is_unknown_owner:
        typer.echo("found nothing of this owner in the bucket, and it was never purged before")
        typer.echo("if you expected data, check the tenant's spelling and the tenant secret")
    else:
        typer.echo("nothing to remove from the bucket")
    for item in result.pending:
        volume = f", volume {item.volume_id}" if item.volume_id else ""
        print_problem(f"pending: worker {item.worker}{volume}", _PENDING_REASONS[item.reason])
    if result.data_left:  # The tenant kept storing data, or the catalog may not remove unfinished uploads.
        remedy = "Revoke the tenant's API keys, and check that the catalog may list and abort multipart uploads."
        print_problem("pending: the bucket", remedy)
    if result.pending or result.data_left:
        typer.echo("the purge is not complete; repeat it until nothing is pending")
    elif not (dry_run or is_unknown_owner):
        typer.echo("all workers have deleted their copies")


def print_faults(faults: Iterable[Fault]) -> None:
    for fault in faults:
        print_problem(f"{fault.hash[:_HASH_DIGITS]}  {fault.reason}  {fault.group}".rstrip(), fault.detail)


def print_problem(heading: str, detail: str) -> None:
    """Print a heading line and an indented explanation."""
    typer.echo(heading)
    typer.echo(textwrap.fill(detail, Console().width, initial_indent="  ", subsequent_indent="  "))


def _kind(item: maintenance_pb2.Collected) -> str:
    """Return the kind of a removed item. A chunk is a record in the catalog, so only a chunk has no object key."""
    if item.reason == maintenance_pb2.COLLECT_REASON_UNFINISHED_UPLOAD:
        return "upload"
    if item.key.startswith("responses/"):
        return "response"
    if item.key.startswith(IMAGES_PREFIX):
        return "image"
    return "object" if item.key else "chunk"


def _format_time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(unix_ms // 1_000))


def _token_range(chunk: chunks_pb2.Chunk) -> str:
    return f"{chunk.start}-{chunk.end}{' tail' if chunk.tail else ''}"


def _table(text_columns: Sequence[str], number_columns: Sequence[str] = ()) -> Table:
    """Create a table whose cells wrap instead of being cut off."""
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in text_columns:
        table.add_column(name, overflow="fold")
    for name in number_columns:
        table.add_column(name, justify="right", overflow="fold")
    return table


def _print(table: Table) -> None:
    Console(markup=False, emoji=False).print(table)
