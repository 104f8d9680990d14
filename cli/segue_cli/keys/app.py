"""The `segue keys` commands, which edit the keys file that the ingresses read. They call no service.

The file is on this machine or in a Kubernetes Secret. A key's id is the first digits of its digest.
"""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, NamedTuple

import typer
from pydantic import ByteSize, TypeAdapter
from rich.console import Console
from rich.table import Column, Table

from segue.continuation import tenancy
from segue.secrets.api_keys import DIGEST_PREFIX, KEY_ID_DIGITS, generate_key, key_digest
from segue.service.settings import SIZE_PATTERN
from segue_cli.connection import Connection, fail
from segue_cli.keys.editor import Draft, KeyStore
from segue_cli.options import Json, connected
from segue_cli.output import print_json
from segue_ingress.tenants.keys_file import MAX_LIMIT, KeysFile, Limits, format_time, is_model_name, parse_time

app = typer.Typer(no_args_is_help=True, help="Create and revoke API keys, and set the tenants' limits.")

TenantId = Annotated[str, typer.Argument(metavar="TENANT", help="The tenant's id, such as alice.")]

_KEY_HELP = "An id from `segue keys list`, or the key itself."
_EXPIRY_HELP = "A period such as 30d or 12h, a date or time in UTC such as 2027-07-01, or never."
_NO_SUCH_KEY_REMEDY = "`segue keys list` shows the tenants and key ids"
_UNLIMITED_WIDTH = 10_000  # A narrow terminal wraps a table's lines, whereas rich would cut ids and numbers short.


class _Revocation(NamedTuple):
    """The result of `segue keys revoke`."""

    tenants_by_digest: dict[str, str]
    remaining_keys: int


@app.command()
@connected("keys_file")
def create(
    cluster: Connection,
    tenant: TenantId,
    expires: Annotated[str, typer.Option(metavar="WHEN", help=_EXPIRY_HELP)] = "never",
) -> None:
    """Create a key for a new or existing tenant, and print it. Only its digest is stored."""
    expiry = _parse_expiry(expires)
    key = generate_key()
    store = cluster.keys()
    notes = _store_key(store, key, tenant, expiry)

    print(key)
    _report(f"Created key {key_digest(key)[:KEY_ID_DIGITS]} for {tenant} in {store.name}. It cannot be shown again.")
    for note in notes:
        _report(note)


