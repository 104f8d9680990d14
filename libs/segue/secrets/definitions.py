"""The names and contents of a cluster's Secrets, for both the chart's Job and `segue secrets`."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from segue.continuation.tenancy import SECRET_BYTES
from segue.secrets.certificates import Authority, Issued
from segue.service.access import Role
from segue.service.settings import SERVICES

Secret = dict[str, bytes]
"""The data of a Kubernetes Secret, by key."""

Manifest = dict[str, Any]
"""A Kubernetes object as JSON."""

Issuer = Callable[[Authority], Issued]
"""Issues one particular certificate with a given CA."""


class SecretsError(Exception):
    """The Secrets cannot be created or uploaded. The message includes the remedy, and never a value."""


@dataclass(frozen=True)
class AuthoritySpec:
    """A CA, and the certificates that it issues to pods and to people, by the names of their Secrets."""

    common_name: str
    for_pods: Mapping[str, Issuer]
    for_people: Mapping[str, Issuer] = field(default_factory=dict)

    @property
    def certificates(self) -> dict[str, Issuer]:
        return {**self.for_pods, **self.for_people}


def _roles(*roles: Role) -> dict[str, Issuer]:
    """Return the issuer of each role's certificate, by the name of its Secret, such as segue-router-tls."""
    return {f"segue-{role.value}-tls": partial(Authority.issue_role, role=role) for role in roles}


# The names of Secrets. A name that ends in _FILE is the key under which that Secret holds its value.
# TENANT is the source of the tenants' salts. KEYS has the digests of all API keys, and API_KEY the first key itself.
TENANT = "segue-tenant"
TENANT_FILE = "tenant-secret"
KEYS = "segue-keys"
KEYS_FILE = "keys.toml"
API_KEY = "segue-api-key"
API_KEY_FILE = "api-key"
ETCD_CLIENT = "segue-etcd-client-tls"

# The number of random bytes in the keys of each user of the chart's MinIO. In hex, they reach MinIO's limits of 20 and
# 40 characters. Access keys are random too, because MinIO accepts writes from anyone who knows one (SECURITY.md).
S3_USERS = {f"segue-{user}-s3": {"access-key": 10, "secret-key": 20} for user in ("root", "catalog", "worker")}
RANDOM_SECRETS = {TENANT: {TENANT_FILE: SECRET_BYTES}, **S3_USERS}
"""The number of random bytes under each key of these Secrets. They are stored in hex."""

AUTHORITIES = {
    "segue-ca": AuthoritySpec(
        "Segue CA",
        for_pods={
            **_roles(*map(Role, SERVICES)),
            # The loopback address is for MinIO's setup container and for `kubectl port-forward`.
            "segue-minio-tls": lambda ca: ca.issue("minio", ["segue-minio", "127.0.0.1"]),
        },
        for_people=_roles(Role.OPERATOR, Role.VIEWER),
    ),
    # etcd admits every certificate of the CA that it trusts, so it needs a CA of its own.
    "segue-etcd-ca": AuthoritySpec(
        "Segue etcd CA",
        for_pods={
            "segue-etcd-tls": lambda ca: ca.issue("etcd", ["segue-etcd", "127.0.0.1"]),
            ETCD_CLIENT: lambda ca: ca.issue("catalog"),
        },
    ),
}

POD_SECRETS = {
    KEYS: {KEYS_FILE},
    **{name: set(sizes) for name, sizes in RANDOM_SECRETS.items()},
    **{name: {"tls.crt", "tls.key", "ca.crt"} for spec in AUTHORITIES.values() for name in spec.for_pods},
}
"""The Secrets that pods use, with their keys. `segue secrets` uploads only these."""

SECRET_NAMES = (
    API_KEY,
    *AUTHORITIES,
    *POD_SECRETS,
    *(name for spec in AUTHORITIES.values() for name in spec.for_people),
)
"""Every Secret that the Job reads or creates. A CA comes before its certificates, and API_KEY before KEYS."""


def secret_manifest(name: str, secret: Secret, namespace: str) -> Manifest:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace, "labels": {"app.kubernetes.io/part-of": "segue"}},
        "type": "kubernetes.io/tls" if "tls.crt" in secret else "Opaque",
        "data": {key: base64.b64encode(value).decode() for key, value in secret.items()},
    }
