"""The environment variables that the services read."""

from k8s.schema import SETTINGS
from segue.service.settings import SHARED_SETTINGS


def known_variables(*services: str) -> set[str]:
    """Return the names of all environment variables that these services read."""
    names = {"SEGUE_CONFIG"}
    for settings in (SETTINGS[service] for service in services):
        names |= {settings.variable(name) for name in settings.model_fields}
        names |= {f"SEGUE_{name.upper()}" for name in SHARED_SETTINGS if name in settings.model_fields}
    return names
