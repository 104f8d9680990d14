"""From the options of `make up` and `segue up` to each worker's GPUs, on stand-ins for machines that have some."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from typer.testing import CliRunner

from segue import nvidia
from segue.service.settings_loader import load
from segue_cli.__main__ import app
from segue_cli.demo.command import demo_spec
from segue_cli.embedded import ready_message
from segue_cli.embedded.children import ChildSpec
from segue_cli.embedded.cluster import Cluster, ClusterSpec
from segue_cli.embedded.prerequisites import compiler_problem, driver_problem
from segue_cli.embedded.vllm import gpus_per_worker, worker_arguments
from segue_ingress.settings import IngressSettings
from segue_router.settings import RouterSettings
from segue_worker.engines.vllm.host.protocol import VLLM_CPU_VERSION, VLLM_VERSION
from segue_worker.settings import WorkerSettings
from tests.support.gpu_machine import BROKEN_DRIVER, write_nvidia_smi, write_script, write_torch
from tests.support.paths import REPO_ROOT
from tests.support.unstarted_cluster import start_without_processes

VLLM = "--engine vllm --vllm-python ./python"
CPU_REMEDY = 'make up ARGS="--device cpu"'
OLD_DRIVER = "550.54.15"


@dataclass
class Machine:
    """A folder of stand-ins that comes first on PATH and PYTHONPATH. Its `python` has vLLM and Python.h."""

    folder: Path
    run: Mock

    def add_gpus(self, count: int) -> None:
        if count:
            write_nvidia_smi(self.folder, count)
        write_torch(self.folder, count)

    def spec(self, flags: str, command: str = "up") -> ClusterSpec:
        result = CliRunner().invoke(app, [command, *shlex.split(flags)])
        assert result.exit_code == 0, result.output
        spec: ClusterSpec = self.run.call_args.args[0]
        return spec

    def refusal(self, flags: str, command: str = "up") -> str:
        result = CliRunner().invoke(app, [command, *shlex.split(flags)], standalone_mode=False)
        assert not self.run.called
        return f"{result.output}{result.exception}"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("CC", "true")
    monkeypatch.setattr(nvidia, "_DRIVER_FILES", (tmp_path / "nvidiactl",))
    # The stand-ins hide a real machine's nvidia-smi only if they include one.
    which = shutil.which
    monkeypatch.setattr(shutil, "which", lambda name: which(name, path=tmp_path if name == "nvidia-smi" else None))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("segue_cli.embedded.cluster.host_memory_bytes", lambda: 512 << 30)
    run = Mock(return_value=0)
    monkeypatch.setattr("segue_cli.up.run", run)
    monkeypatch.setattr("segue_cli.demo.command.run", run)
    (tmp_path / "Python.h").touch()
    write_script(
        tmp_path / "python",
        f"""case $2 in
            *vllm*) echo {VLLM_VERSION};;
            *sysconfig*) echo 3.12 {tmp_path};;
            *) exec {sys.executable} -S "$@";;
        esac""",
    )
    return Machine(tmp_path, run)


async def start(spec: ClusterSpec, on_step: Callable[[str], None] = lambda _: None) -> Cluster:
    """Start a cluster without its processes. `on_step` receives each spawn and each wait for a worker."""

    def spawn(child: ChildSpec) -> Mock:
        if not child.name.startswith("worker"):
            return AsyncMock()
        number = child.name.removeprefix("worker-")
        on_step(f"spawn {number}")
        process = Mock(wait_started=AsyncMock(side_effect=lambda: on_step(f"wait {number}")))
        process.spec = child
        return process

    spec.state.mkdir(exist_ok=True)
    cluster = await start_without_processes(spec, Mock(spawn=spawn))
    cluster.context_lengths = dict.fromkeys(cluster.workers, 8_192)
    return cluster


def describe_workers(cluster: Cluster) -> list[str]:
    """Return each worker's GPUs, or else its device, and its share of their memory if it has been given one."""
    descriptions = []
    for worker in cluster.workers.values():
        # The supervisor restarts a process from this same spec.
        env = worker.child.spec.env
        settings = load(WorkerSettings, [], env)
        assert settings.device == ("cuda" if "CUDA_VISIBLE_DEVICES" in env else "cpu")
        description = env.get("CUDA_VISIBLE_DEVICES", "cpu")
        if settings.device == "cuda" and "gpu_memory_utilization" in settings.model_fields_set:
            description += f" at {settings.gpu_memory_utilization}"
        descriptions.append(description)
    return descriptions


