"""`segue keys`, checked by loading its file as the ingress does."""

from __future__ import annotations

import errno
import json
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner

from segue.continuation import tenancy
from segue.secrets.api_keys import key_digest
from segue_cli.keys.app import app
from segue_cli.keys.editor import KeysInFile
from segue_ingress.tenants import Tenants
from segue_ingress.tenants.keys_file import KeysFile, Limits, parse

FILE = Path("keys.toml")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SEGUE_INGRESS_KEYS_FILE", raising=False)


def keys(command: str) -> str:
    result = CliRunner().invoke(app, command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


def error_of(command: str) -> str:
    result = CliRunner().invoke(app, command, catch_exceptions=False)
    assert (result.exit_code, result.stdout) == (1, "")
    return result.stderr


def load() -> KeysFile:
    return parse(FILE, FILE.read_text())


@pytest.mark.parametrize("path", [FILE, Path("new/keys.json")])
def test_a_created_key_works_and_is_not_stored(path: Path) -> None:
    key = keys(f"create alice --file {path}")
    assert Tenants(bytes(32), path).authenticate(f"Bearer {key}").id == "alice"
    assert key not in path.read_text() + keys(f"list --file {path}")
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(path.parent.iterdir()) == [path]


def test_only_a_new_file_gets_the_hint_on_how_to_use_it() -> None:
    hint = "start the cluster with `segue up --keys keys.toml`"
    assert hint in CliRunner().invoke(app, "create alice").stderr
    assert hint not in CliRunner().invoke(app, "create bob").stderr


def test_keys_are_revoked_by_id_by_value_or_by_tenant() -> None:
    _, second, *others = [keys(f"create {tenant}") for tenant in ("alice", "alice", "bob", "bob")]
    first_id = json.loads(keys("list --json"))[0]["keys"][0]
    assert first_id in keys("list")
    keys(f"revoke {first_id}")
    keys(f"revoke {second}")
    assert list(load().keys) == [key_digest(key) for key in others]
    keys("revoke --tenant bob")
    assert load().keys == {}


def test_limits_change_one_at_a_time() -> None:
    for tenant in ("a@example.org", "bob"):
        keys(f"create {tenant}")
        keys(f"limit {tenant} --requests-per-minute 5 --tokens-per-minute 100")
    keys("limit bob --requests-per-minute none --concurrent-requests 2")
    assert load().limits == {
        "a@example.org": Limits(requests_per_minute=5, tokens_per_minute=100),
        "bob": Limits(tokens_per_minute=100, concurrent_requests=2),
    }
    keys("limit bob --tokens-per-minute none --concurrent-requests none")
    assert list(load().limits) == ["a@example.org"]
    keys("limit bob --stored-response-bytes 2TiB")
    assert load().limits["bob"] == Limits(stored_response_bytes=2 << 40)


@pytest.mark.parametrize("path", [FILE, Path("keys.json")])
def test_an_expiry_is_set_changed_and_removed_and_survives_other_edits(path: Path) -> None:
    def alice() -> dict[str, object]:
        return json.loads(keys(f"list --json --file {path}"))[0]

    first = keys(f"create alice --expires 2999-01-01 --file {path}")
    second = keys(f"create alice --file {path}")
    ids = [key_digest(key)[:12] for key in (first, second)]
    keys(f"limit alice --requests-per-minute 5 --file {path}")
    assert alice()["expires"] == {ids[0]: "2999-01-01T00:00:00Z"}

    keys(f"expire {second} 2998-01-01T02:00+02:00 --file {path}")
    keys(f"expire {ids[0]} never --file {path}")
    assert (alice()["keys"], alice()["expires"]) == (ids, {ids[1]: "2998-01-01T00:00:00Z"})
    keys(f"revoke {second} --file {path}")
    assert "expires" not in path.read_text()


@pytest.mark.parametrize(("period", "hours"), [("30d", 720), ("12h", 12)])
def test_an_expired_key_is_marked_and_can_be_renewed_for_a_period(period: str, hours: int) -> None:
    digest = key_digest("trial")
    FILE.write_text(f'[keys]\n"sha256:{digest}" = {{tenant = "alice", expires = 2020-01-01}} # Intern\n')
    assert "2020-01-01T00:00:00Z (expired)" in keys("list")
    before = datetime.now(UTC).replace(microsecond=0)
    keys(f"expire trial {period}")
    assert before <= load().expiries[digest] - timedelta(hours=hours) <= datetime.now(UTC)
    assert "(expired)" not in keys("list") and "# Intern" in FILE.read_text()


def test_a_tenant_is_limited_to_models_until_all_are_allowed_again() -> None:
    keys("create alice")
    keys("limit alice --models 'Qwen/Qwen3-8B, small' --models large")
    keys("limit alice --requests-per-minute 5")
    assert load().limits == {"alice": Limits(requests_per_minute=5, models=("Qwen/Qwen3-8B", "small", "large"))}
    assert "Qwen/Qwen3-8B,small,large" in keys("list")
    keys("limit alice --models all")
    assert load().limits == {"alice": Limits(requests_per_minute=5)}


def test_an_empty_list_of_models_survives_an_edit() -> None:
    keys("create alice")
    FILE.write_text(FILE.read_text() + "[limits.alice]\nmodels = []\n")
    keys("create bob")
    assert load().limits == {"alice": Limits(models=())}


@pytest.mark.parametrize("heading", ["", "[keys]\n"])
def test_a_handwritten_file_is_hashed_and_keeps_its_comments(heading: str) -> None:
    old_key = "sk-7f3a9c1e5b2d48f6a0c4"
    FILE.write_text(f'# Production\n{heading}{old_key} = "alice"\n[limits.alice]\ntokens_per_minute = 9 # Trial')
    key = keys("create bob")
    assert load() == KeysFile(
        keys={key_digest(old_key): "alice", key_digest(key): "bob"},
        limits={"alice": Limits(tokens_per_minute=9)},
        plaintext_keys=0,
    )
    assert "# Production" in FILE.read_text() and "# Trial" in FILE.read_text()


def test_a_symlink_is_followed() -> None:
    FILE.symlink_to("real.toml")
    keys("create alice")
    assert FILE.is_symlink() and load().keys


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("create ''", "not a tenant id"),
        ("revoke", "either a key or --tenant"),
        ("revoke ''", "no such key"),
        ("revoke --tenant bob", "no key of tenant 'bob'"),
        ("limit bob --tokens-per-minute 1", "no tenant 'bob'"),
        ("limit alice --tokens-per-minute 0", "not a limit"),
        ("limit alice --stored-response-bytes lots", "not a size"),
        ("limit alice --stored-response-bytes 1,5GiB", "not a size"),
        ("limit alice --models none", "not a list of models"),
        ("limit alice --models ''", "not a list of models"),
        ("limit alice --models 'Qwen/*'", "not a list of models"),
        ("create bob --expires 30", "not a time"),
        ("create bob --expires 99999999999d", "not a time"),
        ("create bob --expires 2020-01-01", "not in the future"),
        ("expire unknown 30d", "no such key"),
        ("limit alice", "give --requests-per-minute"),
        ("list --file other.toml", "segue keys create"),
        ("create bob --file keys.toml/nested", "cannot be written"),
    ],
)
def test_mistakes_change_nothing(command: str, message: str) -> None:
    keys("create alice")
    before = FILE.read_text()
    assert message in error_of(command)
    assert FILE.read_text() == before


