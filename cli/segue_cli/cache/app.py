"""The `segue cache` commands, which inspect and maintain the KV cache in the bucket. docs/cache.md is their user guide.

The catalog does nearly all the work. `gc`, `purge`, `rebuild` and `verify --repair` each start a maintenance job there,
which streams its progress.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from segue.continuation import tenancy
from segue.contracts.v1 import chunks_pb2, maintenance_pb2
from segue_cli.cache import tables
from segue_cli.cache.client import find_chunk, follow_job, iter_chunks, read_chain, remote_model_names
from segue_cli.cache.inventory import OwnerSummary, chunk_to_json, fields_to_json, pending_to_json, removals_to_json
from segue_cli.cache.verify import has_remaining_faults, load_s3_config, verify_chunks
from segue_cli.connection import Connection, console, fail, run
from segue_cli.extras import require_extra
from segue_cli.options import CATALOG, Json, connected
from segue_cli.output import bar, print_json

app = typer.Typer(
    no_args_is_help=True, pretty_exceptions_enable=False, help="Inspect and maintain the stored KV cache."
)

_EXIT_PENDING = 3  # The exit code of a purge that has not finished everywhere.

Fingerprint = Annotated[str, typer.Option(metavar="HEX", help="Select the model with this fingerprint.")]
Owner = Annotated[str, typer.Option(metavar="HEX", help="Select the tenant with this owner id.")]
HashPrefix = Annotated[str, typer.Option("--hash", metavar="HEX", help="Select chunks whose hash has this prefix.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Report what would be done, and change nothing.")]


@app.command("ls")
@connected(*CATALOG)
def list_cache(
    cluster: Connection,
    fingerprint: Fingerprint = "",
    owner: Owner = "",
    hash_prefix: HashPrefix = "",
    per_chunk: Annotated[bool, typer.Option("--chunks", help="List each chunk instead of totals.")] = False,
    as_json: Json = False,
) -> None:
    """List the stored KV cache by model and owner."""
    filters = {"fingerprint": fingerprint, "owner": owner, "hash_prefix": hash_prefix}
    if per_chunk:
        print_chunks = _print_chunks_as_json if as_json else tables.print_chunks
        run(cluster.catalog(), lambda stub: print_chunks(iter_chunks(stub, **filters)))
        return

    by_owner: dict[tuple[str, str], OwnerSummary] = {}  # By fingerprint and owner id.

    async def summarize(stub: Any) -> None:
        with bar(silent=as_json) as progress:
            task = progress.add_task("chunks", total=None, note="")
            async for listed in iter_chunks(stub, **filters):
                progress.advance(task)
                key = (listed.fingerprint, listed.chunk.owner)
                by_owner.setdefault(key, OwnerSummary(*key)).add(listed)

    run(cluster.catalog(), summarize)
    summaries = [by_owner[key] for key in sorted(by_owner)]
    if as_json:
        print_json([asdict(summary) for summary in summaries])
    else:
        tables.print_summaries(summaries)


@app.command()
@connected(*CATALOG)
def show(
    cluster: Connection,
    hash_prefix: Annotated[str, typer.Argument(metavar="HASH", help="A chunk hash, or a unique prefix of it.")],
    fingerprint: Fingerprint = "",
    as_json: Json = False,
) -> None:
    """Show one chunk with its ancestors, objects and last use."""

    async def read_with_chain(stub: Any) -> tuple[chunks_pb2.ListedChunk, list[chunks_pb2.Chunk]]:
        listed = await find_chunk(stub, hash_prefix, fingerprint)
        return listed, await read_chain(stub, listed)

    listed, chain = run(cluster.catalog(), read_with_chain)
    if as_json:
        print_json(chunk_to_json(listed) | {"chain": [chunk.hash for chunk in chain]})
    else:
        tables.print_chunk_details(listed, chain)


@app.command()
@connected(*CATALOG)
def verify(
    cluster: Connection,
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
        bool, typer.Option("--repair", help="Remove chunks with a lost parent or object, and their descendants.")
    ] = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Check every chunk and object. Exit with code 1 if faults remain.

    With --catalog, set the SEGUE_CATALOG_S3_* variables as for the catalog, or
    pass --config. Otherwise the bucket is found automatically.
    """
    if repair and hash_prefix:
        raise typer.BadParameter("--repair cannot be combined with --hash: use --fingerprint or --owner")
    if dry_run and not repair:
        raise typer.BadParameter("--dry-run requires --repair")
    if not facts_only:
        # The error message continues with "needs packages that are not installed".
        require_extra("catalog", needed_by="reading the bucket, which --facts-only avoids,")

    s3_config = None if facts_only else load_s3_config(cluster, config, s3_endpoint)
    verification = run(
        cluster.catalog(),
        lambda stub: verify_chunks(
            stub, s3_config, fingerprint=fingerprint, owner=owner, hash_prefix=hash_prefix, silent=as_json
        ),
    )
    document = asdict(verification)

    repair_result = None
    if repair:
        request = maintenance_pb2.RepairRequest(
            fingerprint=fingerprint, owner=owner, dry_run=dry_run, corrupt_keys=verification.corrupt_keys()
        )
        repair_result = run(
            cluster.catalog(),
            lambda stub: follow_job(stub.Repair(request), maintenance_pb2.RepairResponse(), silent=as_json),
        )
        lost_objects = [fields_to_json(item) for item in repair_result.missing]
        document["repair"] = removals_to_json(repair_result, dry_run) | {"missing": lost_objects}

    if as_json:
        print_json(document)
    else:
        tables.print_faults(verification.faults)
        size = tables.format_size(verification.bytes)
        typer.echo(f"chunks checked: {verification.chunks}, read: {size}, faults: {len(verification.faults)}")
        if repair_result is not None:
            tables.print_removals(repair_result.collected, dry_run)
            typer.echo(f"lost objects: {len(repair_result.missing)}")
    if has_remaining_faults(verification, repair_result, dry_run):
        raise typer.Exit(1)