# "0 at 0.4" is GPU 0 with a `gpu_memory_utilization` of 0.4: two workers split 80% of its memory.
@pytest.mark.parametrize(
    ("gpus", "visible", "flags", "expected"),
    [
        (0, None, "", ["cpu", "cpu"]),
        (1, None, "", ["0 at 0.4", "0 at 0.4"]),
        (1, None, VLLM, ["0"]),
        (2, None, "", ["0", "1"]),
        (2, None, VLLM, ["0", "1"]),
        (2, None, f"{VLLM} --workers 3", ["0 at 0.4", "1", "0 at 0.4"]),
        (2, None, "--model a --model b", ["0 at 0.4", "1 at 0.4", "0 at 0.4", "1 at 0.4"]),
        (2, None, f"{VLLM} --model a --model b", ["0", "1"]),
        (2, None, "--device cpu", ["cpu", "cpu"]),
        (2, "", "", ["cpu", "cpu"]),
        (8, None, VLLM, [str(gpu) for gpu in range(8)]),
        (8, None, f"{VLLM} --vllm-args='-tp 4'", ["0,1,2,3", "4,5,6,7"]),
        (8, None, f"{VLLM} --vllm-args='--tensor-parallel-size=3'", ["0,1,2", "3,4,5"]),
        (8, None, f"{VLLM} --device cuda:5", ["5"]),
        (8, "6,3", "", ["6", "3"]),
        (8, "6,3", "--device cuda:1", ["3 at 0.4", "3 at 0.4"]),
        (8, "GPU-7abc,GPU-2abc,unknown,1", VLLM, ["GPU-7abc", "GPU-2abc"]),
    ],
)
async def test_the_visible_gpus_are_assigned_to_the_workers(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, gpus: int, visible: str | None, flags: str, expected: list[str]
) -> None:
    machine.add_gpus(gpus)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert describe_workers(await start(machine.spec(flags))) == expected


def test_the_default_number_of_workers_fits_the_hosts_memory(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.add_gpus(8)
    monkeypatch.setattr("segue_cli.embedded.cluster.host_memory_bytes", lambda: 20 << 30)
    assert machine.spec(VLLM).workers == 3  # Each GPU's processes need 6 GiB.


async def front_end_settings(spec: ClusterSpec) -> tuple[list[IngressSettings], list[RouterSettings]]:
    """Return the settings that the ingresses and the routers would load."""
    supervisor = Mock(spawn=Mock(return_value=AsyncMock()))
    spec.state.mkdir(exist_ok=True)
    await start_without_processes(spec, supervisor)
    children = [call.args[0] for call in supervisor.spawn.call_args_list]
    ingresses = [load(IngressSettings, [], child.environment()) for child in children if "ingress" in child.name]
    routers = [load(RouterSettings, [], child.environment()) for child in children if "router" in child.name]
    return ingresses, routers


@pytest.mark.parametrize(
    ("host_gib", "ram_tier", "requests"),
    [(512, "", 16_384), (64, "", 4_403), (48, "", 1_024), (512, "57GiB", 3_584)],
)
async def test_the_limits_follow_the_gpus_within_the_memory_that_the_workers_leave(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, host_gib: int, ram_tier: str, requests: int
) -> None:
    machine.add_gpus(8)
    monkeypatch.setattr("segue_cli.embedded.cluster.host_memory_bytes", lambda: host_gib << 30)
    monkeypatch.setenv("SEGUE_WORKER_RAM_BYTES", ram_tier)
    (ingress,), _ = await front_end_settings(machine.spec(VLLM))
    assert ingress.max_requests == requests
    assert ingress.request_memory_bytes == requests * (512 << 10)
    assert not ingress.reuse_port


async def test_the_users_own_request_limits_apply(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.add_gpus(8)
    (machine.folder / "segue.toml").write_text("[ingress]\nrequest_memory_bytes = '7GiB'\n")
    monkeypatch.setenv("SEGUE_CONFIG", "segue.toml")
    monkeypatch.setenv("SEGUE_INGRESS_MAX_REQUESTS", "5")
    (ingress,), _ = await front_end_settings(machine.spec(VLLM))
    assert ingress.max_requests == 5
    assert ingress.request_memory_bytes == 7 << 30


async def test_several_ingresses_share_the_port_and_divide_the_limits(machine: Machine) -> None:
    machine.add_gpus(8)
    ingresses, routers = await front_end_settings(machine.spec(f"{VLLM} --ingresses 4 --routers 2 --port 0"))
    assert [ingress.request_memory_bytes for ingress in ingresses] == [2 << 30] * 4
    assert len(routers) == 2
    for ingress in ingresses:
        assert ingress.reuse_port and ingress.listen == ingresses[0].listen
        assert ingress.routers == tuple(router.listen for router in routers)


@pytest.mark.parametrize(
    ("flags", "suggests", "explains_limits"),
    [("", True, False), ("--workers 2", False, False), ("--ingresses 2", False, True)],
)
async def test_the_start_suggests_ingresses_for_many_gpus_and_explains_their_limits(
    machine: Machine, flags: str, suggests: bool, explains_limits: bool
) -> None:
    machine.add_gpus(8)
    cluster = await start(machine.spec(f"{VLLM} {flags}"))
    message = ready_message.compose(cluster, "link", machine.folder, api_key=None, public=False)
    assert ("--ingresses" in message) == ("--ingresses 4 --routers 2" in message) == suggests
    assert ("limits apply per ingress" in message) == explains_limits


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (VLLM, ["spawn 0", "spawn 1"]),
        (f"{VLLM} --workers 4", ["spawn 0", "spawn 1", "wait 0", "spawn 2", "wait 1", "spawn 3"]),
        ("--workers 3", ["spawn 0", "spawn 1", "spawn 2"]),
    ],
)
async def test_only_copies_of_vllm_on_the_same_gpu_start_one_at_a_time(
    machine: Machine, flags: str, expected: list[str]
) -> None:
    machine.add_gpus(2)
    steps: list[str] = []
    await start(machine.spec(flags), steps.append)
    assert steps[: len(expected)] == expected


