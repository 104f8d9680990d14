"""A pasted `vllm serve` command becomes worker settings and engine arguments."""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from segue.service.errors import StartError
from segue_worker.engines.vllm.factory import vllm_arguments
from segue_worker.engines.vllm.serve_command import adopt_serve_command
from segue_worker.engines.vllm.server_flags import IGNORED, REFUSED
from segue_worker.settings import WorkerSettings
from tests.support.paths import REPO_ROOT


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
        ("kimi_k3", None),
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
        "--reasoning-parser kimi_k3",
        "--reasoning-parser-plugin parser.py",
        "--generation-config vllm",
        "--generation-config /configs",
        "--disable-access-log-for-endpoints=/health,/metrics",
        "--no-enable-log-requests",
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


def test_the_host_decides_on_remote_code(caplog: pytest.LogCaptureFixture) -> None:
    assert paste("--trust-remote-code").vllm_args == "--trust-remote-code"
    assert "--trust-remote-code" in str(warnings(caplog))


@pytest.mark.parametrize(
    ("flag", "remedy"),
    [
        ("--api_key=SECRET", "`keys_file`"),
        ("--api-key other SECRET", "`keys_file`"),
        ("--allowed-origins '[\"*\"]'", "`cors_origins`"),
        ("--root-path /llm", "no equivalent"),
        ("--reasoning-effort-map.medium low", "no equivalent"),
    ],
)
def test_a_refusal_names_the_equivalent_and_no_value(flag: str, remedy: str) -> None:
    with pytest.raises(StartError, match=remedy) as raised:
        paste(f"--seed 1 {flag}")
    assert "SECRET" not in str(raised.value)


def test_every_setting_that_a_message_names_exists() -> None:
    names = set(re.findall(r"settings? `(\w+)`", " ".join([*IGNORED.values(), *REFUSED.values()])))
    reference = (REPO_ROOT / "docs/settings.md").read_text()
    assert "keys_file" in names
    assert not [name for name in names if f"| `{name}`" not in reference]


@pytest.mark.parametrize(
    "command",
    [
        "--model acme/small-8b --seed 1",
        "--seed 1 --model=acme/small-8b",
        "vllm serve --model acme/small-8b --seed 1",
        "exec /opt/venv/bin/vllm serve acme/small-8b --seed 1",
        "/bin/bash -lc 'vllm serve acme/small-8b --seed 1'",
        "vllm serve acme/small-8b --seed 1 --port 8000 # the API",
        "vllm serve acme/small-8b\n# --enforce-eager\n--seed 1",
        "vllm serve acme/small-8b --seed 1 --port 8000 > log 2>&1 &",
        "vllm serve acme/small-8b --api-key= --seed 1 &",
        "python3 -m vllm.entrypoints.openai.api_server --model acme/small-8b --seed 1",
    ],
)
def test_the_model_is_found_in_every_form_of_the_command(command: str) -> None:
    for settings in (paste(command), paste(command, model="acme/small-8b")):
        assert (settings.model, settings.vllm_args) == ("acme/small-8b", "--seed 1")
    with pytest.raises(StartError, match="the model acme/small-8b, but the worker's model is acme/large"):
        paste(command, model="acme/large")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("--model --seed 1", "give --model exactly one value"),
        ("--config", "give --config exactly one value"),
        ("vllm serve --disable-log-requests acme/small-8b", "put any model before the flags"),
        ("vllm serve --enforce-eager acme/small-8b", "put any model before the flags"),
        ("--config a.yaml --config b.yaml", "more than once"),
        ("--config missing.yaml", r"missing\.yaml in --vllm-args cannot be read"),
        ("vllm serve --port 8000 acme/small-8b", "put any model before the flags"),
        ("--chat-template", "--chat-template with 0 values"),
        ("docker run vllm/vllm-openai --seed 1", "begin with `vllm serve MODEL`"),
    ],
)
def test_a_malformed_command_is_explained(command: str, message: str) -> None:
    with pytest.raises(StartError, match=message):
        paste(command)


