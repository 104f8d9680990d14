"""The `segue keys` commands, which edit the keys file that the ingresses read. They call no service.

The file is on this machine or in a Kubernetes Secret. A key's id is the first digits of its digest.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Annotated, NamedTuple

import typer
from pydantic import ByteSize, TypeAdapter
from rich.console import Console
from rich.table import Column, Table

from segue.continuation import tenancy
from segue.secrets.api_keys import DIGEST_PREFIX, KEY_ID_DIGITS, generate_key, key_digest
from segue.service.settings import SIZE_PATTERN
from segue_cli.connection import Connection, fail
from segue_cli.keys.editor import Draft
from segue_cli.options import Json, connected
from segue_cli.output import print_json
from segue_ingress.tenants.keys_file import MAX_LIMIT, Limits

app = typer.Typer(no_args_is_help=True, help="Create and revoke API keys, and set the tenants' limits.")

TenantId = Annotated[str, typer.Argument(metavar="TENANT", help="The tenant's id, such as alice.")]


class _Revocation(NamedTuple):
    """The result of `segue keys revoke`."""

    tenants_by_digest: dict[str, str]
    remaining_keys: int


@app.command()
@connected("keys_file")
def create(cluster: Connection, tenant: TenantId) -> None:
    """Create a key for a new or existing tenant, and print it. Only its digest is stored."""
    key = generate_key()

    def add_key(draft: Draft) -> None:
        # An existing tenant may have any id, because the file can be written by hand.
        is_new_tenant = tenant not in draft.keys.values()
        if is_new_tenant and not re.fullmatch(r"\w[\w.@:/+-]{0,127}", tenant):
            fail(f"{tenant!r} is not a tenant id: use up to 128 letters, digits and the characters _.@:/+-")
        draft.keys[key_digest(key)] = tenant

    store = cluster.keys()
    setup_note = store.setup_note()  # Ask before the edit, which creates the file.
    store.edit(add_key, create=True)

    print(key)
    _report(f"Created key {key_digest(key)[:KEY_ID_DIGITS]} for {tenant} in {store.name}. It cannot be shown again.")
    _report(store.delay_note)
    _report(setup_note)


@app.command("list")
@connected("keys_file")
def list_keys(
    cluster: Connection,
    owner: Annotated[str, typer.Option(metavar="HEX", help="Select the tenant with this owner id.")] = "",
    as_json: Json = False,
) -> None:
    """List the tenants with their key ids, oldest first, and their limits."""
    store = cluster.keys()
    content = store.read()

    # A tenant whose keys were all revoked may still have limits.
    tenants = sorted({*content.keys.values(), *content.limits})
    key_ids: dict[str, list[str]] = {tenant: [] for tenant in tenants}
    for digest, tenant in content.keys.items():
        key_ids[tenant].append(digest[:KEY_ID_DIGITS])

    if owner:
        secret = cluster.tenant_secret()
        key_ids = {name: ids for name, ids in key_ids.items() if tenancy.owner(tenancy.salt(name, secret)) == owner}
        if not key_ids:
            fail(f"{store.name} has no tenant with owner id {owner}: check the id and, without -n, SEGUE_TENANT_SECRET")

    if as_json:
        print_json([{"tenant": name, "keys": ids, **asdict(content.limits_of(name))} for name, ids in key_ids.items()])
        return

    titles = ("requests/min", "tokens/min", "concurrent", "storage")
    numbers = (Column(title, justify="right", no_wrap=True) for title in titles)
    table = Table(Column("tenant", overflow="fold"), Column("keys", no_wrap=True), *numbers, box=None, pad_edge=False)
    for tenant, ids in key_ids.items():
        table.add_row(tenant, "\n".join(ids) or "none", *_format_limits(content.limits_of(tenant)).values())
    Console(markup=False, emoji=False).print(table)


@app.command()
@connected("keys_file")
def revoke(
    cluster: Connection,
    key: Annotated[
        str | None, typer.Argument(metavar="KEY", help="An id from `segue keys list`, or the key itself.")
    ] = None,
    tenant: Annotated[str | None, typer.Option("--tenant", metavar="TENANT", help="Revoke all of its keys.")] = None,
) -> None:
    """Revoke a key. Running requests finish, and the tenant keeps its limits and its KV cache."""
    if (key is None) == (tenant is None):
        fail("give either a key or --tenant TENANT")
    store = cluster.keys()

    def remove_keys(draft: Draft) -> _Revocation:
        if key is None:
            revoked = {digest: name for digest, name in draft.keys.items() if name == tenant}
        else:
            revoked = {digest: name for digest, name in draft.keys.items() if key and _matches(key, digest)}
        if not revoked:
            # The argument may be a real key, so it is not repeated.
            missing = "no such key" if tenant is None else f"no key of tenant {tenant!r}"
            fail(f"{store.name} has {missing}: `segue keys list` shows the tenants and key ids")
        for digest in revoked:
            del draft.keys[digest]
        return _Revocation(tenants_by_digest=revoked, remaining_keys=len(draft.keys))

    revocation = store.edit(remove_keys)
    for digest, name in revocation.tenants_by_digest.items():
        _report(f"Revoked key {digest[:KEY_ID_DIGITS]} of {name}.")
    _report(store.delay_note)
    if not revocation.remaining_keys:
        _report("No keys are left, so the API refuses every client.")


@app.command()
@connected("keys_file")
def limit(
    cluster: Connection,
    tenant: TenantId,
    requests_per_minute: Annotated[str | None, typer.Option(metavar="N|none", help="Generation requests.")] = None,
    tokens_per_minute: Annotated[str | None, typer.Option(metavar="N|none", help="Prompt and output tokens.")] = None,
    concurrent_requests: Annotated[str | None, typer.Option(metavar="N|none", help="Running requests.")] = None,
    stored_response_bytes: Annotated[
        str | None, typer.Option(metavar="SIZE|none", help="Stored responses in the whole cluster, such as 500GiB.")
    ] = None,
) -> None:
    """Set a tenant's limits. Rates are per ingress replica. An omitted limit is unchanged, and `none` removes one."""
    options = {
        "requests_per_minute": requests_per_minute,
        "tokens_per_minute": tokens_per_minute,
        "concurrent_requests": concurrent_requests,
    }
    changes = {name: _parse_limit(value) for name, value in options.items() if value is not None}
    if stored_response_bytes is not None:
        changes["stored_response_bytes"] = _parse_size(stored_response_bytes)
    if not changes:
        fail("give --requests-per-minute, --tokens-per-minute, --concurrent-requests or --stored-response-bytes")
    store = cluster.keys()

    def set_limits(draft: Draft) -> Limits:
        if tenant not in draft.keys.values() and tenant not in draft.limits:
            fail(f"{store.name} has no tenant {tenant!r}: add it with `segue keys create`")
        draft.limits[tenant] = replace(draft.limits.get(tenant, Limits()), **changes)
        return draft.limits[tenant]

    limits = store.edit(set_limits)
    summary = ", ".join(f"{text} {name.replace('_', ' ')}" for name, text in _format_limits(limits).items())
    _report(f"Limits of {tenant}: {summary}.")
    _report(store.delay_note)


