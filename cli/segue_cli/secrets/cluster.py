"""Upload the Secrets that `segue secrets` has generated, with kubectl, without overwriting other values by accident."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Literal

from segue.secrets.definitions import KEYS, Manifest, Secret, SecretsError, secret_manifest
from segue_cli.kubernetes.kubectl import Kubectl

Outcome = Literal["created", "unchanged", "renewed", "replaced", "kept"]
"""What `upload` did with a Secret.

`renewed` means a new certificate from the same CA, which is always safe. `replaced` means any other new value, which
needs `--replace`. `kept` means that the cluster's API keys differ from the local ones, and were left alone.
"""


def list_manifest(items: list[Manifest]) -> Manifest:
    """Wrap several objects in one document for kubectl."""
    return {"apiVersion": "v1", "kind": "List", "items": items}


def upload(secrets: Mapping[str, Secret], kubectl: Kubectl, replace: Collection[str]) -> dict[str, Outcome]:
    """Create the namespace and the missing Secrets, and update certificates whose CA is unchanged.

    The cluster's API keys are kept unless `replace` names them, because `segue keys` edits them there.

    Raises:
        KubernetesError: If kubectl fails.
        SecretsError: Before anything is written, if any other Secret has a different value in the cluster and is not
            named in `replace`.
    """
    namespace = kubectl.namespace
    wanted = {name: secret_manifest(name, secret, namespace) for name, secret in secrets.items()}
    listing = kubectl.run("get", "secrets", *wanted, "--ignore-not-found", "--output=json")
    existing = {item["metadata"]["name"]: item for item in json.loads(listing or "{}").get("items", [])}

    # Decide about all Secrets first, so that a conflict leaves the cluster unchanged.
    outcomes = {name: _outcome(manifest, existing.get(name)) for name, manifest in wanted.items()}
    if outcomes[KEYS] == "replaced" and KEYS not in replace:
        outcomes[KEYS] = "kept"
    conflicts = [name for name, outcome in outcomes.items() if outcome == "replaced" and name not in replace]
    if conflicts:
        raise SecretsError(
            f"namespace {namespace} has other values for {', '.join(conflicts)}, so nothing was uploaded. "
            "Pass the --dir that they came from, or overwrite each with --replace NAME"
        )

    if not existing and kubectl.get("namespace", namespace) is None:
        kubectl.run("create", "namespace", namespace, "--save-config")

    # Unlike `apply`, `create` and `replace` fail if a Secret has appeared or changed since it was compared.
    missing = [manifest for name, manifest in wanted.items() if name not in existing]
    if missing:
        kubectl.run("create", "--filename=-", document=list_manifest(missing))
    changed = [name for name in existing if outcomes[name] in ("renewed", "replaced")]
    if changed:
        updates = [existing[name] | {"data": wanted[name]["data"]} for name in changed]
        kubectl.run("replace", "--filename=-", document=list_manifest(updates))
    return outcomes


def _outcome(wanted: Manifest, existing: Manifest | None) -> Outcome:
    if existing is None:
        return "created"
    new = wanted["data"]
    old = existing.get("data", {})
    if new == old:
        return "unchanged"
    has_same_ca = "ca.crt" in new and new["ca.crt"] == old.get("ca.crt")
    return "renewed" if has_same_ca else "replaced"
