"""The `segue cache` commands. docs/cache.md is their user guide."""

from __future__ import annotations

import os
import re
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from segue.continuation import tenancy
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_cli.cache import tables
from segue_cli.cache.client import find_chunk, find_chunk_ids, follow_job, iter_chunks, read_chain, remote_model_names
from segue_cli.cache.inventory import OwnerSummary, chunk_to_json, fields_to_json, pending_to_json, removals_to_json
from segue_cli.connection import Json, connect, console, fail, local_cluster, run
from segue_cli.embedded.state import load_tenant_secret
from segue_cli.output import bar, print_json

app = typer.Typer(
    no_args_is_help=True, pretty_exceptions_enable=False, help="Inspect and maintain the stored KV cache."
)
app.callback()(connect)

_EXIT_PENDING = 3
_SECRET_VARIABLE = "SEGUE_TENANT_SECRET"  # noqa: S105 - the name of a variable

Fingerprint = Annotated[str, typer.Option(metavar="HEX", help="Select the model with this fingerprint.")]
Owner = Annotated[str, typer.Option(metavar="HEX", help="Select the tenant with this owner id.")]
HashPrefix = Annotated[str, typer.Option("--hash", metavar="HEX", help="Select chunks whose hash has this prefix.")]
Hashes = Annotated[list[str], typer.Argument(metavar="HASH...", help="Chunk hashes, or unique prefixes of them.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Report what would be done, and change nothing.")]


@app.command("ls")
def list_cache(
    context: typer.Context,
    fingerprint: Fingerprint = "",
    owner: Owner = "",
    hash_prefix: HashPrefix = "",
    per_chunk: Annotated[bool, typer.Option("--chunks", help="List each chunk instead of totals.")] = False,
    as_json: Json = False,
) -> None:
    """List the stored KV cache by model and owner."""
    chunks: list[chunks_pb2.ListedChunk] = []
    by_owner: dict[tuple[str, str], OwnerSummary] = {}

    async def command(stub: Any) -> None:
        with bar(as_json) as progress:
            task = progress.add_task("chunks", total=None, note="")
            async for listed in iter_chunks(stub, fingerprint=fingerprint, owner=owner, hash_prefix=hash_prefix):
                progress.advance(task)
                key = (listed.fingerprint, listed.chunk.owner)
                by_owner.setdefault(key, OwnerSummary(*key)).add(listed)
                if per_chunk:
                    chunks.append(listed)

    run(context.obj, command)
    summaries = [by_owner[key] for key in sorted(by_owner)]
    if as_json and per_chunk:
        print_json([chunk_to_json(listed) for listed in chunks])
    elif as_json:
        print_json([summary.to_json() for summary in summaries])
    elif not summaries:
        typer.echo("no chunks found")
    elif per_chunk:
        tables.print_chunks(chunks)
    else:
        tables.print_summaries(summaries)


@app.command()
def show(
    context: typer.Context,
    hash_prefix: Annotated[str, typer.Argument(metavar="HASH", help="A chunk hash, or a unique prefix of it.")],
    fingerprint: Fingerprint = "",
    as_json: Json = False,
) -> None:
    """Show one chunk with its ancestors, objects, pin and usage."""

    async def command(stub: Any) -> tuple[chunks_pb2.ListedChunk, list[chunks_pb2.Chunk]]:
        listed = await find_chunk(stub, hash_prefix, fingerprint)
        return listed, await read_chain(stub, listed)

    listed, chain = run(context.obj, command)
    if as_json:
        print_json(chunk_to_json(listed) | {"chain": [chunk.hash for chunk in chain]})
    else:
        tables.print_chunk_details(listed, chain)


