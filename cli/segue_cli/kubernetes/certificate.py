"""Read the client certificate for mutual TLS from a Kubernetes Secret, and follow its renewals."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from segue.secrets.definitions import Secret
from segue.service.transport import Transport
from segue_cli.kubernetes.kubectl import ForbiddenError, Kubectl, KubernetesError, secret_data

# The Secrets with a client certificate, in order of preference. The viewer's allows the commands that change nothing.
_SECRET_NAMES = ("segue-operator-tls", "segue-viewer-tls")
# How often the certificate is read again. An ordinary renewal comes weeks before the expiry, and is not urgent. But
# after the CA is replaced, new connections fail until the next read.
_REFRESH_S = 60.0


@dataclass(repr=False)
class Certificate:
    """A TLS Secret's files. They stay in memory, so that not even `kill -9` leaves the private key on disk."""

    secret_name: str
    files: Secret

    def transport(self) -> Transport:
        """Return TLS settings that always read the current `files`."""
        return Transport(
            ca_file=_CertificateFile(self, "ca.crt"),
            cert_file=_CertificateFile(self, "tls.crt"),
            key_file=_CertificateFile(self, "tls.key"),
        )

    async def follow_renewals(self, kubectl: Kubectl) -> None:
        """Keep `files` up to date until cancelled."""
        while True:
            await asyncio.sleep(_REFRESH_S)
            with suppress(KubernetesError):  # The previous files stay in use.
                self.files = secret_data(await kubectl.get_in_background("secret", self.secret_name))


@dataclass(frozen=True)
class _CertificateFile:
    """One of a `Certificate`'s files. `Transport` accepts it in place of a path, and so sees each renewal."""

    certificate: Certificate
    name: str

    def read_bytes(self) -> bytes:
        return self.certificate.files.get(self.name, b"")

    def __str__(self) -> str:
        return f"{self.name} in Secret {self.certificate.secret_name}"


def fetch_certificate(kubectl: Kubectl) -> Certificate:
    """Read the first of `_SECRET_NAMES` that exists and that the user may read, or raise `KubernetesError`."""
    refusals = []
    for name in _SECRET_NAMES:
        try:
            files = secret_data(kubectl.get("secret", name) or {})
        except ForbiddenError as error:
            refusals.append(error)
            continue
        if files:
            return Certificate(name, files)

    if refusals:
        raise refusals[0]
    kubectl.check_installation()  # This raises a more helpful error if Segue is not installed at all.
    raise KubernetesError(
        f"namespace {kubectl.namespace} has no Secret {_SECRET_NAMES[0]}: wait until the chart's Job or "
        "cert-manager has created it. After `segue secrets`, pass the files in segue-secrets/operator as "
        "--ca-file, --cert-file and --key-file"
    )
