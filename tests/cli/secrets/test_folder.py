"""`segue secrets` completes its folder and overwrites only certificates. tests/k8s covers the upload."""

import json
import shutil
from datetime import timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner

from segue.secrets.api_keys import key_digest
from segue.secrets.certificates import Authority
from segue.secrets.definitions import POD_SECRETS, Secret, SecretsError
from segue.service.access import Role
from segue_cli.__main__ import app
from segue_cli.secrets.folder import load_or_create


def changes(old: dict[str, Secret], new: dict[str, Secret]) -> set[tuple[str, str]]:
    return {(name, key) for name in old for key in old[name] if old[name][key] != new[name][key]}


def test_prints_the_secrets_that_pods_need(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["secrets", "--dir", str(tmp_path), "--print"])
    printed = {item["metadata"]["name"]: set(item["data"]) for item in json.loads(result.stdout)["items"]}
    assert printed == POD_SECRETS
    assert set(load_or_create(tmp_path, production=True)) == {"segue-tenant", "segue-keys"}


def test_every_access_key_is_random(tmp_path: Path) -> None:
    secrets = [secret for folder in ("one", "two") for secret in load_or_create(tmp_path / folder).values()]
    # Each of the two folders has keys for three users: root, catalog and worker.
    assert len({secret["access-key"] for secret in secrets if "access-key" in secret}) == 2 * 3


def test_folder_layout_matches_existing_backups(tmp_path: Path) -> None:
    load_or_create(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {
        *("tenant.secret", "keys.toml", "api-key", "ca", "etcd-ca", "operator", "viewer"),
        *(f"segue-{user}-s3" for user in ("root", "catalog", "worker")),
        *(f"segue-{name}-tls" for name in ("ingress", "router", "worker", "catalog", "minio", "etcd", "etcd-client")),
    }


def test_api_key_and_ca_keys_stay_in_private_files(tmp_path: Path) -> None:
    uploaded = b"".join(value for secret in load_or_create(tmp_path).values() for value in secret.values()).decode()
    assert key_digest((tmp_path / "api-key").read_text()) in uploaded
    assert not any((tmp_path / name).read_text() in uploaded for name in ("api-key", "ca/ca.key", "etcd-ca/ca.key"))
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path.is_file()} == {0o600}


def test_rerun_renews_only_expiring_certificates_unless_asked(tmp_path: Path) -> None:
    first = load_or_create(tmp_path)
    assert load_or_create(tmp_path) == first

    authority = Authority((tmp_path / "ca/ca.crt").read_bytes(), (tmp_path / "ca/ca.key").read_bytes())
    expiring = authority.issue_role(Role.ROUTER, timedelta(days=10))
    expiring.write(tmp_path / "segue-router-tls")
    first["segue-router-tls"] = expiring.files
    pair = ("tls.crt", "tls.key")
    assert changes(first, load_or_create(tmp_path)) == {("segue-router-tls", key) for key in pair}
    renewed = load_or_create(tmp_path, renew=True)
    assert changes(first, renewed) == {(name, key) for name in first if name.endswith("-tls") for key in pair}


@pytest.mark.parametrize("name", ["tenant.secret", "keys.toml", "ca/ca.key", "segue-worker-s3/secret-key"])
def test_damaged_file_is_not_replaced(tmp_path: Path, name: str) -> None:
    load_or_create(tmp_path)
    (tmp_path / name).write_text("damaged")
    with pytest.raises(SecretsError, match="restore it"):
        load_or_create(tmp_path)
    assert (tmp_path / name).read_text() == "damaged"


@pytest.mark.parametrize("name", ["tenant.secret", "keys.toml", "ca", "etcd-ca"])
def test_lost_secret_is_not_generated_again(tmp_path: Path, name: str) -> None:
    load_or_create(tmp_path)
    shutil.move(tmp_path / name, tmp_path / "lost")
    with pytest.raises(SecretsError, match=f"{name}.*restore it"):
        load_or_create(tmp_path)
    assert not (tmp_path / name).exists()