async def test_copies_of_vllm_with_a_fixed_kv_cache_start_together(machine: Machine) -> None:
    machine.add_gpus(1)
    spec = machine.spec(f"{VLLM} --workers 2")
    steps: list[str] = []
    await start(replace(spec, worker_settings={**spec.worker_settings, "kv_cache_bytes": "1GiB"}), steps.append)
    assert steps[:2] == ["spawn 0", "spawn 1"]


@pytest.mark.parametrize(
    ("gpus", "flags", "device", "suggests_vllm"),
    [
        (0, "", "the CPU", False),
        (1, "", "GPU 0 (NVIDIA L4, shared by 2 workers)", True),
        (8, f"{VLLM} --vllm-args='-tp 2'", "GPU 2,3 (NVIDIA L4)", False),
    ],
)
async def test_the_summary_names_each_workers_device(
    machine: Machine, gpus: int, flags: str, device: str, suggests_vllm: bool
) -> None:
    machine.add_gpus(gpus)
    cluster = await start(machine.spec(flags))
    summary = ready_message._summary(cluster, "link", machine.folder, api_key=None)
    assert f"{cluster.workers['worker-1'].target} (gRPC), on {device}, with a context of 8,192 tokens\n" in summary
    assert ("ENGINE=vllm" in ready_message._engine_note(cluster.spec)) == suggests_vllm


async def test_the_demo_takes_two_gpus_and_slows_their_prefill(machine: Machine) -> None:
    machine.add_gpus(8)
    cluster = await start(demo_spec(machine.spec("", "demo")))
    assert describe_workers(cluster) == ["0", "1"]
    assert load(WorkerSettings, [], cluster.workers["worker-0"].child.spec.env).max_num_batched_tokens == 4


@pytest.mark.parametrize(("command", "flags"), [("up", ""), ("up", VLLM), ("demo", "")])
@pytest.mark.parametrize(
    ("driver", "has_cuda", "cause"),
    [
        (OLD_DRIVER, True, f"driver is {OLD_DRIVER}, but PyTorch and vLLM use CUDA 13, which needs 580 or newer"),
        (None, True, BROKEN_DRIVER),
        ("580.95.05", True, "cannot use a GPU: CUDA unknown error."),
        ("580.95.05", False, "it is a build for CPUs. If make installed it, delete "),
    ],
)
def test_an_unusable_gpu_stops_the_start_unless_the_cpu_is_chosen(
    machine: Machine, command: str, flags: str, driver: str | None, has_cuda: bool, cause: str
) -> None:
    write_nvidia_smi(machine.folder, 1, driver)
    write_torch(machine.folder, 1, has_cuda=has_cuda, error="CUDA unknown error\nwith details")
    message = machine.refusal(flags, command)
    assert cause in message and CPU_REMEDY in message
    assert machine.spec("--device cpu", command).device == "cpu"


