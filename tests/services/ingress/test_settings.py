"""Beyond loopback, the ingress needs both TLS and API keys, unless it is told otherwise."""

from __future__ import annotations

import pytest

from segue.service.settings_loader import SettingsError, load
from segue_ingress.settings import IngressSettings

TLS = "--tls-cert-file=a --tls-key-file=b --tls-ca-file=c"


def load_with(flags: str, routers: str = "r:1", catalog: str = "c:1") -> IngressSettings:
    argv = f"--routers={routers} --catalog={catalog} {flags}".split()
    return load(IngressSettings, argv, {"SEGUE_INGRESS_TENANT_SECRET": "5e" * 32})


@pytest.mark.parametrize(("flags", "missing"), [("--keys-file=k", "TLS"), (TLS, "API keys")])
def test_unprotected_port_is_refused(flags: str, missing: str) -> None:
    with pytest.raises(SettingsError, match=f"without {missing}.*--insecure"):
        load_with(f"--listen=0.0.0.0:1 {flags}")


@pytest.mark.parametrize(
    ("listen", "flags"),
    [
        ("0.0.0.0:1", f"--keys-file=k {TLS}"),
        ("0.0.0.0:1", "--insecure"),
        ("[::1]:1", ""),
        ("localhost:1", "--metrics-listen=0.0.0.0:2"),
    ],
)
def test_protected_or_deliberately_open_port_is_accepted(listen: str, flags: str) -> None:
    assert load_with(f"--listen={listen} {flags}").listen == listen


def test_keys_suffice_only_if_every_router_and_catalog_is_on_loopback() -> None:
    local = "127.0.0.1:1"
    assert not load_with("--listen=0.0.0.0:1 --keys-file=k", routers=local, catalog=local).needs_tls()
    with pytest.raises(SettingsError, match="without API keys"):
        load_with("--listen=0.0.0.0:1", routers=local, catalog=local)
    with pytest.raises(SettingsError, match="without TLS"):
        load_with("--listen=0.0.0.0:1 --keys-file=k", routers=f"{local},r:1", catalog=local)
    with pytest.raises(SettingsError, match="without TLS"):
        load_with("--listen=0.0.0.0:1 --keys-file=k", routers=local, catalog=f"{local},c:1")