@app.command()
def verify(
    context: typer.Context,
    fingerprint: Fingerprint = "",
    owner: Owner = "",
    hash_prefix: HashPrefix = "",
    facts_only: Annotated[
        bool, typer.Option("--facts-only", help="Check the catalog's records without downloading objects.")
    ] = False,
    config: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Read the S3 settings from the catalog's config file.")
    ] = None,
    s3_endpoint: Annotated[str, typer.Option(metavar="URL", help="Override the catalog's s3_endpoint.")] = "",
    repair: Annotated[
        bool, typer.Option("--repair", help="Remove chunks with missing or corrupt objects, and their descendants.")
    ] = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Check every chunk and object. Exit with code 1 if faults remain.

    A local cluster's bucket is found automatically. With --catalog, set the
    SEGUE_CATALOG_S3_* variables as for the catalog, or pass --config.
    """
    # Importing numpy and the S3 client at the top would slow down every other command.
    from segue_cli.cache.verify import has_remaining_faults, load_s3_config, verify_chunks

    if repair and hash_prefix:
        raise typer.BadParameter("--repair cannot be combined with --hash: use --fingerprint or --owner")
    if dry_run and not repair:
        raise typer.BadParameter("--dry-run requires --repair")
    bucket = None if facts_only else load_s3_config(context.obj, config, s3_endpoint)
    result = run(
        context.obj,
        lambda stub: verify_chunks(
            stub, bucket, fingerprint=fingerprint, owner=owner, hash_prefix=hash_prefix, silent=as_json
        ),
    )
    document = asdict(result)
    repaired = None
    if repair:
        request = maintenance_pb2.RepairRequest(
            fingerprint=fingerprint, owner=owner, dry_run=dry_run, corrupt_keys=result.corrupt_keys()
        )
        repaired = run(
            context.obj, lambda stub: follow_job(stub.Repair(request), maintenance_pb2.RepairResponse(), as_json)
        )
        missing = [fields_to_json(item) for item in repaired.missing]
        document["repair"] = removals_to_json(repaired, dry_run) | {"pinned": repaired.pinned, "missing": missing}

    if as_json:
        print_json(document)
    else:
        tables.print_faults(result.faults)
        typer.echo(f"{result.chunks} chunks, {tables.format_size(result.bytes)} read, {len(result.faults)} faults")
        if repaired is not None:
            tables.print_removals(repaired.collected, dry_run)
            typer.echo(f"{len(repaired.missing)} objects are lost, affecting {repaired.pinned} pinned chunks")
    if has_remaining_faults(result, repaired, dry_run):
        raise typer.Exit(1)


@app.command()
def gc(context: typer.Context, dry_run: DryRun = False, as_json: Json = False) -> None:
    """Remove expired chunks and unreferenced objects now."""
    request = maintenance_pb2.CollectGarbageRequest(dry_run=dry_run)
    result = run(
        context.obj,
        lambda stub: follow_job(stub.CollectGarbage(request), maintenance_pb2.CollectGarbageResponse(), as_json),
    )
    if result.bucket_owner_mismatch:
        console.print(
            "Orphaned objects were kept because the bucket's ownership marker does not match etcd. "
            "If no other cluster uses the bucket, run `segue cache rebuild` to adopt it."
        )
    if as_json:
        print_json(removals_to_json(result, dry_run))
        return
    tables.print_removals(result.collected, dry_run)
    console.print(f"examined {result.totals.chunks_examined} chunks and {result.totals.objects_examined} objects")
    if result.totals.objects_waiting:
        console.print(f"{result.totals.objects_waiting} objects will be deleted after their grace period")


@app.command()
def pin(
    context: typer.Context,
    hashes: Hashes,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="The reason for keeping the chunks.")] = "",
    pinned_by: Annotated[str, typer.Option("--by", metavar="NAME", envvar="USER", help="Your name.")] = "",
    fingerprint: Fingerprint = "",
    as_json: Json = False,
) -> None:
    """Protect chunks and their ancestors from garbage collection."""

    async def command(stub: Any) -> list[chunks_pb2.ChunkId]:
        chunks = await find_chunk_ids(stub, hashes, fingerprint)
        response = await stub.Pin(chunks_pb2.PinRequest(chunks=chunks, pinned_by=pinned_by, reason=reason))
        if response.unknown:
            fail(f"pinned all chunks except these, which were just removed: {', '.join(response.unknown)}")
        return chunks

    _print_hashes("pinned", run(context.obj, command), as_json)


@app.command()
def unpin(context: typer.Context, hashes: Hashes, fingerprint: Fingerprint = "", as_json: Json = False) -> None:
    """Remove the pins of chunks."""

    async def command(stub: Any) -> list[chunks_pb2.ChunkId]:
        chunks = await find_chunk_ids(stub, hashes, fingerprint)
        await stub.Unpin(chunks_pb2.UnpinRequest(chunks=chunks))
        return chunks

    _print_hashes("unpinned", run(context.obj, command), as_json)


@app.command("owner")
def show_owner(
    context: typer.Context,
    tenant: Annotated[str, typer.Argument(metavar="TENANT", help="The tenant's name, as in the API keys file.")],
    as_json: Json = False,
) -> None:
    """Print a tenant's owner id, whether or not it has stored anything.

    The id depends on the cluster's secret. Set SEGUE_TENANT_SECRET as for the
    ingress, unless the cluster is local.
    """
    secret = os.environ.get(_SECRET_VARIABLE, "").strip()
    if not secret and context.obj.address is None:
        secret = load_tenant_secret(local_cluster(f"the variable {_SECRET_VARIABLE}").state)
    if not re.fullmatch(r"[0-9a-fA-F]{64}", secret):
        fail(f"set {_SECRET_VARIABLE} to the 64 hex digits that the ingress uses")
    if not tenant:
        raise typer.BadParameter("TENANT is empty: without API keys, the only tenant is `default`")
    owner = tenancy.owner(tenancy.salt(tenant, bytes.fromhex(secret)))
    if as_json:
        print_json({"owner": owner})
    else:
        typer.echo(owner)


@app.command()
def purge(
    context: typer.Context,
    owner: Annotated[str, typer.Argument(metavar="OWNER", help="The id from `segue cache owner` or `ls`.")],
    dry_run: DryRun = False,
    include_pinned: Annotated[bool, typer.Option("--include-pinned", help="Also delete pinned chunks.")] = False,
    wait_s: Annotated[
        int, typer.Option("--wait", metavar="SECONDS", min=0, max=600, help="How long to wait for running workers.")
    ] = 30,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Delete one tenant's chunks and stored responses from all tiers, immediately.

    Exit with code 3 if a worker or volume has not finished. --dry-run also shows
    the progress of the tenant's latest purge.
    """
    if not (dry_run or yes):
        typer.confirm(f"Permanently delete all chunks and responses of owner {owner}?", abort=True, err=True)
    request = maintenance_pb2.PurgeRequest(
        owner=owner, dry_run=dry_run, include_pinned=include_pinned, wait_ms=wait_s * 1_000
    )
    unreachable = run(context.obj, remote_model_names)
    result = run(context.obj, lambda stub: follow_job(stub.Purge(request), maintenance_pb2.PurgeResponse(), as_json))
    if as_json:
        pending = [pending_to_json(item) for item in result.pending]
        kept = {"pinned": result.pinned, "pending": pending, "unreachable_models": unreachable}
        print_json(removals_to_json(result, dry_run) | kept)
    else:
        tables.print_purge(result, dry_run)
        if result.pinned:
            console.print(f"{result.pinned} chunks are kept because of pins; use --include-pinned to delete them")
        if unreachable:
            console.print(
                f"purge cannot reach vLLM's own cache in the remote servers of {', '.join(unreachable)}; "
                "restart those servers to clear it",
                markup=False,
            )
    if result.pending:
        raise typer.Exit(_EXIT_PENDING)