@pytest.mark.parametrize(
    ("gpus", "flags", "message"),
    [
        (0, "--device cuda", "No CUDA GPUs are available"),
        (2, "--device cuda:2", "the last visible GPU is cuda:1"),
        (2, f"{VLLM} --vllm-args='-tp 4'", "each worker needs 4 GPUs, but --device auto gives 2"),
    ],
)
def test_missing_gpus_are_refused(machine: Machine, gpus: int, flags: str, message: str) -> None:
    machine.add_gpus(gpus)
    assert message in machine.refusal(flags)


def test_gpus_are_found_without_nvidia_smi(machine: Machine) -> None:
    (machine.folder / "nvidiactl").touch()
    write_torch(machine.folder, 2)
    assert len(machine.spec("").gpus) == 2


def test_a_driver_that_has_lost_its_gpu_stops_the_start(machine: Machine) -> None:
    write_nvidia_smi(machine.folder, 0)
    write_torch(machine.folder, 0)
    message = machine.refusal("")
    assert "No devices were found" in message and CPU_REMEDY in message


def test_an_old_gpu_is_refused_only_if_it_would_be_used(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    write_nvidia_smi(machine.folder, 2)
    write_torch(machine.folder, 2, old_gpu="0")
    assert "GPU 0 (NVIDIA L4) is too old" in machine.refusal("")
    assert [gpu.id for gpu in machine.spec("--device cuda:1").gpus] == ["1"]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert [gpu.id for gpu in machine.spec("").gpus] == ["1"]


async def test_the_summary_warns_of_unequal_contexts(machine: Machine) -> None:
    machine.add_gpus(2)
    cluster = await start(machine.spec(VLLM))
    assert not ready_message._context_note(cluster)
    cluster.context_lengths["worker-1"] = 5_056
    assert "--max-model-len 5056" in ready_message._context_note(cluster)


def test_the_cpu_version_of_vllm_is_refused_only_on_a_gpu(machine: Machine) -> None:
    python = machine.folder / "python"
    python.write_text(python.read_text().replace(VLLM_VERSION, VLLM_CPU_VERSION))
    machine.add_gpus(1)
    for command in ("up", "demo"):
        assert f"only on a CPU. To run on a GPU, install vllm=={VLLM_VERSION}" in machine.refusal(VLLM, command)
    assert machine.spec(f"{VLLM} --device cpu").device == "cpu"


def test_only_vllm_needs_a_compiler(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.add_gpus(1)
    assert compiler_problem("./python") is None
    (machine.folder / "Python.h").unlink()
    assert "`sudo apt install python3.12-dev`" in machine.refusal(VLLM)
    monkeypatch.setenv("CC", "missing-compiler")
    assert "`sudo apt install gcc python3.12-dev`" in machine.refusal(VLLM)
    assert machine.spec("").gpus


def test_an_old_driver_with_forward_compatibility_is_accepted(machine: Machine) -> None:
    write_nvidia_smi(machine.folder, 1, OLD_DRIVER, cuda="13.0")
    assert driver_problem() is None


def make(*arguments: str, compiler: str = "true") -> subprocess.CompletedProcess[str]:
    """Run make in the current folder. A file is in the way of each environment, so that nothing can be installed."""
    for name in ("Makefile", "pyproject.toml", "requirements.lock", "benchmarks", "cli", "k8s", "services", "tests"):
        Path(name).symlink_to(REPO_ROOT / name)
    Path(".venv").symlink_to("/dev/null/venv")
    Path(".venvs").symlink_to("/dev/null/venvs")
    command = ["make", f"PYTHON={sys.executable}", *arguments]
    environment = {"PATH": os.environ["PATH"], "CC": compiler}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize(
    ("arguments", "is_refused"),
    [
        ("up", True),
        ("demo", True),
        ("up ENGINE=vllm", True),
        ("up 'ARGS=--workers 1 --device cpu'", False),
        ("demo ARGS=--device=cpu", False),
        ("up ARGS=--echo", False),
        ("up ENGINE=remote", False),
        ("up ENGINE=vllm 'ARGS=--vllm-python mine'", False),
        ("test", False),
    ],
)
def test_make_checks_the_driver_before_it_installs(machine: Machine, arguments: str, is_refused: bool) -> None:
    write_nvidia_smi(machine.folder, 1, OLD_DRIVER)
    errors = make(*shlex.split(arguments)).stderr
    assert ("needs 580 or newer" in errors and CPU_REMEDY in errors) == is_refused
    reached_the_installation = "check that this is a writable folder" in errors
    assert reached_the_installation != is_refused


def test_make_checks_the_gpus_age_before_it_installs(machine: Machine) -> None:
    write_nvidia_smi(machine.folder, 1, compute_capability="7.0")
    errors = make("up").stderr
    assert "has compute capability 7.0" in errors and "writable folder" not in errors


def test_make_checks_the_compiler_before_it_installs_vllm(machine: Machine) -> None:
    machine.add_gpus(1)
    errors = make("up", "ENGINE=vllm", compiler="missing-compiler").stderr
    assert "lacks a C compiler (missing-compiler)" in errors and "writable folder" not in errors


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", 1),
        ("--tensor_parallel_size 2 -tp=4", 4),
        ("vllm serve m \\\n -tp \\\n 2 --dtype float16", 2),
        ("--tensor-parallel 2", 2),
        ("-tp 0", 1),
        ("-tp", 1),
    ],
)
def test_the_tensor_parallel_size_is_read_in_any_spelling(arguments: str, expected: int) -> None:
    assert gpus_per_worker(arguments) == expected


