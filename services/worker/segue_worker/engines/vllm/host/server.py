"""Starts vLLM, runs its steps and the worker's commands, and reports what they did.

    thread     work
    steps      adds, grows and cancels jobs, and runs vLLM's steps; it sleeps while no job can run
    commands   reads the worker's socket, prepares jobs, pins pages and starts copies
    copies     finishes each copy when every rank has answered, and starts those that waited for it
    images     decodes and preprocesses the images that the next steps need

One lock guards vLLM's scheduler and everything here. It is not held while the model runs, so copies overlap steps.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from segue_worker.engines.base import NAN_ERROR
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.arguments import REQUIRED, check_arguments, model_overrides
from segue_worker.engines.vllm.host.connector import Ranks, transfer_config, zero_blocks
from segue_worker.engines.vllm.host.images import JobImages, Preprocessor
from segue_worker.engines.vllm.host.internals.cache import check_windows, model_facts
from segue_worker.engines.vllm.host.internals.config import (
    create_config,
    disconnect_hub,
    parse_arguments,
    prepare_process,
)
from segue_worker.engines.vllm.host.internals.core import Core, Rows, start_engine, watch_ranks
from segue_worker.engines.vllm.host.internals.images import ImageProcessor, load_processor
from segue_worker.engines.vllm.host.model import check_model
from segue_worker.engines.vllm.host.pages import BlockName, Copy, PageCache
from segue_worker.engines.vllm.host.retention import WindowRetention
from segue_worker.engines.vllm.host.sampling import ENGINE_ARGUMENTS, Translator

_BLOCKED_RETRY_S = 0.002  # The pause between steps while every job waits for its grammar or for blocks.
# With one rank, a copy must win the GIL from the steps thread many times. Python's default is 5 ms for each.
_SWITCH_INTERVAL_S = 0.0005


@dataclass(slots=True, eq=False)
class _Job:
    submit: protocol.Submit
    request: Any
    retention: WindowRetention | None = None  # Set when it starts.
    ended: protocol.Ended | None = None  # Set if the host has ended it, and not vLLM.
    had_nan: bool = False
    prefilled: bool = False
    steps_in_flight: int = 0


@dataclass(slots=True)
class _Step:
    """A scheduled step, and the cached blocks that are written once it has run."""

    rows: Sequence[Rows]
    scheduled_at: float
    blocks: Mapping[int, BlockName]


def configure(start: protocol.Start, directory: Path, overrides: Mapping[str, Any] | None = None) -> Any:
    """Return vLLM's config, which is text-only unless `overrides` changes these engine arguments.

    Raises:
        HostStartError: If the arguments or the model's config rule out a start.
    """
    given, written = parse_arguments(start.arguments)
    may_run_code = given.pop("trust_remote_code", False) and start.may_run_code
    required = {**REQUIRED, **ENGINE_ARGUMENTS, "model": start.model, "kv_transfer_config": transfer_config(directory)}
    check_arguments(given, required, written)
    required |= deepcopy(overrides or {})
    try:
        # Even with the flag, vLLM's own classes come first, so that a fingerprint does not depend on the source.
        config = create_config(deepcopy(given) | required)
    except Exception as error:
        if "trust_remote_code" not in str(error):
            raise
        if not may_run_code:
            raise protocol.HostStartError(
                "vLLM needs the model's own Python code, and Segue runs no code that it downloads: put the model and "
                "any draft model in local folders with all their code, and add --trust-remote-code to --vllm-args"
            ) from None
        disconnect_hub(directory / "empty-hub-cache")
        try:
            config = create_config(given | required | {"trust_remote_code": True})
        except Exception as failure:
            problem = "vLLM needs the model's own Python code, so it may read only local folders"
            raise protocol.HostStartError(f"{problem}, and has failed: {failure}") from None
    target = config.model_config.model
    if target != start.model:  # The fingerprint would not cover its weights.
        raise protocol.HostStartError(f"this is a draft model: serve {target}, and name it in --speculative-config")
    check_windows(config)
    check_model(model_facts(config))
    return config


def configure_images(start: protocol.Start, directory: Path) -> tuple[Any, ImageProcessor | str]:
    """Return vLLM's config, and the model's processor or the reason why it is text-only. Raise as `configure` does."""
    config = configure(start, directory)
    if parse_arguments(start.arguments)[0].get("language_model_only"):
        return config, "its worker has --language-model-only"
    images = load_processor(config, partial(configure, start, directory))
    return config if isinstance(images, str) else images.config, images


def check_start(worker: protocol.Channel, start: protocol.Start, directory: Path) -> None:
    """Answer `Check`, or raise as `configure` does."""
    # vLLM remembers by path what it has found in the weights' headers, so the folder gets another name for now.
    alias = directory / "model-without-weights"
    alias.symlink_to(Path(start.model).absolute())
    config = configure(replace(start, model=str(alias)), directory)
    worker.send(protocol.Checked(config.device_config.device_type))


class Server:
    """Serves one worker. The constructor loads the model and sends `Ready`."""

    def __init__(self, worker: protocol.Channel, start: protocol.Start, memory_fd: int, directory: Path) -> None:
        self._worker = worker
        self._ranks = Ranks(directory)
        config, images = configure_images(start, directory)
        processor = None if isinstance(images, str) else images
        prepare_process(config)
        _start_thread(watch_ranks)
        try:
            engine = start_engine(config, start.pinned_bytes)
        except Exception as error:
            if not processor or isinstance(error, protocol.HostStartError):
                raise
            traceback.print_exc()
            remedy = (
                "if the vision encoder is the cause, as when memory is short, add --language-model-only to --vllm-args"
            )
            raise protocol.HostStartError(f"{type(error).__name__}: {error} ({remedy})") from None
        config = engine.vllm_config
        model = self._ranks.attach(config.parallel_config.world_size, memory_fd)
        if processor:
            model = replace(model, architecture={**model.architecture, "images": processor.settings})
        self._preprocessor = Preprocessor(processor.process) if processor else None
        self._core = core = Core(engine, model)
        self._translator = Translator(config, engine, Path(start.tokenizer) if start.tokenizer else None, processor)
        self._layout = model.layout
        self._pages = PageCache(core.pool, model.cache_groups)
        self._lock = threading.Lock()
        # The worker's admission bounds this queue.
        self._inbox: queue.SimpleQueue[_Job | protocol.Grow | protocol.Cancel | protocol.Ping] = queue.SimpleQueue()
        self._jobs: dict[int, _Job] = {}
        self._ending: list[_Job] = []  # Jobs that vLLM has finished, but that a step in flight may include.
        self._releasing: list[int] = []
        self._files: dict[int, dict[str, bytes]] = {}  # The images of jobs that have yet to be submitted.
        self._steps: deque[_Step] = deque()
        self._last_step_end = 0.0
        self._events: list[protocol.Event] = []
        self._prefilled_rows = 0
        core.observe_steps(self._lock, self._on_scheduled, self._pages.hold, self._on_nan, self._on_step_done)
        core.pool.observe(self._pages.on_cached, self._pages.on_evicting)
        core.pool.evict_last(self._pages.spared)
        core.connector.has_pending_block_frees = self._pages.is_copying
        rule = images if isinstance(images, str) else images.rule
        given, _ = parse_arguments(start.arguments)
        worker.send(replace(core.describe(), images=rule, overrides=model_overrides(given)))

    def run(self) -> None:
        """Serve until any thread fails, and then exit the process."""
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        _start_thread(self._read_commands)
        _run_or_exit(self._run_steps)  # The device was set up on this thread.

    # --- The commands and copies threads ---

    def _read_commands(self) -> None:
        while True:
            match command := self._worker.receive():
                case protocol.ImageFile():
                    self._files.setdefault(command.job, {})[command.digest] = command.data
                case protocol.Submit():
                    self._submit(command)
                case protocol.Grow() | protocol.Cancel() | protocol.Ping():
                    self._inbox.put(command)
                case protocol.MapMemory():
                    self._map_memory()
                case _:
                    with self._lock:
                        self._apply(command)
                        self._report()

    def _map_memory(self) -> None:
        pin_error = self._ranks.map_memory()
        _start_thread(self._finish_copies)
        self._worker.send(protocol.MemoryMapped(pin_error))

    def _submit(self, submit: protocol.Submit) -> None:
        try:
            job = _Job(submit, self._translator.request(submit, self._files.pop(submit.job, {})))
        except ValueError as error:
            with self._lock:
                self._events.append(protocol.Ended(submit.job, error=str(error), invalid=True))
                self._report()
            return
        self._core.pool.use_page_keys(job.request, submit.root, submit.keys, submit.tokens)
        with self._lock:
            self._jobs[submit.job] = job
        self._inbox.put(job)

    def _apply(self, command: protocol.Pin | protocol.Release | protocol.Load | protocol.Capture) -> None:
        match command:
            case protocol.Pin():
                self._pages.pin(command)
            case protocol.Release():
                self._files.pop(command.holder, None)
                self._releasing.append(command.holder)
            case protocol.Load() | protocol.Capture():
                self._pages.queue_copy(command)
                self._begin_copies()

    def _begin_copies(self) -> None:
        for begun in self._pages.begin_copies(self._core.budget.spare_blocks):
            if isinstance(begun, Copy):
                self._ranks.start_copy(begun)
            else:
                self._events.append(begun)

    def _finish_copies(self) -> None:
        while True:
            error = self._ranks.wait_for_copy()
            with self._lock:
                self._events.append(self._pages.finish_copy(error))
                self._begin_copies()
                self._report()

    # --- The steps thread ---

    def _run_steps(self) -> None:
        while True:
            while not (self._core.has_work() and self._inbox.empty()):
                item = self._inbox.get()
                with self._lock:
                    self._between_steps(item)
                    self._report()
            if self._preprocessor:
                with self._lock:
                    self._prepare_images(self._preprocessor)
            if not self._core.step() and self._core.has_work():
                time.sleep(_BLOCKED_RETRY_S)

    def _between_steps(self, item: _Job | protocol.Grow | protocol.Cancel | protocol.Ping) -> None:
        match item:
            case _Job():
                self._pages.release_unusable(item.submit.job, partial(self._core.reusable_blocks, item.request))
                self._core.add(item.request, item.submit.shared_tokens)
            case protocol.Grow():
                job = self._jobs.get(item.job)
                if job:
                    self._core.budget.grow(job.request, job.request.input_tokens + item.output_tokens)
            case protocol.Cancel():
                self._abort(protocol.Ended(item.job, cancelled=True))
            case protocol.Ping():
                if item.clear_cache:
                    self._core.pool.evict_unused(range(self._core.pool.size))
                self._events.append(protocol.Pong())

    def _prepare_images(self, preprocessor: Preprocessor) -> None:
        """Before a step, free the images whose tokens are computed, and start preprocessing those that come next.

        A job ends with an error if it needs an image whose file is missing or could not be preprocessed.
        """
        running: list[JobImages] = []
        waiting: list[JobImages] = []
        for job_id, job in self._jobs.items():
            images = job.request.images
            if images and images.remaining and not job.request.is_finished():
                computed = job.request.num_computed_tokens
                if computed:
                    images.move_to(computed)
                ended = images.failure(job_id)
                if ended:
                    self._abort(ended)
                else:
                    (running if computed else waiting).append(images)
        preprocessor.start_next(running + waiting)
        self._report()

    def _abort(self, ended: protocol.Ended) -> None:
        """End a job with this event, unless it is unknown or already finished."""
        if self._core.abort(ended.job):
            self._jobs[ended.job].ended = ended
            self._ending.append(self._jobs[ended.job])

    def _on_nan(self, job_id: int) -> None:
        job = self._jobs[job_id]
        if not job.had_nan:
            job.had_nan = True
            self._abort(protocol.Ended(job_id, error=NAN_ERROR))
            # Block 0 is vLLM's placeholder for a gap in a table.
            self._pages.quarantine(job_id, [block for table in job.request.block_tables for block in table if block])

    def _on_scheduled(self, rows: Sequence[Rows]) -> None:
        self._steps.append(_Step(rows, time.monotonic(), self._pages.take_unwritten()))
        for job_id, start, _ in rows:
            job = self._jobs[job_id]
            job.steps_in_flight += 1
            if job.retention is None:
                shared = self._core.shared_tokens(job.request)
                job.retention = WindowRetention(self._layout, start, shared, len(job.submit.tokens))
                self._pages.keep(self._core.pool.keys_of(job.request, job.retention.first_pages()))
                self._events.append(protocol.Started(job_id, start, shared))
                self._pages.release(job_id)  # vLLM holds the job's blocks until it ends.
        self._report()

    def _on_step_done(self, sampled: Mapping[int, Any], finished: Sequence[int]) -> None:
        step = self._steps.popleft()
        # What vLLM has cached while it handled this step's output is already computed.
        self._pages.on_written({**step.blocks, **self._pages.take_unwritten()})
        if step.rows:
            self._count_rows(step)
            self._retain_windows(step)
        outputs = [self._translator.output(self._jobs[job].submit, output) for job, output in sampled.items()]
        if outputs:
            self._events.append(protocol.Sampled(outputs))
        self._ending += (self._jobs[job] for job in finished)
        self._report()

    def _retain_windows(self, step: _Step) -> None:
        for job_id, _, end in step.rows:
            request = self._jobs[job_id].request
            retention = self._jobs[job_id].retention
            # The rows may include rejected draft tokens.
            if retention and (sorted_pages := retention.advance(min(end, request.num_tokens - 1))):
                keep, discard, spare = (self._core.pool.keys_of(request, pages) for pages in sorted_pages)
                if spare:
                    self._pages.spare(job_id, spare)
                self._pages.keep(keep)
                self._pages.discard(discard)

    def _count_rows(self, step: _Step) -> None:
        prefill_rows = decode_rows = 0
        for job_id, start, end in step.rows:
            job = self._jobs[job_id]
            job.steps_in_flight -= 1
            if job.had_nan:
                continue
            if job.prefilled:
                decode_rows += 1
            else:
                input_end = min(end, len(job.submit.tokens))  # vLLM may pad the last step with draft tokens.
                prefill_rows += input_end - start
                job.prefilled = input_end == len(job.submit.tokens)
                self._events.append(protocol.Prefilled(job_id, input_end, input_end - start))
        self._prefilled_rows += prefill_rows
        began = max(step.scheduled_at, self._last_step_end)
        self._last_step_end = time.monotonic()
        self._events.append(protocol.Stepped((self._last_step_end - began) * 1e3, prefill_rows, decode_rows))

    # --- Reporting, on any thread ---

    def _report(self) -> None:
        """Send the events so far, with the jobs and holders that are now done. The lock keeps updates in order."""
        self._end_jobs()
        self._release_holders()
        if not self._events:
            return
        events = tuple(self._events)
        self._events = []
        cached, evicted = self._pages.take_changes()
        scheduler = self._core.scheduler
        counts = scheduler.preemptions, self._prefilled_rows, scheduler.draft_tokens, scheduler.accepted_tokens
        self._worker.send(protocol.Update(events, cached, evicted, self._core.pool.free_blocks, *counts))

    def _end_jobs(self) -> None:
        for job in [job for job in self._ending if not job.steps_in_flight]:
            self._ending.remove(job)
            del self._jobs[job.submit.job]
            if job.request.images:
                job.request.images.move_to(len(job.submit.tokens))
            if job.retention:
                self._pages.keep(self._core.pool.keys_of(job.request, job.retention.last_pages()))
            if job.had_nan and (blocks := self._pages.end_quarantine(job.submit.job)):
                # Some kernels multiply unused slots by zero, so the NaN would spread to the blocks' next users.
                # Only the steps thread gets here, because it reports as soon as a job's last step is done.
                self._core.engine.collective_rpc(zero_blocks, args=(blocks,))
            self._events.append(job.ended or self._translator.ended(job.submit, job.request))

    def _release_holders(self) -> None:
        for holder in list(self._releasing):
            if holder not in self._jobs and not self._pages.is_loading(holder):
                self._releasing.remove(holder)
                self._pages.release(holder)
                self._events.append(protocol.Released(holder))


def _start_thread(loop: Callable[[], None]) -> None:
    threading.Thread(target=_run_or_exit, args=(loop,), name=loop.__name__, daemon=True).start()


def _run_or_exit(loop: Callable[[], None]) -> None:
    try:
        loop()
    except EOFError:
        sys.stderr.write("vLLM host: the worker or a rank has closed its connection\n")
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)  # The guardian ends the ranks.