@app.command()
def rebuild(
    context: typer.Context, fingerprint: Fingerprint = "", dry_run: DryRun = False, as_json: Json = False
) -> None:
    """Recreate chunk records from the bucket after etcd has lost its data."""
    request = maintenance_pb2.RebuildRequest(fingerprint=fingerprint, dry_run=dry_run)
    result = run(
        context.obj, lambda stub: follow_job(stub.Rebuild(request), maintenance_pb2.RebuildResponse(), as_json)
    )
    if as_json:
        print_json(
            {
                "dry_run": dry_run,
                "objects": result.objects,
                "read": result.read,
                "published": result.published,
                "already_present": result.already_present,
                "unusable": [fields_to_json(item) for item in result.unusable],
            }
        )
        return
    for item in result.unusable:
        tables.print_problem(f"{item.reason}  {item.key}", item.detail)
    verb = "would be published" if dry_run else "published"
    typer.echo(f"{result.objects} objects, {result.published} chunks {verb}, {result.already_present} already present")


def _print_hashes(action: str, chunks: list[chunks_pb2.ChunkId], as_json: bool) -> None:
    if as_json:
        print_json({action: [chunk.hash for chunk in chunks]})
    else:
        for chunk in chunks:
            typer.echo(f"{action} {chunk.hash}")
