"""The formats of the keys file, and its errors."""

from __future__ import annotations

import base64
import hashlib
import json
import random
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from segue_ingress.tenants.keys_file import KeysFileError, Limits, parse, read_text
from segue_ingress.tenants.plaintext_keys import looks_generated
from tests.support.keys import toml_entries

KEY = "sk-1f3a9c7e5b2d48f6a0c4"
DIGEST = hashlib.sha256(KEY.encode()).hexdigest()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", f'"{KEY}" = "alice"'),
        ("a.toml", f'[keys]\n{KEY} = "alice"'),
        ("a.toml", f'"SHA256:{DIGEST.upper()}" = "alice"'),
        ("a.json", json.dumps({KEY: "alice"})),
        ("a.JSON", json.dumps({"keys": {KEY: "alice"}})),
    ],
)
def test_formats(name: str, text: str) -> None:
    assert parse(Path(name), text).keys == {DIGEST: "alice"}


@pytest.mark.parametrize(
    "key", ["3f2b8c1e-9d4a-4e7b-a6c5-0b1d2e3f4a5b", "sk-QwZrTpLmXkVbNhGfDsAjUeYo", "qzxkvbnrhgfdsajueyoplmwtcirxzqkv"]
)
def test_a_random_key_may_be_in_plaintext(key: str) -> None:
    assert parse(Path("a.json"), json.dumps({key: "alice"})).plaintext_keys == 1


@pytest.mark.parametrize(("name", "text"), [("a.toml", f'{KEY} = "alice"\r\n'), ("a.json", f'{{"{KEY}": "alice"}}')])
def test_a_byte_order_mark_changes_nothing(tmp_path: Path, name: str, text: str) -> None:
    path = tmp_path / name
    path.write_text(text, encoding="utf-8-sig")
    assert parse(path, read_text(path)).keys == {DIGEST: "alice"}


@pytest.mark.parametrize(
    "expires", ["2027-07-01", '"2027-07-01"', "2027-07-01T00:00:00", "2027-07-01T02:00:00+02:00", '"2027-07-01T00:00Z"']
)
def test_an_expiry_is_a_date_or_a_time_and_is_in_utc_by_default(expires: str) -> None:
    file = parse(Path("a.toml"), f'"sha256:{DIGEST}" = {{tenant = "alice", expires = {expires}}}')
    assert (file.keys, file.expiries) == ({DIGEST: "alice"}, {DIGEST: datetime(2027, 7, 1, tzinfo=UTC)})


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f'{KEY} = {{tenant = "alice", expires = "30d"}}', r"needs a time .* for `expires` \(line 1\)"),
        (f'{KEY} = {{tenant = "alice", expires = 1814400000}}', "needs a time"),
        (f'{KEY} = {{tenant = "alice", expires = "9999-12-31T23:00-05:00"}}', "needs a time"),
        (f'{KEY} = {{tenant = "alice", expiry = 2027-07-01}}', "a field other than `tenant` and `expires`"),
        (f'{KEY} = {{tenant = "alice", models = ["m"]}}', "a field other than"),
        (f"{KEY} = {{expires = 2027-07-01}}", "not of the form"),
        (f'{KEY} = "alice"\n"sha256:{DIGEST}" = {{tenant = "alice", expires = 2027-07-01}}', "repeats a key"),
        (f'{KEY} = "alice"\nlimits.alice.models = "m"', "needs a list of whole names"),
        (f'{KEY} = "alice"\nlimits.alice.models = ["Qwen/*"]', "needs a list of whole names"),
    ],
)
def test_a_mistaken_restriction_is_refused_and_never_ignored(text: str, reason: str) -> None:
    with pytest.raises(KeysFileError, match=reason) as error:
        parse(Path("a.toml"), text)
    assert KEY not in str(error.value)