@app.command()
@connected("keys_file")
def add(
    cluster: Connection,
    tenant: TenantId,
    expires: Annotated[str, typer.Option(metavar="WHEN", help=_EXPIRY_HELP)] = "never",
) -> None:
    """Add a key that clients already have, from standard input. Only its digest is stored."""
    expiry = _parse_expiry(expires)
    key = (typer.prompt("Key", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.read()).strip()
    if not re.fullmatch("[!-~]+", key) or key.lower().startswith(DIGEST_PREFIX):
        fail("standard input must be one key in ASCII, and not its digest: run `printf %s KEY | segue keys add TENANT`")
    store = cluster.keys()
    notes = _store_key(store, key, tenant, expiry)

    _report(f"Added key {key_digest(key)[:KEY_ID_DIGITS]} for {tenant} to {store.name}.")
    for note in notes:
        _report(note)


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
    digests: dict[str, list[str]] = {tenant: [] for tenant in tenants}
    for digest, tenant in content.keys.items():
        digests[tenant].append(digest)

    if owner:
        secret = cluster.tenant_secret()
        digests = {name: keys for name, keys in digests.items() if tenancy.owner(tenancy.salt(name, secret)) == owner}
        if not digests:
            fail(f"{store.name} has no tenant with owner id {owner}: check the id and, without -n, SEGUE_TENANT_SECRET")

    if as_json:
        print_json([_describe_tenant(content, tenant, keys) for tenant, keys in digests.items()])
        return

    titles = ("requests/min", "tokens/min", "concurrent", "storage")
    numbers = (Column(title, justify="right") for title in titles)
    table = Table("tenant", "keys", *numbers, "models", "expires", box=None, pad_edge=False)
    for tenant, keys in digests.items():
        key_ids = "\n".join(digest[:KEY_ID_DIGITS] for digest in keys)
        expiries = "\n".join(_format_expiry(content, digest) for digest in keys)
        table.add_row(tenant, key_ids or "none", *_format_limits(content.limits_of(tenant)).values(), expiries)
    Console(markup=False, emoji=False, width=_UNLIMITED_WIDTH).print(table)


@app.command()
@connected("keys_file")
def expire(
    cluster: Connection,
    key: Annotated[str, typer.Argument(metavar="KEY", help=_KEY_HELP)],
    when: Annotated[str, typer.Argument(metavar="WHEN", help=_EXPIRY_HELP)],
) -> None:
    """Set when a key expires. This also renews a key that has expired."""
    expiry = _parse_expiry(when)
    store = cluster.keys()

    def set_expiry(draft: Draft) -> dict[str, str]:
        changed = {digest: name for digest, name in draft.keys.items() if key and _matches(key, digest)}
        if not changed:
            fail(f"{store.name} has no such key: {_NO_SUCH_KEY_REMEDY}")
        for digest in changed:
            if expiry is None:
                draft.expiries.pop(digest, None)
            else:
                draft.expiries[digest] = expiry
        return changed

    outcome = "never expires" if expiry is None else f"expires at {format_time(expiry)}"
    for digest, name in store.edit(set_expiry).items():
        _report(f"Key {digest[:KEY_ID_DIGITS]} of {name} {outcome}.")
    _report(store.delay_note)


@app.command()
@connected("keys_file")
def revoke(
    cluster: Connection,
    key: Annotated[str | None, typer.Argument(metavar="KEY", help=_KEY_HELP)] = None,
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
            fail(f"{store.name} has {missing}: {_NO_SUCH_KEY_REMEDY}")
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
    models: Annotated[
        list[str] | None, typer.Option(metavar="NAME,...|all", help="The only models that the tenant may use.")
    ] = None,
    memory_only: Annotated[
        bool | None,
        typer.Option("--memory-only/--no-memory-only", help="Keep its prompts off disks and out of the bucket."),
    ] = None,
) -> None:
    """Set a tenant's limits. Rates are per ingress replica. An omitted limit is unchanged, and `none` removes one."""
    options = {
        "requests_per_minute": requests_per_minute,
        "tokens_per_minute": tokens_per_minute,
        "concurrent_requests": concurrent_requests,
    }
    changes: dict[str, Any] = {name: _parse_limit(value) for name, value in options.items() if value is not None}
    if stored_response_bytes is not None:
        changes["stored_response_bytes"] = _parse_size(stored_response_bytes)
    if models:
        changes["models"] = _parse_models(",".join(models))
    if memory_only is not None:
        changes["memory_only"] = memory_only
    if not changes:
        fail(
            "give --requests-per-minute, --tokens-per-minute, --concurrent-requests, "
            "--stored-response-bytes, --models or --memory-only"
        )
    store = cluster.keys()

    def set_limits(draft: Draft) -> Limits:
        if tenant not in draft.keys.values() and tenant not in draft.limits:
            fail(f"{store.name} has no tenant {tenant!r}: add it with `segue keys create`")
        draft.limits[tenant] = replace(draft.limits.get(tenant, Limits()), **changes)
        return draft.limits[tenant]

    limits = store.edit(set_limits)
    texts = _format_limits(limits)
    model_names = texts.pop("models")
    if limits.memory_only:
        del texts["stored_response_bytes"]
    summary = ", ".join(f"{text} {name.replace('_', ' ')}" for name, text in texts.items())
    _report(f"Limits of {tenant}: {summary}.")
    if models:
        _report(f"Models of {tenant}: {model_names}.")
    if memory_only:
        _report(f"{tenant} is memory-only. What it has stored before stays until you run `segue cache purge`.")
    elif memory_only is False:
        _report(f"{tenant} is not memory-only, so its prompts are stored on disks and in the bucket.")
    _report(store.delay_note)


def _store_key(store: KeyStore, key: str, tenant: str, expiry: datetime | None) -> list[str]:
    """Add a key's digest to the keys file, which is created if necessary. Return the notes to show to the user."""
    digest = key_digest(key)

    def add_key(draft: Draft) -> str:
        # An existing tenant may have other characters in its id, because the file can be written by hand.
        is_new_tenant = tenant not in draft.keys.values()
        if is_new_tenant and not re.fullmatch(r"\w[\w.@:/+-]{0,127}", tenant):
            fail(f"{tenant!r} is not a tenant id: use up to 128 letters, digits and the characters _.@:/+-")
        if digest in draft.keys:
            fail(f"tenant {draft.keys[digest]!r} already has this key: to replace it, run `segue keys revoke` first")
        draft.keys[digest] = tenant
        if expiry is not None:
            draft.expiries[digest] = expiry

        # In a rotation, a misspelt id makes a new tenant, and its clients would notice no difference.
        has_memory_only_tenants = any(limits.memory_only for limits in draft.limits.values())
        if is_new_tenant and has_memory_only_tenants and not draft.limits.get(tenant, Limits()).memory_only:
            return f"{tenant} had no key before, and is not memory-only, so its prompts are stored."
        return ""

    setup_note = store.setup_note()  # Ask before the edit, which creates the file.
    storage_note = store.edit(add_key, create=True)
    expiry_note = "" if expiry is None else f"It expires at {format_time(expiry)}."
    return [expiry_note, storage_note, store.delay_note, setup_note]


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


def _parse_models(value: str) -> tuple[str, ...] | None:
    if value.lower() == "all":
        return None
    names = tuple(dict.fromkeys(name.strip() for name in value.split(",")))
    # `none` removes the other limits, but here it could also mean the opposite.
    if not all(map(is_model_name, names)) or {"all", "none"} & set(map(str.lower, names)):
        fail(f"{value!r} is not a list of models: give whole names from /v1/models, separated by commas, or `all`")
    return names


def _parse_expiry(value: str) -> datetime | None:
    if value == "never":
        return None
    now = datetime.now(UTC)
    period = re.fullmatch(r"([0-9]+)([dh])", value)
    try:
        if period:
            unit = timedelta(days=1) if period[2] == "d" else timedelta(hours=1)
            expiry = now + int(period[1]) * unit
        else:
            expiry = parse_time(value)
    except ValueError, OverflowError:
        fail(f"{value!r} is not a time: give one such as 30d, 12h, 2027-07-01 or 2027-07-01T09:00Z, or `never`")
    if expiry <= now:
        fail(f"{format_time(expiry)} is not in the future: give a later time, or use `segue keys revoke`")
    return expiry


def _describe_tenant(content: KeysFile, tenant: str, digests: list[str]) -> dict[str, object]:
    """Return a tenant's entry in the output of `list --json`."""
    expiring = [digest for digest in digests if digest in content.expiries]
    return {
        "tenant": tenant,
        "keys": [digest[:KEY_ID_DIGITS] for digest in digests],
        **asdict(content.limits_of(tenant)),
        "expires": {digest[:KEY_ID_DIGITS]: format_time(content.expiries[digest]) for digest in expiring},
    }


def _format_expiry(content: KeysFile, digest: str) -> str:
    if digest not in content.expiries:
        return "never"
    time = format_time(content.expiries[digest])
    return f"{time} (expired)" if content.has_expired(digest) else time


def _format_limits(limits: Limits) -> dict[str, str]:
    """Return the text of each limit, by its field name in `Limits`."""
    counts = asdict(limits)
    models = counts.pop("models")
    size = counts.pop("stored_response_bytes")
    storage = "default" if size is None else ByteSize(size).human_readable()
    if counts.pop("memory_only"):
        storage = "memory-only"
    return {
        **{name: "unlimited" if value is None else f"{value:,}" for name, value in counts.items()},
        "stored_response_bytes": storage,
        "models": "all" if models is None else ",".join(models) or "none",
    }


def _report(message: str) -> None:
    """Print a message, unless it is empty, to standard error. Standard output is for keys and listings."""
    if message:
        typer.echo(message, err=True)
