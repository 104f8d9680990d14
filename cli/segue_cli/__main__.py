"""Declare the `segue` commands and their options."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from datetime import datetime
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperGroup

from segue.redaction import redact, redact_input
from segue.service.errors import StartError
from segue.service.settings import SettingsError
from segue_cli import up as up_command
from segue_cli.cache.app import app as cache_commands
from segue_cli.connection import ApiKey, ApiUrl, local_cluster
from segue_cli.dashboard.command import dashboard as dashboard_command
from segue_cli.decisions.app import app as decision_commands
from segue_cli.discovery import DEFAULT_STATE
from segue_cli.embedded.cluster import ClusterSpec, EngineName
from segue_cli.embedded.models import DEFAULT_MODEL, DEMO_MODEL
from segue_cli.embedded.remote import RemoteServer, find_server
from segue_cli.embedded.vllm import interpreter_problem
from segue_cli.keys.app import app as key_commands
from segue_cli.secrets.command import secrets as secrets_command
from segue_cli.top.command import top as top_command
from segue_ingress.tenants import keys_file


class _Commands(TyperGroup):
    """The root command, which keeps secrets out of the usage errors of all others."""

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except typer.TyperException as error:
            if error.message.startswith("Got unexpected extra argument"):
                error.message = "Got unexpected extra arguments. They are not shown, because one may be a key."
            error.message = redact(error.message)
            raise


app = typer.Typer(
    cls=_Commands,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help="Serve open-weight language models behind an OpenAI-compatible API, with a KV cache that outlives workers.",
)

# The headings in `segue --help`.
_TRY = "Try Segue on this machine"
_INSPECT = "Inspect a cluster"
_MANAGE = "Manage a cluster"

Models = Annotated[
    list[str] | None,
    typer.Option(
        "--model",
        metavar="MODEL",
        help="A Hugging Face model id, s3://BUCKET/PREFIX, a model folder, or tiny (random weights); may be repeated.",
        show_default=f"{DEFAULT_MODEL}, or the remote server's",
    ),
]
Workers = Annotated[
    int | None,
    typer.Option(min=1, max=64, metavar="N", help="Workers per model, at most 64.", show_default="2, or 1 with vLLM"),
]
Engine = Annotated[
    Literal["native", "vllm"], typer.Option(help="The built-in PyTorch engine, or vLLM for GPUs and large models.")
]
VllmPython = Annotated[
    str | None, typer.Option(metavar="FILE", help="The Python interpreter of the environment that has vLLM.")
]
VllmArgs = Annotated[
    str | None, typer.Option(metavar="TEXT", help="Engine arguments for vLLM, such as '--tensor-parallel-size 2'.")
]


def _device(value: str) -> str:
    if not re.fullmatch(r"auto|cpu|cuda(:\d+)?", value):
        raise typer.BadParameter(f"{value!r} is not a device: use auto, cpu, cuda or cuda:N")
    return value


Device = Annotated[str, typer.Option(metavar="DEVICE", callback=_device, help="auto, cpu, cuda or cuda:N.")]
Threads = Annotated[
    int | None,
    typer.Option(min=1, metavar="N", help="Compute threads per worker.", show_default="cores / workers"),
]
State = Annotated[Path, typer.Option(metavar="FOLDER", help="Folder for the cluster's data and logs.")]
Fresh = Annotated[bool, typer.Option("--fresh", help="Delete everything in the state folder first.")]
Otlp = Annotated[str | None, typer.Option(metavar="URL", help="OTLP/gRPC collector for traces, as http://HOST:PORT.")]


def _keys_file(path: Path | None) -> Path | None:
    """Check the file now, because the ingress starts only after the models are downloaded."""
    if path is not None:
        try:
            keys_file.parse(path, keys_file.read_text(path))
        except keys_file.KeysFileError as error:
            raise typer.BadParameter(f"{error}: correct it, or write a new one with `segue keys create`") from None
    return path


def _choose_engine(
    engine: EngineName, echo: bool, vllm_python: str | None, vllm_args: str | None
) -> tuple[EngineName, dict[str, str]]:
    """Check the engine options, and return the workers' engine and its settings."""
    if engine != "vllm":
        if vllm_python or vllm_args:
            raise typer.BadParameter("--vllm-python and --vllm-args need --engine vllm")
        return "echo" if echo else engine, {}
    if echo:
        raise typer.BadParameter("--echo runs no model: remove it or --engine vllm")
    python = vllm_python or os.environ.get("SEGUE_WORKER_VLLM_PYTHON") or sys.executable
    arguments = vllm_args or os.environ.get("SEGUE_WORKER_VLLM_ARGS", "")
    try:
        shlex.split(arguments)
    except ValueError as error:
        raise typer.BadParameter(f"{redact_input(arguments)!r}: {error}", param_hint="--vllm-args") from None
    if problem := interpreter_problem(os.path.expanduser(python)):  # noqa: PTH111 - keeps a "./" prefix
        raise typer.BadParameter(problem, param_hint="--vllm-python")
    return engine, {"vllm_python": python, "vllm_args": arguments}


