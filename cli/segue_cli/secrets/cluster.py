"""Upload Secrets with kubectl. Their values pass through a pipe, and never appear in a command line."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Collection, Mapping
from typing import Literal

from segue.secrets.definitions import Manifest, Secret, SecretsError, secret_manifest
from segue_cli.embedded.binaries import KUBECTL, BinaryNotFoundError, find

Outcome = Literal["created", "unchanged", "renewed", "replaced"]

_TIMEOUT_S = 120.0


def list_manifest(items: list[Manifest]) -> Manifest:
    return {"apiVersion": "v1", "kind": "List", "items": items}


def upload(
    secrets: Mapping[str, Secret], namespace: str, context: str | None, replace: Collection[str]
) -> dict[str, Outcome]:
    """Create the namespace and the missing Secrets, and update certificates whose CA is unchanged.

    Raises:
        SecretsError: If kubectl fails. Also, before anything is written, if any other Secret has a different value in
            the cluster and is not named in `replace`.
    """
    options = [f"--namespace={namespace}", *([f"--context={context}"] if context else [])]
    wanted = {name: secret_manifest(name, secret, namespace) for name, secret in secrets.items()}
    listing = _kubectl([*options, "get", "secrets", *wanted, "--ignore-not-found", "--output=json"])
    existing = {item["metadata"]["name"]: item for item in json.loads(listing or "{}").get("items", [])}
    outcomes = {name: _outcome(manifest, existing.get(name)) for name, manifest in wanted.items()}
    if conflicts := [name for name, outcome in outcomes.items() if outcome == "replaced" and name not in replace]:
        raise SecretsError(
            f"namespace {namespace} has other values for {', '.join(conflicts)}, so nothing was uploaded. "
            "Pass the --dir that they came from, or overwrite each with --replace NAME"
        )
    if not existing and not _kubectl([*options, "get", "namespace", namespace, "--ignore-not-found"]):
        _kubectl([*options, "create", "namespace", namespace, "--save-config"])
    # Unlike `apply`, these verbs fail if a Secret has appeared or changed since it was compared.
    if missing := [manifest for name, manifest in wanted.items() if name not in existing]:
        _kubectl([*options, "create", "--filename=-"], missing)
    if changed := [
        existing[name] | {"data": wanted[name]["data"]} for name in existing if outcomes[name] != "unchanged"
    ]:
        _kubectl([*options, "replace", "--filename=-"], changed)
    return outcomes


def _outcome(wanted: Manifest, existing: Manifest | None) -> Outcome:
    if existing is None:
        return "created"
    new, old = wanted["data"], existing.get("data", {})
    if new == old:
        return "unchanged"
    return "renewed" if "ca.crt" in new and new["ca.crt"] == old.get("ca.crt") else "replaced"


def _kubectl(arguments: list[str], items: list[Manifest] | None = None) -> str:
    document = json.dumps(list_manifest(items)) if items else None
    try:
        result = subprocess.run(
            [find(KUBECTL), *arguments], input=document, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except (BinaryNotFoundError, subprocess.TimeoutExpired) as error:
        raise SecretsError(str(error)) from None
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        raise SecretsError(f"kubectl failed ({reason}); check KUBECONFIG and --context, then run this again")
    return result.stdout
