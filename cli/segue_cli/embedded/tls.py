"""Issue the certificates that close a local cluster's internal ports to the machine's other users.

Each start has new CAs, whose keys are never stored. The certificates last as long as the CAs, so none needs renewal.
"""

from __future__ import annotations

from pathlib import Path

from segue.secrets.certificates import AUTHORITY_LIFETIME, Authority
from segue.service.access import Role
from segue.service.transport import Transport
from segue_cli.embedded.ports import LOOPBACK

ETCD_FOLDER = "etcd"
"""Holds the one certificate that etcd and its clients share."""


def issue_certificates(tls_dir: Path) -> None:
    """Write a folder for each role and one for etcd, replacing those of an earlier run."""
    tls_dir.mkdir(mode=0o700, exist_ok=True)
    authority = Authority.create()
    for role in Role:
        authority.issue_role(role, AUTHORITY_LIFETIME).write(tls_dir / role)
    issue_etcd_certificate(tls_dir)


def issue_etcd_certificate(tls_dir: Path) -> None:
    """Write etcd's folder. etcd admits every certificate of the CA that it trusts, so it has a CA of its own."""
    Authority.create("Segue etcd CA").issue("etcd", [LOOPBACK], AUTHORITY_LIFETIME).write(tls_dir / ETCD_FOLDER)


def file_settings(folder: Path, prefix: str) -> dict[str, str]:
    """Return the three settings that name a certificate's files, such as `tls_ca_file` for the prefix `tls`."""
    files = {"cert_file": "tls.crt", "key_file": "tls.key", "ca_file": "ca.crt"}
    return {f"{prefix}_{setting}": str(folder / name) for setting, name in files.items()}


def operator_transport(tls_dir: Path | None) -> Transport:
    """Return how an operator connects to the services of a cluster that has these certificates, or none."""
    return role_transport(tls_dir, Role.OPERATOR)


def role_transport(tls_dir: Path | None, role: Role) -> Transport:
    """Like `operator_transport`, but with the certificate of any role."""
    if tls_dir is None:
        return Transport()
    folder = tls_dir / role
    return Transport(cert_file=folder / "tls.crt", key_file=folder / "tls.key", ca_file=folder / "ca.crt")