def test_a_broken_file_is_not_overwritten() -> None:
    FILE.write_text("[keys")
    assert "not valid TOML" in error_of("create alice")
    assert FILE.read_text() == "[keys"


def test_a_full_disk_leaves_the_old_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def fsync(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    keys("create alice")
    monkeypatch.setattr(os, "fsync", fsync)
    assert "No space left" in error_of("create bob")
    assert list(load().keys.values()) == ["alice"] and list(Path().iterdir()) == [FILE]


def test_concurrent_edits_are_all_kept() -> None:
    def add(number: int) -> None:
        KeysInFile(FILE).edit(lambda draft: draft.keys.update({key_digest(str(number)): "alice"}), create=True)
        assert key_digest(str(number)) in load().keys

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(16)))
    assert len(load().keys) == 16


def test_the_owner_id_in_a_log_leads_to_the_keys_to_revoke(monkeypatch: pytest.MonkeyPatch) -> None:
    secret = b"\xab" * 32
    monkeypatch.setenv("SEGUE_TENANT_SECRET", secret.hex())
    keys("create alice")
    key = keys("create bob")
    owner = tenancy.owner(Tenants(secret, FILE).authenticate(f"Bearer {key}").salt)
    (found,) = json.loads(keys(f"list --owner {owner} --json"))
    keys(f"revoke --tenant {found['tenant']}")
    assert list(load().keys.values()) == ["alice"]
    assert "no tenant with owner id" in error_of(f"list --owner {owner}")


def test_an_existing_key_is_added_as_its_digest() -> None:
    key = "managedByOperationsTeam"
    added = CliRunner().invoke(app, "add alice --expires 30d", input=f"{key}\r\n")
    assert added.exit_code == 0 and key not in added.output + FILE.read_text()
    assert Tenants(bytes(32), FILE).authenticate(f"Bearer {key}").id == "alice"

    before = load()
    for text, message in ((key, "already has"), ("", "one key"), ("a\nb", "one key"), ("sha256:ab", "not its digest")):
        refused = CliRunner().invoke(app, "add bob", input=text)
        assert refused.exit_code == 1 and message in refused.stderr
    assert load() == before and list(before.expiries) == [key_digest(key)]


def test_memory_only_outlasts_other_edits_and_leaves_no_entry_when_it_is_removed() -> None:
    keys("create alice")
    keys("limit alice --memory-only")
    keys("limit alice --requests-per-minute 5")
    keys("revoke --tenant alice")
    key = keys("create alice")
    assert Tenants(bytes(32), FILE).authenticate(f"Bearer {key}").memory_only
    assert "memory-only" in keys("list")
    assert json.loads(keys("list --json"))[0]["memory_only"] is True

    keys("limit alice --no-memory-only")
    assert load().limits["alice"] == Limits(requests_per_minute=5)
    assert "memory_only" not in FILE.read_text()  # An older ingress would refuse the file.


def test_a_key_for_a_misspelt_memory_only_tenant_says_that_its_prompts_are_stored() -> None:
    def is_noted(command: str) -> bool:
        return "not memory-only" in CliRunner().invoke(app, command, catch_exceptions=False).stderr

    assert not is_noted("create alice")
    assert not is_noted("create bob")  # No tenant is memory-only yet.
    keys("limit alice --memory-only")
    keys("revoke --tenant alice")
    assert not is_noted("create alice")
    assert not is_noted("create bob")
    assert is_noted("create Alice")
