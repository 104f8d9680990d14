"""The options that several commands share, and the decorator that turns them into a command's `Connection`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from segue_cli.connection import Connection, ConnectionOptions, fail
from segue_cli.keys.editor import KeyStoreError
from segue_cli.kubernetes.connection import KubernetesConnection
from segue_cli.kubernetes.kubectl import Kubectl, KubernetesError

Command = Callable[..., None]

LOCAL_DEFAULT = "the running local cluster"


def _check_address(address: str | None) -> str | None:
    """Refuse an address that may contain a secret, because error messages quote the address."""
    if address and ("@" in address or "?" in address):
        raise typer.BadParameter("give it without a user, password or query")
    return address


def _check_api_key(key: str | None) -> str | None:
    if key is None:
        return None
    key = key.strip()
    if not (key.isascii() and key.isprintable()):  # The HTTP client's own error would show the key.
        raise typer.BadParameter("give it in ASCII, without line breaks or control characters")
    return key


Namespace = Annotated[
    str | None,
    typer.Option(
        "--namespace", "-n", metavar="NAME", help="Use the cluster in this Kubernetes namespace, through kubectl."
    ),
]
KubeContext = Annotated[
    str | None, typer.Option(metavar="NAME", help="The kubectl context.", show_default="the current one")
]
KeysFile = Annotated[
    Path | None,
    typer.Option(
        "--file",
        "-f",
        metavar="FILE",
        envvar="SEGUE_INGRESS_KEYS_FILE",
        help="The keys file.",
        show_default="keys.toml, or else that of `segue up --host`",
    ),
]
Router = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        envvar="SEGUE_ROUTER",
        callback=_check_address,
        help="Address of the router.",
        show_default=LOCAL_DEFAULT,
    ),
]
Catalog = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        envvar="SEGUE_CATALOG",
        callback=_check_address,
        help="Address of the catalog, or several with commas.",
        show_default=LOCAL_DEFAULT,
    ),
]
CaFile = Annotated[
    Path | None,
    typer.Option(metavar="FILE", envvar="SEGUE_TLS_CA_FILE", help="CA certificate that verifies the service."),
]
CertFile = Annotated[
    Path | None, typer.Option(metavar="FILE", envvar="SEGUE_TLS_CERT_FILE", help="Client certificate for mutual TLS.")
]
KeyFile = Annotated[
    Path | None,
    typer.Option(metavar="FILE", envvar="SEGUE_TLS_KEY_FILE", help="Private key of the client certificate."),
]
ApiUrl = Annotated[
    str | None,
    typer.Option(
        "--url",
        metavar="URL",
        callback=_check_address,
        help="Base URL of the API, ending in /v1.",
        show_default=LOCAL_DEFAULT,
    ),
]
ApiKey = Annotated[
    str | None,
    typer.Option(
        metavar="KEY", envvar="SEGUE_API_KEY", callback=_check_api_key, help="The API key, if the ingress requires one."
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON document instead of tables.")]


# The declaration of each field of `ConnectionOptions`.
_DECLARATIONS = {
    "router": Router,
    "catalog": Catalog,
    "url": ApiUrl,
    "api_key": ApiKey,
    "keys_file": KeysFile,
    "ca_file": CaFile,
    "cert_file": CertFile,
    "key_file": KeyFile,
}
# These options also choose a cluster, so they conflict with `--namespace`. They are refused, because a forgotten
# variable could otherwise send a purge to the wrong cluster. The values are their spellings for the error message.
_EXCLUDED_BY_NAMESPACE = {
    "router": "--router or SEGUE_ROUTER",
    "catalog": "--catalog or SEGUE_CATALOG",
    "url": "--url",
    "keys_file": "--file or SEGUE_INGRESS_KEYS_FILE",
}

# Groups of fields, for `connected`.
TLS = ("ca_file", "cert_file", "key_file")
CATALOG = ("catalog", *TLS)
API = ("url", "api_key")


def connected(*fields: str) -> Callable[[Command], Command]:
    """Give a command `--namespace`, `--context` and the options for these fields of `ConnectionOptions`.

    The command's first parameter, `cluster`, receives the `Connection` that they describe:

        @app.command()
        @connected(*CATALOG)
        def gc(cluster: Connection, dry_run: DryRun = False) -> None: ...
    """
    shared = {"namespace": Namespace, "context": KubeContext} | {name: _DECLARATIONS[name] for name in fields}

    def decorate(command: Command) -> Command:
        @functools.wraps(command)
        def run(namespace: str | None, context: str | None, **arguments: Any) -> None:
            options = ConnectionOptions(**{name: arguments.pop(name) for name in fields})
            try:
                with closing(_open(namespace, context, options)) as cluster:
                    command(cluster, **arguments)
            except (KeyStoreError, KubernetesError) as error:
                fail(str(error))

        # Typer derives a command's options from its signature and its annotations. So give the wrapper the command's
        # own parameters without `cluster`, followed by the shared options.
        parameters = list(inspect.signature(command).parameters.values())[1:]
        parameters += [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None) for name in shared]
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = get_type_hints(command, include_extras=True) | shared
        return run

    return decorate


def _open(namespace: str | None, context: str | None, options: ConnectionOptions) -> Connection:
    if namespace is None:
        if context is not None:
            raise typer.BadParameter("--context needs -n NAMESPACE")
        return Connection(options)
    if not namespace:
        raise typer.BadParameter("the namespace is empty", param_hint="-n")

    for name, spelling in _EXCLUDED_BY_NAMESPACE.items():
        if getattr(options, name):
            raise typer.BadParameter(f"-n cannot be combined with {spelling}: remove one of them")
    return KubernetesConnection(options, Kubectl(namespace, context))