def test_limits_are_optional() -> None:
    file = parse(Path("a.toml"), toml_entries({"a": "alice", "b": "bob"}) + "[limits.alice]\ntokens_per_minute = 5")
    assert (file.limits_of("alice"), file.limits_of("bob")) == (Limits(tokens_per_minute=5), Limits())


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("a.toml", "[sk-1]\n[sk-1]\n", r"not valid TOML \(line 2\)"),
        ("a.json", "{", "not valid JSON"),
        ("a.json", "[]", "no table `keys`"),
        ("a.toml", "", "no table `keys`"),
        ("a.json", '{"sk-1": ""}', "not of the form"),
        ("a.json", '{"sk-1": 3}', "not of the form"),
        ("a.json", r'{"sk-1": "\ud800"}', "not of the form"),
        ("a.toml", f'[keys]\n# alice\nalice = "sha256:{DIGEST}"', r"in place of a tenant \(line 3\)"),
        ("a.toml", f'"sha256:{DIGEST}" = "SHA256:{DIGEST}"', "in place of a tenant"),
        ("a.toml", f'alice = "{KEY}"', r"\(line 1\) whose name would be an API key"),
        ("a.json", f'{{"{KEY}": "alice",\n"comment": "sk-1 is old"}}', r"\(line 2\) whose name would be an API key"),
        *(
            ("a.json", json.dumps({name: "alice"}), "easy to guess")
            for name in ("sk-1", "research-cluster-2027", "managedByOperationsTeam", "1a 2b and other words", "1a" * 20)
        ),
        *(
            ("a.json", json.dumps({name: "alice"}), "easy to guess")
            for name in ("team-b2b-e2e-testing", "REPLACE_WITH_your_api_key", "sk-1234567890abcdef1234567890abcdef")
        ),
        ("a.toml", f'"a1b2-c3d4-e5f6-production" = "{DIGEST}"', "in place of a tenant"),
        ("a.toml", f'"sha256-{DIGEST}" = "a"', r"\(line 1\) that is not of the form"),
        ("a.toml", '"sha256:sk-1" = "a"', r"\(line 1\) that is not 64 hex digits"),
        ("a.toml", f'"sha256:{DIGEST}" = "a"\n"{KEY}" = "b"', "share a key"),
        ("a.toml", "[keys]\n[limit.a]\ntokens_per_minute = 1", r"\(line 2\) outside the tables"),
        ("a.toml", "[keys]\n[limits]\ntokens_per_minute = 1", "limits.TENANT"),
        ("a.toml", '[keys]\n[limits.a]\nsk-1 = "a"', "a limit other than"),
        *(
            ("a.toml", f"[keys]\n[limits.a]\ntokens_per_minute = {value}", "needs an integer")
            for value in ("0", "-1", "1.5", "true", "nan", '"sk-1"', "9" * 20)
        ),
    ],
)
def test_errors_give_a_reason_and_reveal_no_key(name: str, text: str, reason: str) -> None:
    with pytest.raises(KeysFileError, match=reason) as error:
        parse(Path(name), text)
    assert "sk-1" not in str(error.value)


SHAPES: dict[str, Callable[[bytes], str]] = {
    "hex": bytes.hex,
    "hex with a prefix": lambda data: f"sk-{data.hex()}",
    "UUID": lambda data: str(uuid.UUID(bytes=data, version=4)),
    "base32": lambda data: base64.b32encode(data + hashlib.sha256(data).digest()[:4]).decode(),
    "base64": lambda data: base64.b64encode(data).decode(),
    "base64 for URLs": lambda data: base64.urlsafe_b64encode(data).decode().rstrip("="),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_at_most_one_generated_key_in_ten_thousand_needs_a_digest(shape: str) -> None:
    rng = random.Random(0)
    keys = (SHAPES[shape](rng.randbytes(16)) for _ in range(100_000))
    assert len([key for key in keys if not looks_generated(key)]) <= 10


@pytest.mark.parametrize(
    "key",
    ["HY-pTROrvkihrmuWaBw0-Q", "83920571-6648-4092-9371-50ecab274196", "sk-7305918264470193856adfceb2904817"],
)
def test_a_generated_key_needs_no_changes_between_kinds_of_character(key: str) -> None:
    assert parse(Path("a.json"), json.dumps({key: "alice"})).plaintext_keys == 1


@pytest.mark.parametrize(
    "name",
    [
        "ChangeMeBeforeProduction",
        "Research-Cluster-20270701",
        "vLLM-GPU-cluster-staging",
        "Acme-Corp-CRM-prod-2027",
        "MySuperSecretPassword123",
        "sk-proj-XXXXXXXXXXXXxxxxxxxx",
        "thisisaplaceholderforteam2pleasechange",
        "deadbeef" * 4,
        "00112233445566778899aabbccddeeff",
        "00000000-0000-4000-8000-000000000000",
        "12345678-1234-1234-1234-123456789abc",
    ],
)
def test_a_name_or_a_placeholder_in_a_generators_shape_is_refused_with_the_remedy(name: str) -> None:
    with pytest.raises(KeysFileError, match=r"easy to guess.*segue keys add TENANT") as error:
        parse(Path("a.json"), json.dumps({name: "alice"}))
    assert name not in str(error.value)


@pytest.mark.parametrize("tenant", ["search ", " search", "search\t", "search\n", "search\u00a0"])
def test_whitespace_around_a_tenant_id_is_refused(tenant: str) -> None:
    for content in (
        {KEY: tenant},
        {KEY: {"tenant": tenant, "expires": "2027-07-01"}},
        {KEY: "search", "limits": {tenant: {"tokens_per_minute": 1}}},
    ):
        with pytest.raises(KeysFileError, match="whitespace around the tenant id") as error:
            parse(Path("a.json"), json.dumps(content))
        assert repr(tenant) in str(error.value)


@pytest.mark.parametrize("tenant", ["Search Team", "R&D (Zürich)", "研究", "a" * 200])
def test_any_other_printable_tenant_id_is_valid(tenant: str) -> None:
    assert parse(Path("a.json"), json.dumps({KEY: tenant})).keys == {DIGEST: tenant}
