"""The chart's vLLM sidecar, and the number of GPUs that a `vllm serve` command needs."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from k8s.render import HelmError, render
from segue_worker.engines.vllm.command_line import parse_command
from tests.k8s.rendering import Object, Pod, Rendering, environment, preset
from tests.k8s.test_values import yaml_examples
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.slow

STOCK = {"stockVllm": {"image": "vllm/vllm-openai:v0.36.0"}}


def pod_of(entry: Object, base: str = "stock-vllm") -> Pod:
    return Rendering(render(base, {"models": {"qwen": entry}})).pod("qwen")


def server(pod: Pod) -> Object:
    return pod.spec["initContainers"][-1]


def server_args(pod: Pod) -> list[str]:
    """Return the server's arguments as the kubelet passes them."""
    return [argument.replace("$$", "$") for argument in server(pod)["args"]]


def server_flags(pod: Pod) -> dict[str, str]:
    """Return the server's flags as the worker's parser reads them, each of which must occur once."""
    words = (f"'{word}'" for word in server_args(pod))
    flags = parse_command(" ".join(words)).flags
    assert len({flag.name for flag in flags}) == len(flags), flags
    return {flag.name: " ".join(flag.values) for flag in flags}


def shared_memory(pod: Pod) -> str:
    (name,) = (mount["name"] for mount in server(pod)["volumeMounts"] if mount["mountPath"] == "/dev/shm")
    (volume,) = (volume["emptyDir"] for volume in pod.spec["volumes"] if volume["name"] == name)
    assert volume["medium"] == "Memory"
    return volume["sizeLimit"]


def test_the_presets_server_has_every_flag_that_the_guide_asks_for() -> None:
    pod = preset("stock-vllm").pod("worker")
    settings = pod.settings()
    flags = server_flags(pod)
    section = (REPO_ROOT / "docs/remote.md").read_text().partition("| Flag of `vllm serve` |")[2].partition("\n\n")[0]
    asked = set(re.findall(r"(?m)^\| `(--[\w-]+)", section))
    assert len(asked) == 4 and asked <= flags.keys()
    assert json.loads(flags["--structured-outputs-config"]) == {"backend": "guidance", "enable_in_reasoning": True}
    assert (settings.engine, settings.engine_url) == ("remote", f"http://{flags['--host']}:{flags['--port']}")
    assert (flags["--host"], flags["--max-num-seqs"]) == ("127.0.0.1", str(settings.lanes))
    assert settings.model == f"{server_args(pod)[0]}@{flags['--revision']}"
    assert settings.model_name == flags["--served-model-name"]
    assert settings.chunk_dir is None and server(pod)["restartPolicy"] == "Always"


def test_only_the_server_has_the_gpu_and_only_the_worker_has_segues_secrets() -> None:
    pod = pod_of({"env": {"HF_ENDPOINT": "https://hub", "SEGUE_WORKER_ZONE": "a"}})
    (worker,) = pod.containers
    assert server(pod)["resources"]["limits"]["nvidia.com/gpu"] == 1 and "nvidia" not in str(worker)
    assert worker["image"].startswith("segue-worker:") and pod.settings().device == "auto"
    assert "nvidia.com/gpu" in [toleration["key"] for toleration in pod.spec["tolerations"]]
    assert environment(server(pod))["HF_ENDPOINT"] == environment(worker)["HF_ENDPOINT"] == "https://hub"
    assert not re.search("SEGUE_|tls|s3", str(server(pod))) and "HF_TOKEN" in environment(server(pod))


def test_a_pasted_mirror_also_serves_the_workers_tokenizer() -> None:
    pod = pod_of({"args": "HF_ENDPOINT=https://hub VLLM_USE_DEEP_GEMM=0 vllm serve Qwen/Qwen3-8B"})
    variables = environment(pod.containers[0])
    assert variables["HF_ENDPOINT"] == environment(server(pod))["HF_ENDPOINT"] == "https://hub"
    assert "VLLM_USE_DEEP_GEMM" not in variables


