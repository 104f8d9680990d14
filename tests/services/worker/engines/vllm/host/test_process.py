"""The host checks vLLM's version, and leaves nothing behind when it dies during start-up. No real vLLM is needed."""

import json
import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from segue.service.errors import StartError
from segue_worker.engines.vllm.host.protocol import VLLM_CPU_VERSION, VLLM_VERSION, Start, encode
from segue_worker.engines.vllm.process import HostProcess
from tests.services.worker.engines.vllm.host.driver import is_running, running_host, wait_until
from tests.support.engines import VLLM_BUILDS, VllmBuild
from tests.support.grammar_replay import REPLAY
from tests.support.polling import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="vLLM's host needs Linux")

# An import that starts a rank, takes shared memory, and then hangs without releasing the interpreter lock.
STUCK_IMPORT = """
import ctypes, multiprocessing, os, signal, time
from multiprocessing.shared_memory import SharedMemory
signal.signal(signal.SIGTERM, signal.SIG_IGN)
multiprocessing.get_context("spawn").Process(target=time.sleep, args=(300,)).start()
memory = SharedMemory(create=True, size=1)
os.symlink("/dev/shm/" + memory.name, os.environ["TMPDIR"] + "/memory")
ctypes.PyDLL(None).sleep(300)
"""

# An import that starts a rank and dies. Like a rank with a copy under way in the driver, it outlasts the group's kill.
LINGERING_RANK = """
import multiprocessing, os
context = multiprocessing.get_context("spawn")
ready, writer = context.Pipe()
code = "import os, time; os.setsid(); ready.send(1); time.sleep(0.3); os.mkdir(os.environ['TMPDIR'] + '/copied')"
context.Process(target=exec, args=(code, {"ready": writer})).start()
ready.recv()
os._exit(9)
"""

# An import that waits for the answer of a rank that has died.
CLOSED_RANK = """
import socket
from segue_worker.engines.vllm.host.protocol import Channel
connection, rank = socket.socketpair()
rank.close()
Channel(connection).receive()
"""

# A vLLM that knows only its version and its device.
DEVICE_ONLY = """
import sys
from types import SimpleNamespace
__version__ = {version!r}
sys.modules["vllm.platforms"] = SimpleNamespace(current_platform=SimpleNamespace(device_type={device!r}))
"""


def install_vllm(folder: Path, version: str) -> dict[str, str]:
    metadata = folder / f"vllm-{version}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: vllm\nVersion: {version}\n")
    for module in ("torch", "vllm"):
        (folder / f"{module}.py").write_text(STUCK_IMPORT)
    return {"PYTHONPATH": str(folder), "TMPDIR": str(folder)}


def test_another_version_is_refused(tmp_path: Path) -> None:
    with running_host(sys.executable, install_vllm(tmp_path, "0.99.0")) as host:
        message = host.start(tmp_path).message
    assert f"has vLLM 0.99.0, but Segue supports only {VLLM_VERSION}" in message and "--engine remote" in message


def start_failure_on(device: str, version: str, folder: Path) -> str:
    """Return why a host fails with `DEVICE_ONLY`. If it accepts the device, that is its next import."""
    environment = install_vllm(folder, version)
    (folder / "vllm.py").write_text(DEVICE_ONLY.format(version=version, device=device))
    (folder / "torch.py").write_text("raise ModuleNotFoundError('this is far enough')")
    with running_host(sys.executable, environment) as host:
        message: str = host.start(folder).message
    return message


@pytest.mark.parametrize("version", [VLLM_CPU_VERSION, f"{VLLM_CPU_VERSION}+cu130"])
def test_the_cpu_version_is_refused_on_cuda_with_the_upgrade_step(tmp_path: Path, version: str) -> None:
    message = start_failure_on("cuda", version, tmp_path)
    assert f"vLLM {VLLM_CPU_VERSION} only on a CPU. To run on a GPU, install vllm=={VLLM_VERSION}" in message


@pytest.mark.parametrize(("device", "version"), [("cpu", VLLM_CPU_VERSION), ("cuda", VLLM_VERSION)])
def test_a_version_is_accepted_on_its_own_device(tmp_path: Path, device: str, version: str) -> None:
    assert start_failure_on(device, version, tmp_path).startswith("ModuleNotFoundError")


@pytest.mark.slow
def test_flashinfer_finds_its_packaged_kernels_in_a_writable_folder(tmp_path: Path) -> None:
    environment = install_vllm(tmp_path, VLLM_VERSION) | {"FLASHINFER_CUBIN_DIR": str(tmp_path / "cache")}
    for module in ("torch", "vllm"):
        (tmp_path / f"{module}.py").write_text("raise ImportError('this is far enough')")
    (tmp_path / "flashinfer_cubin.py").write_text(f"def get_cubin_dir(): return {str(tmp_path / 'package')!r}")
    packaged = tmp_path / "package/gemm"
    cached = tmp_path / "cache/gemm"
    packaged.mkdir(parents=True)
    for name in ("a.cubin", "a.cubin.lock"):
        (packaged / name).write_text("kernel")
    for _ in range(2):  # A restarted worker finds the links on its volume.
        with running_host(sys.executable, environment) as host:
            assert "this is far enough" in host.start(tmp_path).message
    assert [(file.name, file.read_text()) for file in cached.iterdir()] == [("a.cubin", "kernel")]
    assert cached.resolve() == cached, "FlashInfer must be able to add files"


