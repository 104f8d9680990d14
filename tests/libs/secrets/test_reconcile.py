"""The Job completes one consistent set of Secrets, whatever exists and wherever another run interferes."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from cryptography.x509 import load_pem_x509_certificate

from segue.secrets import SECRET_NAMES
from segue.secrets.api_keys import key_digest
from segue.secrets.definitions import POD_SECRETS, Secret, SecretsError
from segue.secrets.reconcile import create_missing
from segue_cli.secrets.folder import load_or_create
from segue_ingress.tenants.keys_file import parse

FIRST_RUN_CALLS = range(2 * len(SECRET_NAMES))


@dataclass
class MemoryStore:
    secrets: dict[str, Secret]
    before_call: dict[int, Callable[[], object]] = field(default_factory=dict)
    calls: int = 0

    def get(self, name: str) -> Secret | None:
        self._count_call()
        return self.secrets.get(name)

    def create(self, name: str, secret: Secret) -> Secret:
        self._count_call()
        return self.secrets.setdefault(name, secret)

    def _count_call(self) -> None:
        self.before_call.pop(self.calls, lambda: None)()
        self.calls += 1


def run(secrets: dict[str, Secret]) -> dict[str, Secret]:
    create_missing(MemoryStore(secrets))
    return secrets


def kill() -> None:
    raise InterruptedError


def assert_consistent(secrets: dict[str, Secret]) -> None:
    assert sorted(secrets) == sorted(SECRET_NAMES)
    assert {name: set(secrets[name]) for name in POD_SECRETS} == POD_SECRETS
    assert secrets["segue-ca"]["tls.key"] != secrets["segue-etcd-ca"]["tls.key"]
    for name, secret in secrets.items():
        if name.endswith("-tls"):
            ca = secrets["segue-etcd-ca" if "etcd" in name else "segue-ca"]["tls.crt"]
            assert secret["ca.crt"] == ca
            load_pem_x509_certificate(secret["tls.crt"]).verify_directly_issued_by(load_pem_x509_certificate(ca))
    keys = parse(Path("keys.toml"), secrets["segue-keys"]["keys.toml"].decode()).keys
    assert keys == {key_digest(secrets["segue-api-key"]["api-key"].decode().strip()): "default"}


@pytest.mark.slow
def test_run_killed_at_any_point_is_completed_by_the_next() -> None:
    for call in FIRST_RUN_CALLS:
        store = MemoryStore({}, {call: kill})
        with pytest.raises(InterruptedError):
            create_missing(store)
        assert_consistent(run(store.secrets))


@pytest.mark.slow
@pytest.mark.parametrize("rival_writes", [1, 2, 9, 10, 12, 13, 16])
def test_run_adopts_what_a_concurrent_run_has_written(rival_writes: int) -> None:
    secrets: dict[str, Secret] = {}

    def rival() -> None:
        secrets.update(list(run(dict(secrets)).items())[:rival_writes])

    for call in FIRST_RUN_CALLS:
        secrets.clear()
        create_missing(MemoryStore(secrets, {call: rival}))
        assert_consistent(secrets)


@pytest.mark.parametrize("name", [*POD_SECRETS, "segue-operator-tls"])
def test_deleted_secret_is_created_to_match_the_others(name: str) -> None:
    secrets = run({})
    del secrets[name]
    assert_consistent(run(secrets))


def test_api_key_chosen_by_the_user_is_admitted() -> None:
    assert_consistent(run({"segue-api-key": {"api-key": b"sk-chosen\n"}}))


def test_uploaded_folder_gets_no_second_ca_or_api_key(tmp_path: Path) -> None:
    uploaded = load_or_create(tmp_path)
    assert run(dict(uploaded)) == uploaded
    assert set(run(load_or_create(tmp_path, production=True))) == set(SECRET_NAMES) - {"segue-api-key"}


@pytest.mark.parametrize("has_stale_ca", [False, True])
@pytest.mark.parametrize("name", ["segue-router-tls", "segue-etcd-client-tls"])
def test_missing_certificate_of_another_ca_fails_before_writing(tmp_path: Path, name: str, has_stale_ca: bool) -> None:
    secrets = run((run({}) if has_stale_ca else {}) | load_or_create(tmp_path))
    del secrets[name], secrets["segue-tenant"]
    before = dict(secrets)
    with pytest.raises(SecretsError, match=f"cannot issue {name},.*run `segue secrets`"):
        run(secrets)
    assert secrets == before


@pytest.mark.parametrize("name", ["segue-ca", "segue-api-key", "segue-keys", "segue-worker-s3", "segue-worker-tls"])
@pytest.mark.parametrize("secret", [{}, {"tls.crt": b"private", "tls.key": b"private", "api-key": b"private\xff"}])
def test_damaged_secret_is_reported_without_its_value(name: str, secret: Secret) -> None:
    with pytest.raises(SecretsError, match=f"Secret {name} has no .*delete it") as failure:
        run({name: secret})
    assert "private" not in str(failure.value)