def test_the_guides_example_needs_nothing_more() -> None:
    (example,) = yaml_examples("docs/remote.md")
    rendering = Rendering(render("stock-vllm", yaml.safe_load(example)))
    pod = rendering.pod("worker")
    settings = pod.settings()
    assert (settings.model_name, settings.tool_call_parser) == ("Qwen/Qwen3-32B", "hermes")
    assert (settings.s3_endpoint, pod.workload["spec"]["replicas"]) == (
        rendering.pod("catalog").settings().s3_endpoint,
        2,
    )
    # Each GPU brings 32 GiB, and the RAM tier 64.
    assert server(pod)["resources"]["limits"] == {"cpu": 24, "memory": f"{128 << 10}Mi", "nvidia.com/gpu": 2}
    assert shared_memory(pod) == "68Gi"


def test_one_value_turns_another_presets_model_into_stock_vllm() -> None:
    assert server(pod_of(STOCK, "production")) == server(preset("stock-vllm").pod("worker"))


def test_the_sidecar_removes_a_ram_tier_and_then_becomes_vllm(tmp_path: Path) -> None:
    pod = pod_of({"args": ["--hf-overrides", '{"a": "it\'s $(POD_IP) $$"}', "--max-model-len", 1_048_576]})
    for name in ("vllm_offload_1.mmap", "other"):
        (tmp_path / name).touch()
    (tmp_path / "vllm").write_text('#!/bin/sh\nprintf "%s\\n" $$ "$@"')
    (tmp_path / "vllm").chmod(0o755)
    command = [word.replace("/dev/shm", str(tmp_path)) for word in server(pod)["command"]] + server_args(pod)
    with subprocess.Popen(
        command, env={"PATH": f"{tmp_path}:{os.defpath}"}, stdout=subprocess.PIPE, text=True
    ) as shell:
        pid, *arguments = shell.communicate()[0].splitlines()
    assert int(pid) == shell.pid, "SIGTERM must reach vLLM"
    assert arguments[:2] == ["serve", "Qwen/Qwen3-8B"]
    assert arguments[-4:] == ["--hf-overrides", '{"a": "it\'s $(POD_IP) $$"}', "--max-model-len", "1048576"]
    assert {path.name for path in tmp_path.iterdir()} == {"other", "vllm"}


@pytest.mark.parametrize(
    "command",
    [
        "--seed 1 --max_model_len=-1",
        'vllm serve Qwen/Qwen3-8B \\\n  --seed 1 \\\n  --hf-overrides \'{"a": "$b | #c"}\'  # It\'s a comment.\n',
        'python3 -u -m vllm.entrypoints.openai.api_server --model qwen/qwen3-8b --hf-overrides "{\\"a\\": \\"\\$b\\"}"',
        "exec /opt/bin/vllm serve Qwen/Qwen3-8B > log 2>&1 --seed 1 --download-dir=a\\ b'c'\"\" | tee -a copy &",
        "bash -c 'vllm serve Qwen/Qwen3-8B --enable-lora --lora-modules a=/a b=/b'",
        "Qwen/Qwen3-8B \\ -cc.mode=3 \\ --kv-cache-dtype ''",
    ],
)
def test_the_chart_splits_a_command_as_the_vllm_engines_worker_does(command: str) -> None:
    own = server_args(preset("stock-vllm").pod("worker"))
    pasted = [word for flag in parse_command(command).flags for word in flag.words]
    assert server_args(pod_of({"args": command})) == own + pasted


def test_the_worker_gets_the_flags_that_concern_it() -> None:
    pod = pod_of(
        {
            "settings": {"aliases": ["claude-*"], "override_generation_config": {"top_k": 5}, "lanes": 8},
            "args": """CUDA_VISIBLE_DEVICES=3 VLLM_USE_DEEP_GEMM=0 vllm serve Qwen/Qwen3-8B --host 0.0.0.0 --port $PORT
                --served-model-name a b --max_num_seqs=64 --shutdown-timeout 9 --tool-call-parser openai
                --default-chat-template-kwargs.enable_thinking false --override-generation-config '{"top_k": 9}'
                --mm-processor-kwargs '{"max_pixels": 2097152}' --enable-force-include-usage
                --structured-outputs-config.backend=xgrammar --structured-outputs-config.disable_any_whitespace=true
                --enable-prompt-tokens-details --chat-template '{{ messages }}'""",
        }
    )
    settings = pod.settings()
    flags = server_flags(pod)
    assert (settings.model_name, settings.aliases) == (flags["--served-model-name"], ("claude-*", "a", "b"))
    assert (settings.lanes, flags["--max-num-seqs"], flags["--shutdown-timeout"]) == (64, "64", "9")
    assert (flags["--host"], flags["--port"]) == ("127.0.0.1", "8000")
    assert settings.tool_call_parser == "harmony" and settings.enable_force_include_usage
    assert json.loads(settings.default_chat_template_kwargs) == {"enable_thinking": False}
    assert json.loads(settings.override_generation_config) == {"top_k": 5}, "a setting wins, as on the vLLM engine"
    assert settings.mm_processor_kwargs == flags["--mm-processor-kwargs"] == '{"max_pixels":2097152}'
    grammars = {"backend": "guidance", "enable_in_reasoning": True, "disable_any_whitespace": True}
    assert json.loads(flags["--structured-outputs-config"]) == grammars
    assert list(pod.downward_files().values()) == ["{{ messages }}"]
    variables = environment(server(pod))
    assert variables["VLLM_USE_DEEP_GEMM"] == "0" and "CUDA_VISIBLE_DEVICES" not in variables


