"""Registers the subcommands of `segue sim`."""

from __future__ import annotations

import typer

from segue_cli.sim import fuzz, run

app = typer.Typer(
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Simulate a cluster without a GPU: run fault scenarios or fuzz the controller.",
)

app.command("run")(run.run)
app.command("fuzz")(fuzz.fuzz)