def test_a_configuration_file_counts_unless_a_flag_overrides_it(tmp_path: Path) -> None:
    config = tmp_path / "vllm.yaml"
    config.write_text("model: m\ntensor-parallel-size: 4  # All GPUs.\nmax_model_len: '4096'\n")
    assert gpus_per_worker(f"--config {config}") == 4
    assert gpus_per_worker(f"-tp 2 --config {config}") == 2
    assert worker_arguments(f"--config {config}") == f"--config {config}"


def test_a_pasted_command_chooses_the_model_unless_an_option_does(machine: Machine) -> None:
    (machine.folder / "serve.yaml").write_text("model: acme/small")
    for arguments in ("vllm serve acme/small", "--model acme/small", "--config serve.yaml"):
        assert machine.spec(f"{VLLM} --vllm-args='{arguments}'").models == ("acme/small",)
    assert machine.spec(f"{VLLM} --model ./small --vllm-args='--model acme/small'").models == ("./small",)


def test_a_missing_configuration_file_stops_the_start(machine: Machine) -> None:
    assert "none.yaml in --vllm-args cannot be read" in machine.refusal(f"{VLLM} --vllm-args='--config none.yaml'")


@pytest.mark.parametrize(
    ("flags", "own_template", "takes_chats"),
    [
        ("", False, False),
        ("", True, True),
        ("--chat-template 'a={{ messages }}'", False, True),
        (f"{VLLM} --vllm-args='--chat-template {{{{messages}}}}'", False, True),
    ],
)
async def test_the_start_says_that_a_model_without_a_template_takes_no_chats(
    machine: Machine, flags: str, own_template: bool, takes_chats: bool
) -> None:
    cluster = await start(machine.spec(f"--model a {flags}"))
    if own_template:
        (cluster.model_folders["a"] / "chat_template.json").write_text('{"chat_template": "{{ messages }}"}')
    message = ready_message.compose(cluster, "link", machine.folder, api_key=None, public=False)
    assert ("a has no chat template" in message) != takes_chats
    assert ("segue chat" in message) == ("/chat/completions" in message) == takes_chats


def test_the_context_is_fitted_unless_the_user_has_set_it(monkeypatch: pytest.MonkeyPatch) -> None:
    assert worker_arguments("") == "--max-model-len auto"
    assert worker_arguments("vllm serve m -tp 2") == "vllm serve m -tp 2 --max-model-len auto"
    for ending in (" # the API", " 2>&1 | tee log", " &"):
        assert worker_arguments(f'--port "$PORT"{ending}') == '--port "$PORT" --max-model-len auto'
    for given in ("--max-model-len 4096", "--max_model_len=8k"):
        assert worker_arguments(given) == given
    monkeypatch.setenv("SEGUE_WORKER_MAX_CONTEXT", "4096")
    assert worker_arguments("") == ""
