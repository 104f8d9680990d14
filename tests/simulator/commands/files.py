"""Loads the simulator's built-in scenarios, and loads and saves schedule files."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

from tests.simulator.core.schedule import Schedule, ScheduleError
from tests.simulator.core.schedule_json import parse, render


def scenarios() -> dict[str, str]:
    """Return the JSON text of each built-in scenario, by name."""
    folder = resources.files("tests.simulator") / "scenarios"
    entries = {entry.name[: -len(".json")]: entry for entry in folder.iterdir() if entry.name.endswith(".json")}
    return {name: entries[name].read_text() for name in sorted(entries)}


def load(name_or_path: str) -> Schedule:
    """Load a built-in scenario or a schedule file. Raises `ScheduleError` if it is missing or invalid."""
    built_in = scenarios()
    if name_or_path in built_in:
        return parse(built_in[name_or_path])
    path = Path(name_or_path)
    if not path.is_file():
        raise ScheduleError(name_or_path, f"no such file or scenario; the scenarios are {', '.join(built_in)}")
    try:
        return parse(path.read_text())
    except ScheduleError as error:
        raise ScheduleError(name_or_path, str(error)) from error
    except (OSError, UnicodeDecodeError) as error:
        raise ScheduleError(name_or_path, f"cannot be read: {error}") from error


def save(schedule: Schedule, folder: Path) -> Path:
    """Write the schedule to `folder/NAME.json` and return that path."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{schedule.name}.json"
    path.write_text(render(schedule))
    return path