@app.command()
@connected(*CATALOG)
def gc(cluster: Connection, dry_run: DryRun = False, as_json: Json = False) -> None:
    """Remove expired chunks, chunks beyond the budget and orphaned objects now."""
    request = maintenance_pb2.CollectGarbageRequest(dry_run=dry_run)
    result = run(
        cluster.catalog(),
        lambda stub: follow_job(stub.CollectGarbage(request), maintenance_pb2.CollectGarbageResponse(), silent=as_json),
    )
    if as_json:
        print_json(removals_to_json(result, dry_run))
        return
    tables.print_removals(result.collected, dry_run)
    console.print(f"examined {result.totals.chunks_examined} chunks and {result.totals.objects_examined} objects")


@app.command("owner")
@connected(*CATALOG)
def show_owner(
    cluster: Connection,
    tenant: Annotated[str, typer.Argument(metavar="TENANT", help="The tenant's name, as in the API keys file.")],
    as_json: Json = False,
) -> None:
    """Print a tenant's owner id, whether or not it has stored anything.

    The id depends on the cluster's secret. With --catalog, set
    SEGUE_TENANT_SECRET as for the ingress.
    """
    secret = cluster.tenant_secret()
    if not tenant:
        raise typer.BadParameter("TENANT is empty: without API keys, the only tenant is `default`")
    salt = tenancy.salt(tenant, secret)
    owner = tenancy.owner(salt)
    if as_json:
        print_json({"owner": owner})
    else:
        typer.echo(owner)