@pytest.mark.parametrize(
    ("entry", "lanes"), [({"settings": {"lanes": 32}}, 32), ({"args": "--max-num-batched-tokens 128"}, 128)]
)
def test_the_servers_batch_equals_the_workers_lanes(entry: Object, lanes: int) -> None:
    pod = pod_of(entry)
    assert pod.settings().lanes == int(server_flags(pod)["--max-num-seqs"]) == lanes


def test_a_template_in_vllms_image_is_copied_for_the_worker(tmp_path: Path) -> None:
    pod = pod_of({"args": "--chat-template examples/a.jinja", "initContainers": [{"name": "own"}]})
    own, copier, vllm = pod.spec["initContainers"]
    assert (own["name"], copier["image"]) == ("own", vllm["image"])
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/a.jinja").write_text("{{ a }}")
    subprocess.run([word.replace("/data", str(tmp_path)) for word in copier["command"]], cwd=tmp_path, check=True)
    path = environment(pod.containers[0])["SEGUE_WORKER_CHAT_TEMPLATE"]
    assert Path(path.replace("/data", str(tmp_path))).read_text() == "{{ a }}"
    assert {"name": "data", "mountPath": "/data"} in copier["volumeMounts"]


def test_a_model_in_a_volume_reaches_both_containers() -> None:
    mount = {"name": "models", "mountPath": "/models"}
    pod = pod_of({"source": "/models/qwen3-8b", "args": "vllm serve Qwen/Qwen3-8B", "volumeMounts": [mount]})
    assert server_args(pod)[0] == "/models/qwen3-8b" and "--revision" not in server_flags(pod)
    assert mount in server(pod)["volumeMounts"] and mount in pod.containers[0]["volumeMounts"]


def test_a_download_folder_is_accepted_if_it_is_in_a_volume_or_unused() -> None:
    mounts = [{"name": "cache", "mountPath": "/mnt/cache/"}]
    hub = {"source": "Qwen/Qwen3-8B@main", "volumeMounts": mounts}
    models = {
        "mounted": hub | {"args": "HF_HOME=/mnt/cache vllm serve Qwen/Qwen3-8B --download-dir /mnt/cache/weights"},
        "disk": hub | {"args": "--download-dir /data/weights"},
        "folder": {"source": "/model", "args": "--download-dir /scratch"},
    }
    rendering = Rendering(render("stock-vllm", {"models": models}))
    folders = [server_flags(rendering.pod(key))["--download-dir"] for key in models]
    assert folders == ["/mnt/cache/weights", "/data/weights", "/scratch"]


def test_data_parallel_ranks_share_the_ram_for_offloading() -> None:
    memory = {"requests": {"memory": "8Gi"}, "limits": {"memory": "10Gi"}}
    pod = pod_of({"args": "-dp 4", "stockVllm": {"offloadGiB": 100}, "resources": memory})
    tier = json.loads(server_flags(pod)["--kv-transfer-config"])["kv_connector_extra_config"]
    assert tier == {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 25 << 30, "offload_prompt_only": False}
    resources = server(pod)["resources"]
    assert (resources["requests"]["memory"], resources["limits"]["memory"]) == (f"{108 << 10}Mi", f"{110 << 10}Mi")
    assert shared_memory(pod) == "104Gi"


