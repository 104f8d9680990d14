"""docs/settings.md matches the settings classes."""

import json
import re
from pathlib import Path

import pytest

from docs.generate_settings import OUTPUT, render
from k8s.schema import SETTINGS
from segue.service.settings import SERVICES
from segue.service.settings_loader import load

SHARED_VALUES = {
    "otlp_endpoint": "http://collector:4317",
    "log_level": "debug",
    "log_format": "json",
    "tls_cert_file": "tls.crt",
    "tls_key_file": "tls.key",
    "tls_ca_file": "ca.crt",
    "insecure": True,
    "keepalive_s": 21,
    "startup_wait_s": 61,
    "shutdown_grace_s": 31,
    "shutdown_delay_s": 1,
    "tenant_secret": "0123456789abcdef" * 4,
}


def test_settings_reference_is_current() -> None:
    assert OUTPUT.read_text().splitlines() == render().splitlines(), "run `make docs`"


@pytest.mark.parametrize("source", ["file", "environment"])
@pytest.mark.parametrize("service", SERVICES)
def test_every_service_accepts_every_shared_setting(service: str, source: str, tmp_path: Path) -> None:
    assert set(re.findall(r"`(\w+)` \*shared\*", OUTPUT.read_text())) == set(SHARED_VALUES)
    settings = SETTINGS[service]
    addresses = {name: "127.0.0.1:7000" for name in ("catalog", "routers") if name in settings.model_fields}
    environment = {settings.variable(name): value for name, value in addresses.items()}
    if source == "file":
        file = tmp_path / "segue.toml"
        file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in SHARED_VALUES.items()))
        environment["SEGUE_CONFIG"] = str(file)
    else:
        environment |= {f"SEGUE_{name.upper()}": str(value) for name, value in SHARED_VALUES.items()}
    own = {name: value for name, value in SHARED_VALUES.items() if name in settings.model_fields}
    assert load(settings, [], environment) == settings(**addresses, **own)
