"""A pasted `vllm serve` command becomes worker settings and engine arguments."""

import shlex
from typing import Any

import pytest

from segue.service.errors import StartError
from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.engines.vllm.serve_command import adopt_serve_command
from segue_worker.settings import WorkerSettings


def paste(command: str, **settings: Any) -> WorkerSettings:
    return adopt_serve_command(WorkerSettings(engine="vllm", vllm_args=command, **settings))


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return ["{flag}: {reason}".format_map(vars(record)["segue_fields"]) for record in caplog.records]


def test_a_whole_command_becomes_settings_and_engine_arguments(caplog: pytest.LogCaptureFixture) -> None:
    settings = paste(
        f"""vllm serve Qwen/Qwen3.5-27B \\
          -tp 2 --enable-auto-tool-choice --tool_call_parser=qwen3_coder --max-model-len -1 \\
          --reasoning-parser qwen3 --served-model-name chat gpt-5 --chat-template {shlex.quote(__file__)} \\
          --default-chat-template-kwargs '{{"enable_thinking": false}}' --hf-overrides '{{"a": 1}}'""",
        lanes=4,
    )
    engine = ("--max-num-seqs", "4", "-tp", "2", "--max-model-len", "-1", "--hf-overrides", '{"a": 1}')
    assert vllm_arguments(settings) == engine
    assert (settings.model, settings.model_name, settings.aliases) == ("Qwen/Qwen3.5-27B", "chat", ("gpt-5",))
    assert (settings.tool_call_parser, str(settings.chat_template)) == ("qwen3_coder", __file__)
    assert settings.default_chat_template_kwargs == '{"enable_thinking": false}'
    assert not caplog.records


@pytest.mark.parametrize(
    ("parser", "call_format"),
    [
        ("hermes", "hermes"),
        ("openai", "harmony"),
        ("mistral", None),
        ("qwen3_xml", None),
        ("mimo", "mimo"),
        ("glm45", None),
        ("muse", "muse"),
        ("poolside_v1", None),
        ("hy_v3", None),
    ],
)
def test_a_tool_call_parser_selects_a_call_format(
    parser: str, call_format: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    assert paste(f"--tool-call-parser {parser}").tool_call_parser == call_format
    assert not warnings(caplog)  # Only the ingress knows whether the template has a known format.


@pytest.mark.parametrize("parser", ["poolside_v1", "ling3", "step3p5", "qwen4", "inkling", "muse_glimmer"])
def test_a_reasoning_parser_whose_markup_the_ingress_finds_is_dropped_silently(
    parser: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert paste(f"--reasoning-parser {parser}").vllm_args == ""
    assert not warnings(caplog)


@pytest.mark.parametrize(
    "flag",
    [
        "--no-enable-prefix-caching",
        "--port 8000",
        "--host=0.0.0.0",
        "--reasoning-parser minimax_m3",
        "--reasoning-parser-plugin parser.py",
        "--generation-config vllm",
    ],
)
def test_an_ignored_flag_is_named_in_a_warning(flag: str, caplog: pytest.LogCaptureFixture) -> None:
    assert paste(f"--seed 1 {flag} --enforce-eager").vllm_args == "--seed 1 --enforce-eager"
    (warning,) = warnings(caplog)
    assert warning.startswith(f"{flag}: ")


@pytest.mark.parametrize(
    "flags",
    [
        """--override-generation-config '{"temperature": 0.5, "top_k": -1}' --seed 1""",
        "--override-generation-config.temperature=0.5 --seed 1 --override_generation_config.top_k -1",
    ],
)
def test_sampling_defaults_become_a_setting(flags: str) -> None:
    settings = paste(flags)
    assert settings.override_generation_config == '{"temperature": 0.5, "top_k": -1}'
    assert settings.vllm_args == "--seed 1"


def test_only_the_dotted_flags_of_worker_settings_are_joined() -> None:
    settings = paste("--default-chat-template-kwargs.reasoning_effort low --hf-overrides.a 1")
    assert settings.default_chat_template_kwargs == '{"reasoning_effort": "low"}'
    assert settings.vllm_args == "--hf-overrides.a 1"
    with pytest.raises(StartError, match=r"has --override-generation-config\.top_k"):
        paste("--override-generation-config.top_k --seed 1")


def test_the_host_decides_on_remote_code_and_on_flags_that_restrict_access(caplog: pytest.LogCaptureFixture) -> None:
    assert paste("--trust-remote-code --api-key key").vllm_args == "--trust-remote-code --api-key key"
    assert "--trust-remote-code" in str(warnings(caplog))


def test_explicit_settings_win_and_further_names_become_aliases(caplog: pytest.LogCaptureFixture) -> None:
    own = {"model": "s3://models/qwen3-8b", "served_model_name": "qwen", "tool_call_parser": "glm47"}
    settings = paste("serve Qwen/Qwen3-8B --tool-call-parser hermes --served-model-name a qwen", aliases=["b"], **own)
    assert settings.model_dump(include=set(own)) == own
    assert settings.aliases == ("b", "a")
    assert warnings(caplog) == ["--tool-call-parser hermes: the worker's setting tool_call_parser is glm47"]


@pytest.mark.parametrize(
    "command", ["--chat_template=missing.jinja", "--default-chat-template-kwargs 3", "vllm serve other/model"]
)
def test_an_error_quotes_the_flag_as_it_was_written(command: str) -> None:
    with pytest.raises(StartError, match=command):
        paste(command, model="Qwen/Qwen3-8B")


@pytest.mark.parametrize("continuation", [" \\\n  ", "\\\n  ", " \\\r\n", " \\ ", " \\ \n"])
def test_a_continued_line_does_not_hide_a_flag_behind_an_ignored_one(continuation: str) -> None:
    assert paste(continuation.join(["--port 8000", "-tp 2", "--seed 1"])).vllm_args == "-tp 2 --seed 1"


def test_a_variable_before_the_command_is_refused_without_its_value() -> None:
    with pytest.raises(StartError, match="sets HF_TOKEN") as raised:
        paste("HF_TOKEN=secret vllm serve Qwen/Qwen3-8B")
    assert "secret" not in str(raised.value)


def test_a_copy_of_the_commands_model_is_recognized_by_its_served_name() -> None:
    """`segue up` gives a worker the folder into which it has downloaded a model from a bucket."""
    assert paste("vllm serve Qwen/Qwen3-8B", model="/s3/f536/d203", served_model_name="qwen3-8b").vllm_args == ""


def test_a_model_that_conflicts_with_another_setting_is_explained() -> None:
    with pytest.raises(StartError, match=r"vllm serve s3://segue/qwen: .*use another bucket"):
        paste("vllm serve s3://segue/qwen", s3_bucket="segue")