@pytest.mark.parametrize(
    "arguments",
    [
        "--kv-offloading-size 15.5",
        "-dp 2 --kv-offloading-size=8",
        """--kv-transfer-config '{"kv_connector_extra_config": {"cpu_bytes_to_use": 17179869184}}'""",
        """--kv-transfer-config '{"kv_connector_extra_config": {"cpu_bytes_to_use": 16G}}'""",
        "--kv-transfer-config.kv_connector_extra_config.cpu_bytes_to_use 1.7e10",
    ],
)
def test_a_teams_own_offloading_gets_its_shared_memory(arguments: str) -> None:
    assert shared_memory(pod_of({"args": arguments})) == "20Gi"


def test_a_handwritten_sidecar_stays_as_it_is() -> None:
    sidecar = {"name": "vllm", "restartPolicy": "Always", "args": ["-tp=2"], "terminationMessagePolicy": "File"}
    shm = {"name": "shm", "emptyDir": {"medium": "Memory"}}
    entry = {"engine": "remote", "gpus": 0, "settings": {"engine_url": "http://127.0.0.1:8001"}}
    pod = pod_of(entry | {"initContainers": [sidecar], "volumes": [shm]}, "production")
    assert pod.spec["initContainers"] == [sidecar] and pod.settings().engine_url.endswith(":8001")
    assert [volume["name"] for volume in pod.spec["volumes"]] == ["tls", "tmp", "data", "shm"]


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"args": "vllm serve Qwen/Qwen3-32B"}, "args have the model Qwen/Qwen3-32B, but source is"),
        ({"args": "vllm serve --enforce-eager Qwen/Qwen3-8B"}, "put the model before the flags"),
        ({"args": "docker run --gpus all vllm/vllm-openai"}, "args begin with docker"),
        ({"args": "--revision main"}, "keep only the one in source"),
        ({"args": "--api-key hunter2"}, "segue keys create"),
        ({"args": "VLLM_API_KEY=hunter2 vllm serve Qwen/Qwen3-8B"}, "segue keys create"),
        ({"args": "HF_TOKEN=hunter2 vllm serve Qwen/Qwen3-8B"}, "segue-hub"),
        ({"args": "vllm serve Qwen/Qwen3-8B --enforce-eager HF_TOKEN=hunter2"}, "remove HF_TOKEN from args"),
        ({"args": "--model Qwen/Qwen3-8B HF_TOKEN=hunter2"}, "remove HF_TOKEN from args"),
        ({"args": "AWS_SECRET_ACCESS_KEY=hunter2 vllm serve Qwen/Qwen3-8B"}, "remove AWS_SECRET_ACCESS_KEY from"),
        ({"args": "HTTPS_PROXY=http://a:b/hunter2@proxy vllm serve Qwen/Qwen3-8B"}, "remove the login in a URL"),
        ({"args": ["--hf-overrides", '{"eos_token": "</s>", "apiKey": "hunter2"}']}, "remove apiKey"),
        ({"args": "--kv-transfer-config.a.password hunter2"}, "remove --kv-transfer-config.a.password from"),
        ({"args": "--ssl-certfile a.pem"}, "terminate TLS"),
        ({"args": "--config serve.yaml"}, "write its keys as flags"),
        ({"args": '--max-model-len "${LENGTH:-hunter2}"'}, "a variable in --max-model-len"),
        ({"args": "--max-model-len <LENGTH>"}, "replace each placeholder"),
        ({"args": "--hf-overrides '{"}, "close each quotation"),
        ({"args": "cd /a && vllm serve Qwen/Qwen3-8B"}, "after the shell's operator &"),
        ({"args": '--mm-processor-kwargs {"a":1}'}, "a JSON object in single quotes"),
        ({"args": "--download-dir /database"}, "--download-dir is /database, which is in no volume"),
        ({"args": "HF_HOME=/mnt/hf vllm serve Qwen/Qwen3-8B"}, "HF_HOME is /mnt/hf, which is in no volume"),
        ({"args": "--tokenizer a/b"}, "settings.tokenizer"),
        ({"args": "--kv-offloading-size 8", "stockVllm": {"offloadGiB": 8}}, "remove one of them"),
        ({"args": "-tp 2", "gpus": 1}, "set `gpus: 2`"),
        ({"stockVllm": {"image": "", "offloadGiB": 8}}, "the chart starts no server"),
        ({"gpus": 0}, "needs a GPU"),
        ({"engine": "vllm"}, "selects the remote engine"),
        ({"source": "s3://segue-models/a"}, "stock vLLM cannot load"),
        ({"settings": {"engine_url": "http://a"}}, "names your own server"),
        ({"settings": {"standby_min_tokens": 1}}, "standby_min_tokens to 0"),
    ],
)
def test_a_mistake_is_refused_without_quoting_a_secret(entry: Object, message: str) -> None:
    with pytest.raises(HelmError, match=re.escape(message)) as raised:
        pod_of(entry)
    assert "hunter2" not in str(raised.value)