def _require_torch(user: str) -> None:
    if find_spec("torch") is None:
        raise typer.BadParameter(
            f"{user} needs PyTorch, which this environment lacks: use `make up` or `make demo`, "
            "or install Segue's extra `native`"
        )


def _find_servers(engine: EngineName, urls: list[str], models: list[str], workers: int | None) -> list[RemoteServer]:
    """Check the remote engine's options, and ask each server for its model."""
    if (engine == "remote") != bool(urls):
        raise typer.BadParameter("--engine remote and --engine-url need each other, and exclude --echo")
    if urls and (workers or len(models) > 1):
        raise typer.BadParameter("each --engine-url gets one worker: remove --workers, and give at most one --model")
    try:
        return [asyncio.run(find_server(url, models[0] if models else None)) for url in dict.fromkeys(urls)]
    except (SettingsError, StartError) as error:
        raise typer.BadParameter(str(error), param_hint="--engine-url") from None


def _print_version(requested: bool) -> None:
    if requested:
        print(f"segue {metadata.version('segue')}")
        raise typer.Exit


@app.callback()
def _global_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    pass


@app.command(rich_help_panel=_TRY)
def up(
    model: Models = None,
    workers: Workers = None,
    engine: Annotated[
        Literal["native", "vllm", "remote"],
        typer.Option(help="The built-in PyTorch engine, vLLM for GPUs and large models, or running vLLM servers."),
    ] = "native",
    engine_url: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="A running `vllm serve`, for --engine remote; may be repeated."),
    ] = None,
    vllm_python: VllmPython = None,
    vllm_args: VllmArgs = None,
    device: Device = "auto",
    threads: Threads = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65_535,
            metavar="PORT",
            help="Port of the API; 0 chooses a free one.",
            show_default="8000, or a free one",
        ),
    ] = None,
    echo: Annotated[bool, typer.Option("--echo", help="Run echo workers, which need no model.")] = False,
    alias: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=ALIAS", help="A further name for a model, such as 'claude-*'; may be repeated."),
    ] = None,
    tokenizer: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=FILE", help="A tokenizer.json instead of the model's own; may be repeated."),
    ] = None,
    tool_call_parser: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=FORMAT", help="A tool call format instead of the detected one; may be repeated."),
    ] = None,
    chat_template: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=FILE", help="A chat template instead of the model's own; may be repeated."),
    ] = None,
    default_chat_template_kwargs: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=JSON", help="Default variables of a model's chat template; may be repeated."),
    ] = None,
    chat_template_date: Annotated[
        datetime | None,
        typer.Option(formats=["%Y-%m-%d"], help="The date that chat templates see.", show_default="today"),
    ] = None,
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            envvar="SEGUE_INGRESS_KEYS_FILE",
            callback=_keys_file,
            help="Require the API keys in this file from `segue keys`.",
            show_default="no key is required",
        ),
    ] = None,
    state: State = DEFAULT_STATE,
    fresh: Fresh = False,
    otlp: Otlp = None,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Stream the logs of all processes.")] = False,
) -> None:
    """Run a whole cluster on this machine until Ctrl-C."""
    engine_name, settings = _choose_engine(engine, echo, vllm_python, vllm_args)
    ingress_settings = {"keys_file": str(keys.absolute())} if keys else {}
    # There is only one router, so streams must outlast its restart.
    ingress_settings["router_wait_s"] = os.environ.get("SEGUE_INGRESS_ROUTER_WAIT_S") or "30"
    servers = _find_servers(engine_name, engine_url or [], model or [], workers)
    if engine_name == "native":
        _require_torch("the native engine")
        settings = {**settings, "quantization": os.environ.get("SEGUE_WORKER_QUANTIZATION") or "auto"}
    if chat_template_date:
        settings = {**settings, "chat_template_date": chat_template_date.date().isoformat()}
    spec = ClusterSpec(
        state=state.absolute(),
        models=tuple(model or [DEFAULT_MODEL]),
        workers=workers or (1 if engine == "vllm" else 2),
        device=device,
        threads=threads,
        port=up_command.default_port() if port is None else port,
        engine=engine_name,
        servers=tuple(servers),
        worker_settings=settings,
        model_options={
            "--alias": alias or (),
            "--chat-template": chat_template or (),
            "--default-chat-template-kwargs": default_chat_template_kwargs or (),
            "--tokenizer": tokenizer or (),
            "--tool-call-parser": tool_call_parser or (),
        },
        otlp_endpoint=otlp,
        ingress_settings=ingress_settings,
    )
    raise typer.Exit(up_command.run(spec, fresh=fresh, verbose=verbose))