@pytest.mark.parametrize("option", ["--config {}", "--config={}"])
def test_the_keys_of_a_config_file_act_as_flags_that_the_command_overrides(option: str, tmp_path: Path) -> None:
    file = tmp_path / "serve.yaml"
    file.write_text(
        """
        model: acme/small-8b
        port: 8000
        api-key: null
        allow-credentials: false
        served_model_name: [coder, fast]
        tool-call-parser: hermes
        enable-force-include-usage: true
        enable_prefix_caching: false
        enforce-eager: false
        override-generation-config: {top_k: 5}
        max-model-len: 8192
        """,
        encoding="utf-8-sig",
    )
    config = option.format(file)
    settings = paste(config)
    assert (settings.model, settings.model_name, settings.aliases) == ("acme/small-8b", "coder", ("fast",))
    assert (settings.tool_call_parser, settings.enable_force_include_usage) == ("hermes", True)
    assert settings.override_generation_config == '{"top_k": 5}'
    assert settings.vllm_args == "--no-enforce-eager --max-model-len 8192"

    settings = paste(f"a/b --max-model-len 4096 --tool-call-parser mistral {config} --no-enable-force-include-usage")
    assert (settings.model, settings.tool_call_parser, settings.enable_force_include_usage) == ("a/b", None, False)
    assert settings.vllm_args.endswith("--max-model-len 4096")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"api-key: SECRET", "remove --api-key"),
        (b"port: 1\nhf-token: SECRET: x", "not valid YAML: correct line 2"),
        (b"hf-token: SECRET\xff", "not valid YAML"),
        (b"SECRET", "has no keys"),
        (b"config: other.yaml", "names another one"),
    ],
)
def test_an_unusable_config_file_is_explained_without_its_values(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "serve.yaml").write_bytes(content)
    with pytest.raises(StartError, match=message) as raised:
        paste(f"--config {tmp_path}/serve.yaml")
    assert "SECRET" not in str(raised.value)


@pytest.mark.parametrize(
    "template",
    [
        "{% for m in messages %}{{ m.content }}{% endfor %}Assistant: ",
        "\n{{ messages[0]['content'] }} \\\n\\ \n\n",
        "- {{ messages }}" + "long " * 2_000,
    ],
    ids=["trailing space", "line breaks and backslashes", "leading dash"],
)
def test_a_template_given_as_text_keeps_every_character(template: str) -> None:
    for separator in (" ", "=", " \\\n"):
        settings = paste(f"--chat-template{separator}{shlex.quote(template)}\\\n --seed 1")
        assert (settings.chat_template, settings.vllm_args) == (template, "--seed 1")


def test_an_escaped_space_stays_in_its_word() -> None:
    assert paste(r"/models/my\ model --seed 1").model == "/models/my model"


def test_explicit_settings_win_and_further_names_become_aliases(caplog: pytest.LogCaptureFixture) -> None:
    own = {"model": "s3://models/qwen3-8b", "served_model_name": "qwen", "tool_call_parser": "glm47"}
    settings = paste("serve Qwen/Qwen3-8B --tool-call-parser hermes --served-model-name a qwen", aliases=["b"], **own)
    assert settings.model_dump(include=set(own)) == own
    assert settings.aliases == ("b", "a")
    assert warnings(caplog) == ["--tool-call-parser hermes: the worker's setting tool_call_parser is glm47"]


@pytest.mark.parametrize(
    "command", ["--chat_template=missing.jinja", "--default-chat-template-kwargs 3", "other/model"]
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
    with pytest.raises(StartError, match=r"the model s3://segue/qwen: .*use another bucket"):
        paste("vllm serve s3://segue/qwen", s3_bucket="segue")


@pytest.mark.parametrize(
    "command",
    [
        "{name} --seed 1 | tee -a vllm.log",
        "--seed 1 {name} 2>&1 | tee vllm.log",
        "--seed 1 {name}|& tee vllm.log",
        "--seed 1 {name}; echo done",
        "--seed 1 {name} && echo done || exit 1",
        "--seed 1 {name} > log 2>&1 & echo $! > pid",
        "{name} > log 2>&1 --seed 1",
        "{name}>log --seed 1",
        "2>/dev/null {name} < /dev/null --seed 1",
        '{name} &>> "$LOGS/my log" --seed 1',
        "{name} > \\\n log --seed 1",
        "{name} > >(tee log) 2>&1 --seed 1",
        "{name} --port $PORT --host ${{HOST:-0.0.0.0}} --seed 1",
        "{name} --host <your-ip> --port=<PORT> --seed 1",
        "{name} --port $(cat ports | head -n 1) --reasoning-parser $PARSER --seed 1",
    ],
)
def test_the_shells_syntax_adds_no_value_and_drops_no_flag(command: str) -> None:
    text = "vllm serve acme/small " + command.format(name="--served-model-name chat")
    for settings in (paste(text), paste(f"bash -c {shlex.quote(text)}")):
        assert (settings.model_name, settings.aliases, settings.vllm_args) == ("chat", (), "--seed 1")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("--served-model-name a|b --seed 1", r"--seed after the shell's operator `\|`"),
        ("vllm serve a/b; --hf-token=SECRET", "--hf-token after the shell's operator `;`"),
        ("nvidia-smi && vllm serve a/b", "serve after the shell's operator `&&`"),
        ("vllm serve a/b &\n -tp 2", "-tp after the shell's operator `&`"),
        ("--served-model-name chat <NAME> other", "the placeholder <NAME> in --served-model-name"),
        ("--download-dir /home/<user>/models", "the placeholder <user> in --download-dir"),
        ("vllm serve <MODEL>", "the placeholder <MODEL> in the model"),
        ("--served-model-name chat < --seed 1", "`<` that is no redirection"),
        ("vllm serve a/b > --seed 1", "`>` that is no redirection"),
        ('--served-model-name "${NAME:-chat}"', r"the variable \$NAME in --served-model-name"),
        ("--served-model-name chat team-$TEAM", r"the variable \$TEAM in --served-model-name"),
        ("--max-model-len=$LEN", r"the variable \$LEN in --max-model-len"),
        ("'--max-model-len' '$(LEN)'", "in --max-model-len"),  # As the chart quotes a list.
        ("'--served-model-name' 'chat' '|' 'tee' 'log'", r"operator `\|` in --served-model-name"),
        ("'--served-model-name' 'chat' '2>&1'", "operator `2>&1` in --served-model-name"),
        ("--hf-token ${TOKEN:-SECRET}", r"the variable \$TOKEN in --hf-token"),
        ("--tool-call-parser $PARSER", "in --tool-call-parser"),
        ("--default-chat-template-kwargs.a $A --default-chat-template-kwargs.b 1", r"the variable \$A"),
        ('--enforce-eager "$@"', "in --enforce-eager"),
        ("-tp $(nvidia-smi -L | wc -l)", "an expression .* in -tp"),
        ("-tp `nproc`", "an expression .* in -tp"),
        ('--served-model-name "$(basename "a")"', "an expression"),
        ("vllm serve $HOME/models/small", r"the variable \$HOME in the model"),
        ('--model "$MODEL"', r"the variable \$MODEL in the model"),
    ],
)
def test_shell_syntax_that_would_take_effect_is_refused(command: str, message: str) -> None:
    with pytest.raises(StartError, match=message) as raised:
        paste(command)
    assert "SECRET" not in str(raised.value)


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("'a | b; c > d & $e <f> #g'", "a | b; c > d & $e <f> #g"),
        ("""'{"$ref": "${A}"}'""", '{"$ref": "${A}"}'),
        (r'"{\"a\": \"<|b|>\", \"c\": \"\$d\n\"}"', r'{"a": "<|b|>", "c": "$d\n"}'),
        (r"a\|b\$c#d", "a|b$c#d"),
        ('"^a.*$"', "^a.*$"),
        ("'|'", "|"),
    ],
)
def test_quoted_or_escaped_shell_syntax_is_an_ordinary_value(written: str, value: str) -> None:
    assert shlex.split(paste(f"--hf-overrides {written} -tp 2").vllm_args) == ["--hf-overrides", value, "-tp", "2"]