def _matches(argument: str, digest: str) -> bool:
    """Return whether `argument` is the key with this digest, the digest itself, or the key's id."""
    if key_digest(argument) == digest:
        return True
    key_id = digest[:KEY_ID_DIGITS]
    return argument.removeprefix(DIGEST_PREFIX) in (digest, key_id)


def _parse_limit(value: str) -> int | None:
    if value == "none":
        return None
    if not re.fullmatch(r"[0-9]{1,16}", value) or not 1 <= int(value) <= MAX_LIMIT:
        fail(f"{value!r} is not a limit: give a whole number from 1 to {MAX_LIMIT:,}, or `none`")
    return int(value)


def _parse_size(value: str) -> int | None:
    if value == "none":
        return None
    size = 0  # An unparsable value stays 0, and is refused below.
    with suppress(ValueError, OverflowError):
        size = int(TypeAdapter(ByteSize).validate_python(value))
    if not (re.match(SIZE_PATTERN, value) and 1 <= size <= MAX_LIMIT):
        fail(f"{value!r} is not a size: give one from 1B to 1PB, such as 500GiB, or `none` for the ingress's default")
    return size


def _format_limits(limits: Limits) -> dict[str, str]:
    """Return the text of each limit, by its field name in `Limits`."""
    texts = {name: "unlimited" if value is None else f"{value:,}" for name, value in asdict(limits).items()}
    size = limits.stored_response_bytes
    return texts | {"stored_response_bytes": "default" if size is None else ByteSize(size).human_readable()}


def _report(message: str) -> None:
    """Print a message, unless it is empty, to standard error. Standard output is for keys and listings."""
    if message:
        typer.echo(message, err=True)
