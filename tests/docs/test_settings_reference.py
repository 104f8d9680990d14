"""docs/settings.md matches the settings classes."""

from docs.generate_settings import OUTPUT, render


def test_settings_reference_is_current() -> None:
    assert OUTPUT.read_text().splitlines() == render().splitlines(), "run `make docs`"
