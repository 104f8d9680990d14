"""API keys, tenants and salts."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from libs.continuation.errors import IdentityError
from libs.continuation.tenancy import salt
from libs.service.errors import StartError
from services.ingress.errors import ApiError
from services.ingress.tenants import Tenants, read_keys

SECRET = bytes(range(32))


def test_without_keys_every_request_gets_the_default_tenant() -> None:
    tenants = Tenants(SECRET, None)
    for header in (None, "", "Bearer anything", "Basic eA=="):
        assert tenants.authenticate(header).id == "default"
        assert tenants.authenticate(header).salt == salt("default", SECRET)


def test_several_keys_can_share_a_tenant() -> None:
    tenants = Tenants(SECRET, {"old": "alice", "new": "alice", "b": "bob"})
    assert tenants.authenticate("Bearer old") == tenants.authenticate("bearer  new")
    assert tenants.authenticate("Bearer b").salt != tenants.authenticate("Bearer old").salt
    for header in (None, "", "old", "Basic old", "Bearer", "Bearer ol", "Bearer old2"):
        with pytest.raises(ApiError) as error:
            tenants.authenticate(header)
        assert error.value.status == 401


def test_repr_hides_the_salt() -> None:
    tenant = Tenants(SECRET, None).authenticate(None)
    assert tenant.salt not in repr(tenant)


def test_short_secrets_are_refused() -> None:
    with pytest.raises(IdentityError):
        Tenants(b"short", None)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", '"sk-1" = "alice"'),
        ("b.toml", '[keys]\nsk-1 = "alice"'),
        ("c.json", '{"sk-1": "alice"}'),
        ("d.json", '{"keys": {"sk-1": "alice"}}'),
    ],
)
def test_keys_file_formats(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert read_keys(tmp_path / name) == {"sk-1": "alice"}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", "sk-1"),
        ("b.json", "{"),
        ("c.json", "[]"),
        ("d.json", '{"sk-1": ""}'),
        ("e.json", '{"sk-1": 3}'),
        ("f.toml", ""),
    ],
)
def test_keys_file_errors_do_not_reveal_keys(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(StartError) as error:
        read_keys(tmp_path / name)
    assert "sk-1" not in str(error.value)


def test_missing_keys_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(StartError, match="cannot be read"):
        read_keys(tmp_path / "nowhere.toml")


DIGEST = hashlib.sha256(b"sk-1").hexdigest()


def test_digest_authenticates_its_key_but_is_not_a_key(tmp_path: Path) -> None:
    unset = hashlib.sha256(b"").hexdigest()  # the documented command, run without $KEY
    (tmp_path / "keys.toml").write_text(f'"sha256:{DIGEST}" = "alice"\n"sha256:{unset}" = "bob"')
    tenants = Tenants(SECRET, read_keys(tmp_path / "keys.toml"))
    assert tenants.authenticate("Bearer sk-1").id == "alice"
    for key in (DIGEST, f"sha256:{DIGEST}", ""):
        with pytest.raises(ApiError):
            tenants.authenticate(f"Bearer {key}")


@pytest.mark.parametrize(
    ("text", "reason"),
    [('"sha256:sk-1" = "a"', "64 hex digits"), (f'"sha256:{DIGEST}" = "a"\n"sk-1" = "b"', "share a key")],
)
def test_invalid_digests_fail_the_start(tmp_path: Path, text: str, reason: str) -> None:
    (tmp_path / "keys.toml").write_text(text)
    with pytest.raises(StartError, match=reason) as error:
        read_keys(tmp_path / "keys.toml")
    assert "sk-1" not in str(error.value)
