"""The simulator's command line, which `make sim` runs."""

from __future__ import annotations

import typer

from tests.simulator.commands import fuzz, run

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help="Simulate a cluster without a GPU: run fault scenarios or fuzz the state machines.",
)

app.command("run")(run.run)
app.command("fuzz")(fuzz.fuzz)

if __name__ == "__main__":
    app(prog_name="python -m tests.simulator")
