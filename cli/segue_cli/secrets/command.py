"""The `segue secrets` command, for operators who keep a cluster's secrets outside the cluster.

It generates whatever is missing in a local folder, and then uploads the Secrets or prints them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from segue.secrets.definitions import ETCD_CLIENT, KEYS_FILE, SecretsError, secret_manifest
from segue_cli.connection import fail
from segue_cli.kubernetes.kubectl import Kubectl, KubernetesError
from segue_cli.options import KubeContext
from segue_cli.output import print_json
from segue_cli.secrets.cluster import list_manifest, upload
from segue_cli.secrets.folder import load_or_create

_DEFAULT_FOLDER = Path("segue-secrets")


def secrets(
    folder: Annotated[
        Path, typer.Option("--dir", metavar="FOLDER", help="Where the secrets are kept. Use one per cluster.")
    ] = _DEFAULT_FOLDER,
    namespace: Annotated[str, typer.Option("--namespace", "-n", metavar="NAME", help="Created if missing.")] = "segue",
    context: KubeContext = None,
    production: Annotated[
        bool, typer.Option("--production", help="Only the tenant secret and API keys, for the production preset.")
    ] = False,
    renew: Annotated[bool, typer.Option("--renew", help="Renew all certificates, not only expiring ones.")] = False,
    replace: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Overwrite this Secret in the cluster; may be repeated.")
    ] = None,
    print_only: Annotated[
        bool, typer.Option("--print", help="Print the Secrets as JSON, without contacting a cluster.")
    ] = False,
) -> None:
    """Create the Kubernetes Secrets: certificates, an API key and store credentials. It is safe to run again."""
    if production and renew:
        fail("with --production, cert-manager renews the certificates: leave out --renew")

    is_new = not (folder / KEYS_FILE).exists()  # Every completed folder has this file.
    try:
        values = load_or_create(folder, production=production, renew=renew)
        if is_new:
            typer.echo(f"Generated new secrets in {folder}; back it up. The API key is in {folder}/api-key.", err=True)

        unknown = set(replace or ()) - values.keys()
        if unknown:
            fail(f"there is no Secret {min(unknown)!r} to replace: choose from {', '.join(values)}")
        if print_only:
            print_json(list_manifest([secret_manifest(name, value, namespace) for name, value in values.items()]))
            return
        outcomes = upload(values, Kubectl(namespace, context), replace or ())
    except (KubernetesError, SecretsError) as error:
        fail(str(error))

    for name, outcome in outcomes.items():
        print(f"secret/{name} {outcome}")
    if outcomes.get(ETCD_CLIENT) in ("renewed", "replaced"):
        restart = f"kubectl -n {namespace} rollout restart deployment/segue-catalog"
        typer.echo(f"The catalog reads its etcd certificate only at start, so run: {restart}", err=True)
