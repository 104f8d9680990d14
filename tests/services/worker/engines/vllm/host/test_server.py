"""The host's promises, on real vLLM with two ranks, a sliding window, and async scheduling as on a GPU."""

import hashlib
import itertools
import os
import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from segue_worker.engines.vllm.host import protocol
from tests.services.worker.engines.vllm.host.driver import Host, Output, is_running, running_host, wait_until
from tests.support.engines import DEVICE, VLLM_PYTHON
from tests.support.random_models import write_random_model

pytestmark = [pytest.mark.vllm, pytest.mark.slow]

PAGE = 32
BLOCKS = 120  # vLLM has one more, which it keeps as its null block.
BLOCKS_PER_LOAD = 8 + 4  # A chunk of full attention, and a window of 128 tokens.
LOADING_JOB = 0  # The job that all loads are for.
ROOT = hashlib.sha256(b"tenant").digest()
ARGUMENTS = (
    f"--dtype float32 --enforce-eager -tp 2 --block-size {PAGE} --max-model-len 2048 --max-num-batched-tokens 128 "
    f"--num-gpu-blocks-override {BLOCKS + 1} --kv-cache-memory-bytes 100M --gpu-memory-utilization 0.1"
)
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
PLACE_BYTES = 4 << 20  # Space for one stored object.
# On a CPU the memory is never filled, so the objects can lie beyond the reach of 32 bits.
FIRST_OFFSET = (0 if DEVICE == "cuda" else 100 << 30) + 4
# A vLLM plugin. The CPU platform turns async scheduling off only because it gains nothing from it.
ASYNC_PLUGIN = """
def register():
    import os, time
    from vllm.v1.worker.worker_base import WorkerWrapperBase
    execute = WorkerWrapperBase.execute_model
    hold = os.path.join(os.path.dirname(__file__), "hold")
    def execute_unless_held(worker, step):
        # vLLM runs a step without tokens after a job ends. Holding it would keep the next job from starting.
        while step.total_num_scheduled_tokens and os.path.exists(hold):
            time.sleep(0.01)
        return execute(worker, step)
    WorkerWrapperBase.execute_model = execute_unless_held

    from vllm.platforms.cpu import CpuPlatform
    update = CpuPlatform.check_and_update_config
    def keep_async(config):
        update(config)
        config.scheduler_config.async_scheduling = True
    CpuPlatform.check_and_update_config = staticmethod(keep_async)
"""
job_ids = itertools.count(1)


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    if DEVICE == "cuda" and torch.cuda.device_count() < 2:
        pytest.skip("unsupported here: two ranks need two GPUs")
    layers = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 128}
    model = write_random_model(tmp_path_factory.mktemp("model"), "gemma3_text", **layers)
    plugin = tmp_path_factory.mktemp("plugin")
    (plugin / "keep_async.py").write_text(ASYNC_PLUGIN)
    metadata = plugin / "keep_async-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: keep_async\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[vllm.general_plugins]\nkeep_async = keep_async:register\n")
    with running_host(VLLM_PYTHON, {**os.environ, **ENVIRONMENT, "PYTHONPATH": str(plugin)}) as host:
        assert isinstance(host.start(model, ARGUMENTS), protocol.Ready), host.ready
        host.share_memory(FIRST_OFFSET + 8 * PLACE_BYTES)
        host.hold_steps = plugin / "hold"
        yield host


@pytest.fixture
def host(shared_host: Host) -> Iterator[Host]:
    """The shared host, which each test must leave without a preemption or a leaked block."""
    shared_host.updates.clear()
    yield shared_host
    clear_cache(shared_host)
    last = shared_host.updates[-1]
    assert (last.free_blocks, last.preemptions, shared_host.resident) == (BLOCKS, 0, set())


def clear_cache(host: Host) -> None:
    host.ask(protocol.Ping(clear_cache=True), protocol.Pong)


def prompt(length: int) -> tuple[int, ...]:
    return tuple(random.Random(length).choices(range(10, 500), k=length))


