"""The formats of the keys file, and its errors."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from segue_ingress.tenants.keys_file import KeysFileError, Limits, parse

DIGEST = hashlib.sha256(b"sk-1").hexdigest()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", '"sk-1" = "alice"'),
        ("a.toml", '[keys]\nsk-1 = "alice"'),
        ("a.toml", f'"SHA256:{DIGEST.upper()}" = "alice"'),
        ("a.json", '{"sk-1": "alice"}'),
        ("a.json", '{"keys": {"sk-1": "alice"}}'),
    ],
)
def test_formats(name: str, text: str) -> None:
    assert parse(Path(name), text).keys == {DIGEST: "alice"}


def test_limits_are_optional() -> None:
    file = parse(Path("a.toml"), 'a = "alice"\nb = "bob"\n[limits.alice]\ntokens_per_minute = 5')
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
        ("a.toml", '"sha256:sk-1" = "a"', "64 hex digits"),
        ("a.toml", f'"sha256:{DIGEST}" = "a"\n"sk-1" = "b"', "share a key"),
        ("a.toml", "[keys]\n[limit.a]\ntokens_per_minute = 1", "outside the tables"),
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