def test_a_comment_may_have_an_apostrophe() -> None:
    settings = paste("--seed 1  # Don't change it.\n--served-model-name 'a#b' --hf-overrides ' #c'")
    assert (settings.model_name, settings.vllm_args) == ("a#b", "--seed 1 --hf-overrides ' #c'")
    with pytest.raises(ValueError, match="No closing quotation"):
        WorkerSettings.model_validate({"engine": "vllm", "vllm_args": "--hf-overrides a#'b"})


def test_a_variable_is_harmless_where_the_workers_setting_wins() -> None:
    own = {"model": "Qwen/Qwen3-8B", "tool_call_parser": "hermes"}
    assert paste("vllm serve $MODELS/Qwen3-8B --tool-call-parser $PARSER", **own).model_dump(include=set(own)) == own


def test_a_variable_in_a_config_file_is_refused_if_it_would_take_effect(tmp_path: Path) -> None:
    (tmp_path / "serve.yaml").write_text("port: ${PORT}\nserved-model-name: [chat, $NAME]")
    with pytest.raises(StartError, match=r"the variable \$NAME in --served-model-name"):
        paste(f"--config {tmp_path}/serve.yaml")


@pytest.mark.parametrize("model", ["Qwen/Qwen3-8B-Base", "Qwen/Qwen3-8B-FP8@main", "acme/Qwen3-8B", "Qwen/Qwen3-4B"])
def test_a_command_for_another_hub_id_is_refused(model: str) -> None:
    with pytest.raises(StartError, match=f"the model Qwen/Qwen3-8B, but the worker's model is {model}"):
        paste("vllm serve Qwen/Qwen3-8B", model=model, served_model_name="qwen3-8b")


@pytest.mark.parametrize(
    ("pasted", "own"),
    [
        ("Qwen/Qwen3-8B", "qwen/qwen3-8b@main"),
        ("Qwen/Qwen3-8B", "/models/Qwen3-8B-v2"),
        ("Qwen/Qwen3-8B", "s3://models/qwen3-8b-v2"),
        ("Qwen/Qwen3-8B", "models/qwen3-8b"),
        ("models/qwen3-8b", "Qwen/Qwen3-8B"),
        ("/data/Qwen3-8B", "Qwen/Qwen3-8B"),
    ],
)
def test_a_revision_a_folder_or_a_bucket_may_hold_the_commands_model(
    pasted: str, own: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("models/qwen3-8b").mkdir(parents=True)
    assert paste(f"vllm serve {pasted}", model=own).model == own