def pages(host: Host, tokens: tuple[int, ...], chunk: int) -> protocol.PageKeys:
    keys = protocol.page_keys(ROOT, tokens[: (chunk + 1) * 256], PAGE)[chunk * 256 // PAGE :]
    return {group.name: keys[-(group.window or 256) // PAGE :] for group in host.ready.model.layout.groups}


def offsets(host: Host, place: int) -> dict[str, int]:
    groups = enumerate(host.ready.model.cache_groups)
    return {group: FIRST_OFFSET + (2 * place + index) * PLACE_BYTES for index, group in groups}


def capture(host: Host, tokens: tuple[int, ...], chunk: int = 0) -> protocol.Capture:
    return protocol.Capture(chunk, pages(host, tokens, chunk), offsets(host, chunk))


def load(host: Host, tokens: tuple[int, ...], chunk: int = 0, place: int | None = None) -> protocol.Load:
    return protocol.Load(
        chunk, LOADING_JOB, pages(host, tokens, chunk), offsets(host, chunk if place is None else place)
    )


def submit(host: Host, tokens: tuple[int, ...], new_tokens: int, root: bytes = ROOT) -> int:
    job = next(job_ids)
    host.send(protocol.Submit(job, root, tokens, len(tokens), new_tokens))
    host.send(protocol.Release(job))
    return job


def answer(host: Host, job: int) -> tuple[int, ...]:
    host.wait(protocol.Released, job=job)
    assert [ended.error for ended in host.events(protocol.Ended, job=job)] == [""]
    return tuple(token for output in host.events(Output, job=job) for token in output.tokens)


def test_chunks_captured_at_the_first_chance_restore_the_same_answer(host: Host) -> None:
    tokens = prompt(1030)
    job = submit(host, tokens, new_tokens=12)
    steps = itertools.count(1)
    for chunk in range(4):
        while len(host.ask(capture(host, tokens, chunk), protocol.Copied).groups) < (2 if chunk == 3 else 1):
            host.wait(protocol.Stepped, next(steps))
        assert host.events(protocol.Prefilled, job=job)[-1].end >= (chunk + 1) * 256
    expected = answer(host, job)
    clear_cache(host)
    for chunk in range(4):
        assert len(host.ask(load(host, tokens, chunk), protocol.Copied).groups) == 2
    clear_cache(host)  # The loaded pages are pinned.
    host.ask(protocol.Release(LOADING_JOB), protocol.Released)
    before = host.updates[-1].prefilled_tokens
    assert answer(host, submit(host, tokens, new_tokens=12)) == expected
    assert host.updates[-1].prefilled_tokens - before == len(tokens) - 4 * 256


def test_any_number_of_copies_begin_and_end_during_one_step(host: Host) -> None:
    answer(host, submit(host, prompt(257), new_tokens=1))
    host.hold_steps.touch()
    job = submit(host, prompt(20), new_tokens=1)
    host.wait(protocol.Started, job=job)
    steps = len(host.events(protocol.Stepped))
    for count, command in enumerate([capture(host, prompt(257))] + [load(host, prompt(256), place=1)] * 3, 1):
        for _ in range(32):
            host.send(command)
        host.wait(protocol.Copied, 32 * count)
    assert len(host.events(protocol.Stepped)) == steps
    host.hold_steps.unlink()
    answer(host, job)
    host.ask(protocol.Release(LOADING_JOB), protocol.Released)
    # The cache has capacity for only a few of these loads at once. The others have waited.
    assert [len(copied.groups) for copied in host.events(protocol.Copied)] == [2] * 128


def test_a_job_that_overtakes_ends_before_a_running_prefill_and_changes_no_token(host: Host) -> None:
    expected = [answer(host, submit(host, prompt(length), new_tokens=3)) for length in (1_500, 50)]
    clear_cache(host)
    host.hold_steps.touch()
    long_job = submit(host, prompt(1_500), new_tokens=3)
    host.wait(protocol.Started, job=long_job)
    stream = next(job_ids)
    host.send(protocol.Submit(stream, ROOT, prompt(50), output_start=50, max_new_tokens=3, overtakes=True))
    host.send(protocol.Release(stream))
    host.ask(capture(host, prompt(256)), protocol.Copied)  # The host has read the commands before this one.
    host.hold_steps.unlink()

    assert [answer(host, long_job), answer(host, stream)] == expected
    assert [output.job for output in host.events(Output)][-6:] == [stream] * 3 + [long_job] * 3


def test_generated_pages_are_cached_for_their_own_tenant_only(host: Host) -> None:
    tokens = prompt(50) + answer(host, submit(host, prompt(50), new_tokens=15))
    assert host.resident == {(group, key) for group, keys in pages(host, tokens, 0).items() for key in keys}
    for root, cached in ((ROOT, 64), (bytes(32), 0)):
        job = submit(host, tokens, new_tokens=1, root=root)
        answer(host, job)
        assert host.wait(protocol.Started, job=job).cached_tokens == cached


def test_an_ended_job_keeps_its_full_attention_pages_until_its_release(host: Host) -> None:
    job = next(job_ids)
    tokens = prompt(3 * PAGE + 1)
    host.send(protocol.Submit(job, ROOT, tokens, output_start=len(tokens), max_new_tokens=1))
    host.wait(protocol.Ended, job=job)
    clear_cache(host)
    (full,) = (group.name for group in host.ready.model.layout.groups if not group.window)
    assert host.resident == {(full, key) for key in protocol.page_keys(ROOT, tokens, PAGE)}
    host.ask(protocol.Release(job), protocol.Released)


# Full attention takes a block for every 32 tokens. The window of 128 tokens overlaps five.
@pytest.mark.parametrize(("length", "blocks"), [(400, 13 + 5), (1200, 38 + 5)])
def test_a_job_holds_only_the_blocks_inside_its_window(host: Host, length: int, blocks: int) -> None:
    job = submit(host, prompt(length), new_tokens=8)
    host.wait(Output, 4, job=job)
    assert BLOCKS - host.updates[-1].free_blocks == blocks
    answer(host, job)


def test_the_windows_that_a_long_prompt_has_passed_displace_no_other_prefix(host: Host) -> None:
    answer(host, submit(host, prompt(513), new_tokens=1))
    # With all its windows, it would take 126 of the 120 blocks.
    answer(host, submit(host, prompt(2_000), new_tokens=1))
    job = submit(host, prompt(513), new_tokens=1)
    answer(host, job)
    assert host.wait(protocol.Started, job=job).cached_tokens == 512


def test_the_window_at_a_turns_last_chunk_outlasts_the_prompts_that_pass_through_the_cache(host: Host) -> None:
    job = next(job_ids)
    tokens = prompt(250)
    host.send(protocol.Submit(job, ROOT, tokens, output_start=len(tokens), max_new_tokens=200, output_tokens=150))
    host.wait(Output, 150, job=job)  # vLLM has now freed the window that ends at 256.
    tokens += tuple(token for output in host.events(Output, job=job) for token in output.tokens)
    for length in range(1_000, 1_004):
        answer(host, submit(host, prompt(length), new_tokens=1))
    host.send(protocol.Cancel(job))
    host.ask(protocol.Release(job), protocol.Released)
    assert not host.resident & {(group, keys[0]) for group, keys in pages(host, prompt(1_000), 3).items()}
    assert len(host.ask(capture(host, tokens), protocol.Copied).groups) == 2


def test_a_cancelled_job_ends_with_the_step_that_was_in_flight(host: Host) -> None:
    job = submit(host, prompt(20), new_tokens=2000)
    host.wait(Output, job=job)
    host.send(protocol.Cancel(job))
    host.wait(protocol.Released, job=job)
    stepped, ended, _ = host.updates[-1].events
    assert isinstance(stepped, protocol.Stepped)
    assert ended == protocol.Ended(job, cancelled=True)
    assert host.updates[-1].free_blocks == BLOCKS


def test_jobs_that_would_outgrow_the_cache_wait_instead_of_being_preempted(host: Host) -> None:
    jobs = [submit(host, prompt(length), new_tokens=40) for length in range(28, 60)]
    assert [len(answer(host, job)) for job in jobs] == [40] * len(jobs)
    assert 1 < max(step.decoding_jobs for step in host.events(protocol.Stepped)) < len(jobs)


def test_loads_share_equal_pages_and_fail_when_the_cache_is_full(host: Host) -> None:
    for length in (256, 256, *range(257, 267)):
        host.ask(load(host, prompt(length)), protocol.Copied)
    # The cache holds ten loads of `BLOCKS_PER_LOAD`, and the first two share their blocks.
    assert [bool(copied.groups) for copied in host.events(protocol.Copied)] == [True] * 11 + [False]
    host.ask(protocol.Release(LOADING_JOB), protocol.Released)


def test_loads_get_exactly_the_blocks_that_a_decoding_job_will_not_need(host: Host) -> None:
    job = submit(host, prompt(20), new_tokens=1700)  # It grows to 54 full-attention blocks and 6 for the window.
    host.wait(Output, job=job)
    for length in range(256, 262):
        host.ask(load(host, prompt(length)), protocol.Copied)
    host.ask(protocol.Cancel(job), protocol.Released)
    host.ask(protocol.Release(LOADING_JOB), protocol.Released)
    # The other 60 blocks hold five loads.
    assert [bool(copied.groups) for copied in host.events(protocol.Copied)] == [True] * 5 + [False]


def test_a_load_that_fails_in_the_ranks_caches_nothing(host: Host) -> None:
    copied = host.ask(load(host, prompt(256), place=99), protocol.Copied)
    assert not copied.groups and "IndexError: bytes" in copied.error
    assert not host.resident


def test_an_argument_of_the_http_server_is_refused(tmp_path: Path) -> None:
    with running_host(VLLM_PYTHON, os.environ) as host:
        assert "--vllm-args: vLLM's engine has no --port" in host.start(tmp_path, "--port 80").message


def test_a_release_waits_for_the_load(host: Host) -> None:
    rank = host.children()[-1]
    os.kill(rank, signal.SIGSTOP)
    wait_until(lambda: all("State:\tT" in task.read_text() for task in Path(f"/proc/{rank}/task").glob("*/status")))
    host.send(load(host, prompt(256)))
    host.send(protocol.Release(LOADING_JOB))
    first = host.ask(protocol.Release(-1), protocol.Released)
    os.kill(rank, signal.SIGCONT)
    assert (first.job, host.updates[-1].free_blocks) == (-1, BLOCKS - BLOCKS_PER_LOAD)
    host.wait(protocol.Released, job=LOADING_JOB)


def test_a_host_sleeps_while_it_is_idle_or_its_jobs_wait_for_growth(host: Host) -> None:
    def steps_thread() -> list[str]:
        status = Path(f"/proc/{host.pid}/status").read_text().splitlines()
        return [line for line in status if "State" in line or "ctxt_switches" in line]

    def slept() -> bool:
        before = steps_thread()
        time.sleep(0.3)
        return "sleeping" in before[0] and steps_thread() == before

    wait_until(slept)
    job = next(job_ids)
    host.send(protocol.Submit(job, ROOT, prompt(20), output_start=20, max_new_tokens=10**6, output_tokens=2))
    host.send(protocol.Release(job))
    host.wait(Output, 2, job=job)
    wait_until(slept)
    host.send(protocol.Grow(job, output_tokens=3))
    host.wait(Output, 3, job=job)
    host.ask(protocol.Cancel(job), protocol.Released)
    assert len(host.events(Output, job=job)) == 3


@pytest.mark.skipif(DEVICE == "cuda", reason="a GPU pins all of it")
def test_the_shared_memory_takes_up_space_only_where_it_was_used(host: Host) -> None:
    assert os.fstat(host.memory_fd).st_blocks * 512 <= 8 * PLACE_BYTES


def test_every_port_is_on_loopback(host: Host) -> None:
    files = {str(fd.readlink()) for pid in (host.pid, *host.children()) for fd in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    # The columns are 1 for the local address, 3 for the state (0A is LISTEN) and 9 for the socket's inode.
    listening = {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files}
    assert listening == {"0100007F"}  # 127.0.0.1, in little-endian hex.


def test_the_death_of_a_rank_leaves_nothing(shared_host: Host) -> None:
    """This test must stay last."""
    processes = [shared_host.pid, *shared_host.children()]
    maps = "".join(Path(f"/proc/{pid}/maps").read_text() for pid in processes)
    segments = {Path(word) for word in maps.split() if word.startswith("/dev/shm/")}
    assert any(segment.exists() for segment in segments)
    os.kill(processes[-1], signal.SIGKILL)
    wait_until(lambda: not any(map(is_running, processes)))
    assert not [segment for segment in segments if segment.exists()]
