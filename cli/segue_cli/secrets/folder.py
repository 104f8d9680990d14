"""Generate a cluster's secrets into a local folder, keeping those that are already there.

tenant.secret         the source of every tenant's cache salt
keys.toml, api-key    the digests of the API keys, and the first key
ca/, etcd-ca/         the certificate authorities, whose keys never reach the cluster
operator/, viewer/    certificates for people
segue-*/              the other Secrets, with one file per key
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from segue.continuation.tenancy import SECRET_BYTES
from segue.service.access import Role
from segue.service.settings import SERVICES
from segue_cli.certificates import Authority, Issued
from segue_cli.embedded.state import write_private_file
from segue_cli.keys.editor import edit, generate_key
from segue_ingress.tenants import keys_file

Secret = dict[str, bytes]
"""The data of a Kubernetes Secret, by key."""

RENEW_BEFORE = timedelta(days=60)
ETCD_CLIENT_SECRET = "segue-etcd-client-tls"  # noqa: S105


class SecretsError(Exception):
    """The secrets cannot be created or uploaded. The message includes the remedy."""


def load_or_create(folder: Path, *, production: bool = False, renew: bool = False) -> dict[str, Secret]:
    """Complete the folder, and return the Secrets by name.

    Args:
        folder: Where the secrets are kept. Only certificates are ever overwritten.
        production: Leave out the certificates and the credentials of the bundled etcd and MinIO.
        renew: Reissue every certificate, and not only those that expire within `RENEW_BEFORE`.

    Raises:
        SecretsError: If the folder is damaged or inaccessible.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in ("tenant.secret", "keys.toml"):
            if (folder / "api-key").exists() and not (folder / name).exists():
                raise ValueError(f"{name} is missing")
        result = {
            "segue-tenant": {"tenant-secret": _random_hex(folder / "tenant.secret")},
            "segue-keys": {"keys.toml": _api_keys(folder)},
        }
        if production:
            return result
        for user in ("root", "catalog", "worker"):
            name = f"segue-{user}-s3"
            result[name] = {
                "access-key": f"segue-{user}".encode(),
                # MinIO documents a limit of 40 characters.
                "secret-key": _random_hex(folder / name / "secret-key", size_bytes=20),
            }
        return result | _certificates(folder, renew)
    except OSError as error:
        raise SecretsError(f"{error.filename}: {error.strerror}; restore it, or pass another --dir") from None
    except (ValueError, keys_file.KeysFileError) as error:
        raise SecretsError(f"{folder} is damaged ({error}); restore it from your backup") from None


def _random_hex(path: Path, size_bytes: int = SECRET_BYTES) -> bytes:
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        write_private_file(path, secrets.token_hex(size_bytes))
    value = path.read_bytes().strip()
    if len(value) != 2 * size_bytes or value.strip(b"0123456789abcdefABCDEF"):
        raise ValueError(f"{path} must hold {2 * size_bytes} hex digits")
    return value


def _api_keys(folder: Path) -> bytes:
    path = folder / "keys.toml"
    if not path.exists():
        key = generate_key()
        write_private_file(folder / "api-key", key)
        with edit(path, create=True) as draft:
            draft.keys[keys_file.key_digest(key)] = "default"
    text = keys_file.read_text(path)
    keys_file.parse(path, text)
    return text.encode()


def _certificates(folder: Path, renew: bool) -> dict[str, Secret]:
    is_first_run = not any(folder.glob("segue-*-tls"))
    authority = _authority(folder / "ca", "Segue CA", is_first_run)
    # etcd admits every certificate of the CA that it trusts, so it needs a CA of its own.
    etcd = _authority(folder / "etcd-ca", "Segue etcd CA", is_first_run)
    for role in (Role.OPERATOR, Role.VIEWER):
        _certificate(folder / role.value, partial(authority.issue_role, role), renew)
    issuers = {f"segue-{service}-tls": partial(authority.issue_role, Role(service)) for service in SERVICES} | {
        # The loopback address is for MinIO's setup container and for `kubectl port-forward`.
        "segue-minio-tls": partial(authority.issue, "minio", ["segue-minio", "127.0.0.1"]),
        "segue-etcd-tls": partial(etcd.issue, "etcd", ["segue-etcd", "127.0.0.1"]),
        ETCD_CLIENT_SECRET: partial(etcd.issue, "catalog"),
    }
    return {name: _certificate(folder / name, issue, renew) for name, issue in issuers.items()}


def _authority(folder: Path, name: str, may_create: bool) -> Authority:
    if may_create and not folder.exists():
        created = Authority.create(name)
        folder.mkdir()
        write_private_file(folder / "ca.key", created.key.decode())
        write_private_file(folder / "ca.crt", created.certificate.decode())
    return Authority((folder / "ca.crt").read_bytes(), (folder / "ca.key").read_bytes())


def _certificate(folder: Path, issue: Callable[[], Issued], renew: bool) -> Secret:
    fresh = issue()
    if renew or not _is_current(folder, fresh.ca):
        fresh.write(folder)
    return {name: (folder / name).read_bytes() for name in fresh.files}


def _is_current(folder: Path, ca: bytes) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate((folder / "tls.crt").read_bytes())
        key = load_pem_private_key((folder / "tls.key").read_bytes(), password=None)
        return (
            (folder / "ca.crt").read_bytes() == ca
            and key.public_key() == certificate.public_key()
            and certificate.not_valid_after_utc > datetime.now(UTC) + RENEW_BEFORE
        )
    except (FileNotFoundError, ValueError):
        return False