def test_words_that_only_resemble_secrets_are_accepted() -> None:
    overrides = '{"eos_token": "</s>", "pad_token": "[PAD]", "add_bos_token": true, "num_experts_per_token": 8}'
    command = f"""HF_HUB_DISABLE_IMPLICIT_TOKEN=1 HTTPS_PROXY=http://proxy:3128 vllm serve Qwen/Qwen3-8B
        --long-prefill-token-threshold 64 --max-num-batched-tokens 512 --served-model-name my-key a@b
        --hf-overrides '{overrides}' --chat-template '{{% set state = namespace(key="a") %}}'"""
    assert server_flags(pod_of({"args": command}))["--hf-overrides"] == overrides


PARALLELISM: list[tuple[str | list[object], int]] = [
    ("", 1),
    ("--tensor-parallel-size 2", 2),
    ("--tensor_parallel_size=4 --enable-expert-parallel -dcp 2", 4),
    ("--tensor-parallel 8", 8),
    (["-tp", 2, "-pp=2"], 4),
    ("-tp 8 -tp 2  # -tp 4", 2),
    ("-tp 2 --prefill-context-parallel-size 2", 4),
    ("-dp 4 -tp '2'", 8),
    ("--data-parallel-size 16 --data-parallel-size-local 8", 8),
    ("-dp 4 --data-parallel-rank 1 -tp 2", 2),
    ("""--speculative-config '{"draft_tensor_parallel_size": 2, "note": " -tp 2"}'""", 1),
    ("sh -c 'vllm serve Qwen/Qwen3-8B -tp 2' > log", 2),
]


def test_the_parallelism_gives_stock_vllm_its_gpus_and_the_same_number_is_accepted() -> None:
    models = {}
    for index, (arguments, gpus) in enumerate(PARALLELISM):
        entry = {"source": "Qwen/Qwen3-8B@main", "args": arguments}
        models[f"derived-{index}"] = entry
        models[f"given-{index}"] = entry | {"gpus": gpus}
        models[f"engine-{index}"] = entry | {"gpus": gpus, "engine": "vllm", "stockVllm": {"image": ""}}
    rendering = Rendering(render("stock-vllm", {"models": models}))
    for index, (arguments, gpus) in enumerate(PARALLELISM):
        assert server(rendering.pod(f"derived-{index}"))["resources"]["limits"]["nvidia.com/gpu"] == gpus, arguments


@pytest.mark.parametrize(("arguments", "gpus", "needed"), [("-tp 2", 1, 2), ("", 2, 1), (["-tp=2", "-pp=2"], 2, 4)])
def test_gpus_that_contradict_the_parallelism_are_refused(arguments: object, gpus: int, needed: int) -> None:
    with pytest.raises(HelmError, match=f"models.qwen: gpus is {gpus}, but the parallelism in args uses {needed};"):
        pod_of({"args": arguments, "gpus": gpus}, "gpu")


def test_any_number_of_gpus_is_accepted_if_the_chart_cannot_tell_or_vllm_uses_none() -> None:
    entries = [
        {"gpus": 2, "args": "--config /etc/serve.yaml"},
        {"gpus": 2, "args": ["-tp", "$(RANKS)"]},
        {"gpus": 2, "env": {"SEGUE_WORKER_VLLM_ARGS": "-tp 2"}},
        {"gpus": 8, "args": "-tp 16 --nnodes 2", **STOCK},
        {"gpus": 2, "engine": "native"},
        {"gpus": 0, "args": "-tp 2", "image": "own-cpu-build"},
        {"gpus": 0, "args": "-tp 2", "stockVllm": {"image": "vllm/vllm-openai-cpu:v0.36.0"}},
    ]
    models = {f"m{index}": entry | {"source": "/model"} for index, entry in enumerate(entries)}
    rendering = Rendering(render("gpu", {"models": models}))
    for key, entry in models.items():
        pod = rendering.pod(key)
        containers = pod.containers + pod.spec.get("initContainers", [])
        assert sum(each["resources"]["limits"].get("nvidia.com/gpu", 0) for each in containers) == entry["gpus"]