@app.command(rich_help_panel=_TRY)
def chat(
    url: ApiUrl = None,
    model: Annotated[
        str | None, typer.Option(metavar="NAME", help="A served model.", show_default="the first one")
    ] = None,
    system: Annotated[str | None, typer.Option(metavar="TEXT", help="The system prompt.")] = None,
    temperature: Annotated[float, typer.Option(min=0, max=2, help="Sampling temperature; 0 is greedy.")] = 0.2,
    max_tokens: Annotated[int | None, typer.Option(min=1, metavar="N", help="Token limit of each answer.")] = None,
    api_key: ApiKey = "none",
) -> None:
    """Chat with a served model, and see how much of each prompt came from the KV cache."""
    # Importing the OpenAI client would slow every other command down.
    from segue_cli import chat as chat_command

    url = url or local_cluster("--url URL").api_url
    raise typer.Exit(chat_command.run(url, api_key, model, system, temperature, max_tokens))


@app.command(rich_help_panel=_TRY)
def demo(
    model: Annotated[str, typer.Option(metavar="MODEL", help="The model, as for `segue up`.")] = DEMO_MODEL,
    engine: Engine = "native",
    vllm_python: VllmPython = None,
    vllm_args: VllmArgs = None,
    device: Device = "auto",
    echo: Annotated[bool, typer.Option("--echo", help="Run a short version that needs no model.")] = False,
    threads: Threads = None,
    report: Annotated[
        Path, typer.Option(metavar="FOLDER", help="Folder for the JSON report, the chart and the log.")
    ] = Path("reports"),
) -> None:
    """Watch a conversation survive killed workers and a killed cluster, and check every token against transformers."""
    from segue_cli.demo import command

    engine_name, settings = _choose_engine(engine, echo, vllm_python, vllm_args)
    if not echo:
        _require_torch("the comparison with transformers")
    raise typer.Exit(
        command.run(
            model=model, device=device, engine=engine_name, settings=settings, threads=threads, report_dir=report
        )
    )


# The help lists the commands in the order of registration, so these come after `up`.
app.command("top", rich_help_panel=_INSPECT)(top_command)
app.command("dashboard", rich_help_panel=_INSPECT)(dashboard_command)
app.add_typer(decision_commands, name="decisions", rich_help_panel=_INSPECT)
app.command("secrets", rich_help_panel=_MANAGE)(secrets_command)
app.add_typer(key_commands, name="keys", rich_help_panel=_MANAGE)
app.add_typer(cache_commands, name="cache", rich_help_panel=_MANAGE)


def _bypass_proxy_for_loopback() -> None:
    """Keep HTTP requests to the local cluster away from the user's proxy. The gRPC channels ignore it anyway."""
    exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if exempt != "*":  # HTTP clients accept the wildcard only on its own.
        exempt = f"{exempt},127.0.0.1" if exempt else "127.0.0.1"
        os.environ.update(no_proxy=exempt, NO_PROXY=exempt)


def main() -> None:
    """Entry point."""
    _bypass_proxy_for_loopback()
    # `python -m` and `python -c` would otherwise let any file in the user's folder replace a module in a child process.
    os.environ["PYTHONSAFEPATH"] = "1"
    app()


if __name__ == "__main__":
    main()