@app.command()
@connected(*CATALOG)
def purge(
    cluster: Connection,
    owner: Annotated[str, typer.Argument(metavar="OWNER", help="The id from `segue cache owner` or `ls`.")],
    dry_run: DryRun = False,
    wait_s: Annotated[
        int, typer.Option("--wait", metavar="SECONDS", min=0, max=600, help="How long to wait for running workers.")
    ] = 30,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    as_json: Json = False,
) -> None:
    """Delete one tenant's chunks, stored responses and images from all tiers, immediately.

    Exit with code 3 if a worker or volume has not finished, or if the tenant kept
    storing data. --dry-run also shows the progress of the tenant's latest purge.
    """
    if not (dry_run or yes):
        typer.confirm(f"Permanently delete all chunks, responses and images of owner {owner}?", abort=True, err=True)

    request = maintenance_pb2.PurgeRequest(owner=owner, dry_run=dry_run, wait_ms=wait_s * 1_000)
    # The servers behind the remote engine have their own prefix caches, which Segue cannot clear.
    remote_models = run(cluster.catalog(), remote_model_names)
    result = run(
        cluster.catalog(), lambda stub: follow_job(stub.Purge(request), maintenance_pb2.PurgeResponse(), silent=as_json)
    )

    # `pending` lists the workers and volumes (the disks of SSD tiers) that have not finished the purge. `data_left`
    # means that some of the tenant's data may still be in the bucket.
    if as_json:
        pending = [pending_to_json(item) for item in result.pending]
        not_purged = {"pending": pending, "data_left": result.data_left, "unreachable_models": remote_models}
        print_json(removals_to_json(result, dry_run) | not_purged | {"never_purged": result.never_purged})
    else:
        tables.print_purge(result, dry_run)
        if remote_models:
            console.print(
                f"purge cannot reach the caches in the remote servers of {', '.join(remote_models)}; "
                "restart those servers to clear them",
                markup=False,
            )
    if result.pending or result.data_left:
        raise typer.Exit(_EXIT_PENDING)


@app.command()
@connected(*CATALOG)
def rebuild(
    cluster: Connection,
    adopt: Annotated[
        bool, typer.Option("--adopt", help="Take the bucket over. Any other cluster that uses it stops storing chunks.")
    ] = False,
    dry_run: DryRun = False,
    as_json: Json = False,
) -> None:
    """Recreate the records of models and chunks from the bucket.

    Exit with code 1 if an object could not be read. A second run continues where
    the first one failed.
    """
    request = maintenance_pb2.RebuildRequest(adopt=adopt, dry_run=dry_run)
    result = run(
        cluster.catalog(),
        lambda stub: follow_job(stub.Rebuild(request), maintenance_pb2.RebuildResponse(), silent=as_json),
    )
    if as_json:
        unusable = [fields_to_json(item) for item in result.unusable]
        print_json(fields_to_json(result) | {"dry_run": dry_run, "unusable": unusable})
    else:
        for item in result.unusable:
            tables.print_problem(f"{item.reason}  {item.key}", item.detail)
        published = f"{result.published} chunks {'would be published' if dry_run else 'published'}"
        typer.echo(f"{result.objects} objects, {published}, {result.already_present} already present")

    # Most reasons why an object is unusable are permanent, such as `malformed`. But an `unreadable` object may be
    # intact, so a second run could still publish its chunk.
    problems = []
    unreadable = sum(item.reason == "unreadable" for item in result.unusable)
    if unreadable:
        problems.append(f"{unreadable} objects could not be read")
    if not (result.owns_bucket or dry_run):  # Only the one cluster that owns a bucket may store chunks in it.
        problems.append("this cluster still does not own the bucket")
    if problems:
        fail(f"{', and '.join(problems)}: check the object store, and run the command again")


async def _print_chunks_as_json(chunks: AsyncIterator[chunks_pb2.ListedChunk]) -> None:
    """Print a JSON array without holding it in memory."""
    separator = ""
    typer.echo("[", nl=False)
    async for listed in chunks:
        typer.echo(f"{separator}\n  {json.dumps(chunk_to_json(listed))}", nl=False)
        separator = ","
    typer.echo("\n]")