@pytest.mark.parametrize(("given", "expected"), [({}, "0"), ({"VLLM_USE_FLASHINFER_SAMPLER": "1"}, "1")])
def test_flashinfers_sampler_is_off_by_default(tmp_path: Path, given: dict[str, str], expected: str) -> None:
    environment = install_vllm(tmp_path, VLLM_VERSION) | given
    report = "import os; raise ImportError('the sampler is ' + os.environ['VLLM_USE_FLASHINFER_SAMPLER'])"
    for module in ("torch", "vllm"):
        (tmp_path / f"{module}.py").write_text(report)
    with running_host(sys.executable, environment) as host:
        assert f"the sampler is {expected}" in host.start(tmp_path).message


def test_vllm_is_imported_before_pytorch(tmp_path: Path) -> None:
    environment = install_vllm(tmp_path, VLLM_VERSION)
    for module in ("torch", "vllm"):
        (tmp_path / f"{module}.py").write_text(f"raise ImportError('{module} came first')")
    with running_host(sys.executable, environment) as host:
        assert "vllm came first" in host.start(tmp_path).message


# Schemas and valid values that vLLM's own llguidance masks.
MASKED_BY_OLD_LLGUIDANCE = [
    ({"type": "integer", "minimum": -720, "maximum": 840, "multipleOf": 15}, "-300"),
    ({"type": "integer", "maximum": -5, "multipleOf": 5}, "-10"),
    ({"type": "number", "minimum": 0, "maximum": 0.99}, "0.9"),
    ({"type": "number", "minimum": -1, "maximum": 0}, "0.0"),
    ({"type": "string", "format": "ipv6"}, '"::ffff:192.0.2.1"'),
]


@pytest.mark.vllm
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="unsupported here: vLLM cannot import this llguidance")
@pytest.mark.parametrize("build", VLLM_BUILDS, ids=str)
def test_the_host_has_the_workers_llguidance(tmp_path: Path, build: VllmBuild) -> None:
    cases = [(json.dumps({"grammars": [{"json_schema": each}]}), text, True) for each, text in MASKED_BY_OLD_LLGUIDANCE]
    environment = install_vllm(tmp_path, VLLM_VERSION) | {"PATH": os.environ["PATH"]}
    report = f"import segue_worker.engines.grammar; replay({cases!r}); raise ImportError('all are allowed')"
    (tmp_path / "vllm.py").write_text(REPLAY + report)
    with running_host(build.python, environment) as host:
        assert host.start(tmp_path).message == "ImportError: all are allowed"


def test_the_host_falls_back_to_vllms_llguidance(tmp_path: Path, monkeypatch, capfd) -> None:
    """The worker's can be a build for a newer Python, whose extension vLLM's interpreter does not find."""
    package = tmp_path / "worker/llguidance"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("from . import _util, _lib")
    (package / "_util.py").touch()
    monkeypatch.delitem(sys.modules, "llguidance", raising=False)
    monkeypatch.syspath_prepend(package.parent)

    environment = install_vllm(tmp_path, VLLM_VERSION)
    (tmp_path / "vllm.py").write_text("from llguidance import LLMatcher; raise ImportError(LLMatcher.__name__)")
    with running_host(sys.executable, environment) as host:
        assert host.start(tmp_path).message == "ImportError: LLMatcher"
    assert "install the worker under Python 3.14" in capfd.readouterr().err


def test_a_rank_that_closes_its_connection_during_start_up_leaves_no_traceback(tmp_path: Path, capfd) -> None:
    environment = install_vllm(tmp_path, VLLM_VERSION)
    (tmp_path / "vllm.py").write_text(CLOSED_RANK)
    with running_host(sys.executable, environment) as host:
        assert "one of its ranks has closed its connection" in host.start(tmp_path).message
    assert "Traceback" not in capfd.readouterr().err


def test_a_truncated_file_is_not_mistaken_for_a_closed_connection(tmp_path: Path, capfd) -> None:
    environment = install_vllm(tmp_path, VLLM_VERSION)
    (tmp_path / "vllm.py").write_text("import pickle; pickle.loads(b'')")
    with running_host(sys.executable, environment) as host:
        assert host.start(tmp_path).message.startswith("EOFError")
    assert "Traceback" in capfd.readouterr().err


@pytest.mark.parametrize("victim", ["worker", "host", "group"])
def test_a_death_during_start_up_leaves_nothing(tmp_path: Path, victim: str) -> None:
    with running_host(sys.executable, install_vllm(tmp_path, f"{VLLM_VERSION}+cpu")) as host:
        host.send(None)
        wait_until((tmp_path / "memory").exists)
        cleanup_process, rank = host.children()
        (directory,) = tmp_path.glob("segue-vllm-*")
        if victim == "worker":
            host.channel.socket.shutdown(socket.SHUT_RDWR)
        else:
            os.kill(host.pid if victim == "host" else -host.pid, signal.SIGKILL)
        wait_until(lambda: not any(map(is_running, (host.pid, cleanup_process, rank))))
    assert not (tmp_path / "memory").exists()
    assert not directory.exists()


async def test_stopping_waits_for_a_rank_that_outlives_the_host(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("segue_worker.engines.vllm.process._EXIT_TIMEOUT_S", 60)
    environment = install_vllm(tmp_path, VLLM_VERSION)
    for module in ("torch", "vllm"):
        (tmp_path / f"{module}.py").write_text(LINGERING_RANK)
    process = HostProcess(sys.executable, environment)
    await process.write(encode(Start(str(tmp_path), ())))
    await until(lambda: not is_running(process.pid))
    await process.stop()
    assert (tmp_path / "copied").exists()


async def test_memory_that_cannot_be_mapped_is_explained(tmp_path: Path) -> None:
    process = HostProcess(sys.executable, {"TMPDIR": str(tmp_path)})
    try:
        with pytest.raises(StartError, match=r"RAM tier of \d+ MiB failed .*lower --ram-bytes"):
            await process.share_memory(1 << 60)
    finally:
        await process.stop()
