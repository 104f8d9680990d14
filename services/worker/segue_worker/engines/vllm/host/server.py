"""The host's main loop, which runs vLLM's steps, carries out the worker's commands and reports the results.

The work is divided among four threads:

    thread     loop             work
    steps      _run_steps       adds, grows and cancels jobs, and runs vLLM's steps; it sleeps while no job can run
    commands   _read_commands   reads the worker's socket, prepares jobs, pins pages and starts copies
    copies     _finish_copies   finishes each copy when every rank has answered, and starts the copies behind it
    images     Preprocessor     decodes and preprocesses the images that the next steps need

One lock guards vLLM's scheduler and everything here. It is not held while the model runs, so copies overlap steps.

A job's blocks are protected from eviction throughout, in four phases:

1. `Pin` and `Load` pin its cached prefix before it is submitted.
2. When vLLM starts the job, vLLM holds the blocks itself, and the pins are dropped.
3. When the job finishes, its full-attention blocks are pinned again, just before vLLM frees them.
4. `Release` drops these pins. Until then, the worker's admission lets other jobs count on sharing the blocks.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from segue.image_rules import TextOnly
from segue_worker.engines.base import NAN_ERROR
from segue_worker.engines.vllm.host import protocol
from segue_worker.engines.vllm.host.arguments import model_overrides
from segue_worker.engines.vllm.host.connector import Ranks, zero_blocks
from segue_worker.engines.vllm.host.images import JobImages, Preprocessor
from segue_worker.engines.vllm.host.internals.config import parse_arguments, prepare_process
from segue_worker.engines.vllm.host.internals.core import Core, watch_ranks
from segue_worker.engines.vllm.host.internals.requests import StepOutputs
from segue_worker.engines.vllm.host.pages import BlockName, Copy, PageCache
from segue_worker.engines.vllm.host.ram_tier import preallocate
from segue_worker.engines.vllm.host.retention import WindowRetention
from segue_worker.engines.vllm.host.sampling import Translator
from segue_worker.engines.vllm.host.startup import configure_images, load_engine

# While every job waits for its grammar or for blocks, the next step follows after a command or this delay, as in vLLM.
_BLOCKED_RETRY_S = 0.001
# With one rank, a copy must win the GIL from the steps thread many times. Python's default is 5 ms for each.
_SWITCH_INTERVAL_S = 0.0005


@dataclass(slots=True, eq=False)
class _Job:
    """A submitted job, until its `Ended` is sent.

    Attributes:
        submit: The worker's command.
        request: vLLM's request, a `JobRequest`. Its `images` is None for text, and otherwise a `JobImages`.
        retention: Decides which of its windows stay cached. It is None until vLLM starts the job, and always
            for a model without sparse layer groups.
        abort_event: The `Ended` to send, if the host has aborted it. It is None for a job that vLLM finishes.
        had_nan: Whether a step has computed NaN logits for it.
        started: Whether its first step has been scheduled.
    """

    submit: protocol.Submit
    request: Any
    retention: WindowRetention | None = None
    abort_event: protocol.Ended | None = None
    had_nan: bool = False
    started: bool = False


@dataclass(slots=True)
class _Step:
    """A step that is scheduled but not done.

    Attributes:
        tokens: How many tokens it computes, by request id.
        prefills: The positions that it computes of each job's input. Its other jobs decode.
        scheduled_at: In seconds, on the monotonic clock.
        blocks: The blocks that vLLM has already entered into its prefix cache, and that this step will fill.
    """

    tokens: Mapping[str, int]
    prefills: dict[_Job, range]
    scheduled_at: float
    blocks: Mapping[int, BlockName]


class Server:
    """Serves one worker. The constructor loads the model and sends `Ready`.

    Args:
        worker: The socket to the worker.
        start: The worker's first message.
        memory_fd: The file that will become the worker's RAM tier.
        directory: A private folder for the ranks' socket.
    """

    def __init__(self, worker: protocol.Channel, start: protocol.Start, memory_fd: int, directory: Path) -> None:
        self._worker = worker
        self._ranks = Ranks(directory)  # It must listen before the ranks start.
        setup = configure_images(start, directory)
        processor = setup.processor  # The model's image processor, or None if the model is served text-only.
        prepare_process(setup.config)
        if setup.config.device_config.device_type == "cuda":  # Elsewhere the tier takes memory only as it fills.
            preallocate(memory_fd)
        _start_thread(watch_ranks)  # This ends the host if a rank exits, even while the model loads.
        engine = load_engine(setup, start)

        config = engine.vllm_config
        # The ranks answer with a description of the model and its KV cache.
        model = self._ranks.attach(config.parallel_config.world_size, memory_fd)
        if processor:
            model = replace(model, architecture={**model.architecture, "images": processor.settings})
        self._preprocessor = Preprocessor(processor.process) if processor else None
        self._core = core = Core(engine, model)
        self._translator = Translator(config, engine, Path(start.tokenizer) if start.tokenizer else None, processor)
        self._layout = model.layout
        self._has_sparse_groups = bool(model.layout.sparse_groups)
        self._pages = PageCache(core.pool, model.cache_groups)

        self._lock = threading.Lock()
        # From the commands thread to the steps thread. The worker's admission bounds this queue.
        self._inbox: queue.SimpleQueue[_Job | protocol.Grow | protocol.Cancel | protocol.Ping] = queue.SimpleQueue()
        self._jobs: dict[int, _Job] = {}
        self._jobs_with_images: dict[int, _Job] = {}
        self._prefilling: dict[int, _Job] = {}  # Started jobs whose input is not all scheduled yet.
        self._ending: list[_Job] = []  # Jobs that vLLM has finished, but that a step in flight may include.
        self._releasing: list[int] = []  # The ids of jobs whose `Release` is not answered yet.
        self._image_files: dict[int, dict[str, bytes]] = {}  # By job id and digest, until the job's `Submit`.
        self._steps_in_flight: deque[_Step] = deque()  # Oldest first. With async scheduling, there can be two.
        self._last_step_end = 0.0
        self._events: list[protocol.Event] = []  # For the next update.
        self._prefilled_tokens = 0

        core.observe_steps(
            self._lock,
            on_scheduled=self._on_scheduled,
            on_freeing=self._pages.pin_blocks,  # The worker counts on a job's blocks until its `Release`.
            on_nan=self._on_nan,
            on_done=self._on_step_done,
        )
        core.pool.observe(self._pages.on_cached, self._pages.on_evicting)
        core.pool.evict_last(self._pages.evicted_last)  # The pool keeps this dictionary, and `PageCache` updates it.
        # vLLM then waits for the blocks that copies have pinned, instead of preempting a request.
        core.connector.has_pending_block_frees = self._pages.is_copying

        images = processor.rule if processor else TextOnly(setup.text_only_reason)
        overrides = model_overrides(parse_arguments(start.arguments).values)
        worker.send(replace(core.describe(), images=images, overrides=overrides))

    def run(self) -> None:
        """Serve until any thread fails, and then exit the process."""
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        _start_thread(self._read_commands)
        _run_or_exit(self._run_steps)  # The device was set up on this thread.

    def _run_steps(self) -> None:
        """The main loop. During `step`, vLLM's scheduler calls `_on_scheduled` and `_on_step_done`."""
        while True:
            # Apply the commands that have arrived, and wait for more while no job can run.
            while not self._core.has_work() or not self._inbox.empty():
                self._apply_next_command()

            if self._preprocessor:
                with self._lock:
                    self._prepare_images(self._preprocessor)

            has_computed = self._core.step()
            if not has_computed and self._core.scheduler.has_requests():
                with suppress(queue.Empty):
                    self._apply_next_command(_BLOCKED_RETRY_S)

    def _apply_next_command(self, timeout_s: float | None = None) -> None:
        item = self._inbox.get(timeout=timeout_s)
        with self._lock:
            self._apply_between_steps(item)
            self._send_update()

    # --- The commands and copies threads ---

    def _read_commands(self) -> None:
        while True:
            command = self._worker.receive()
            match command:
                case protocol.ImageFile():
                    self._image_files.setdefault(command.job, {})[command.digest] = command.data
                case protocol.Submit():
                    self._submit(command)
                case protocol.Grow() | protocol.Cancel() | protocol.Ping():
                    self._inbox.put(command)
                case protocol.MapMemory():
                    self._map_memory()
                case _:
                    with self._lock:
                        self._apply_now(command)
                        self._send_update()

    def _map_memory(self) -> None:
        page_lock_error = self._ranks.map_memory()
        _start_thread(self._finish_copies)
        self._worker.send(protocol.MemoryMapped(page_lock_error))

    def _submit(self, submit: protocol.Submit) -> None:
        """Build vLLM's request outside the lock, because that is slow for a long prompt, and queue it for the steps."""
        try:
            job = _Job(submit, self._translator.request(submit, self._image_files.pop(submit.job, {})))
        except ValueError as error:
            with self._lock:
                self._events.append(protocol.Ended(submit.job, error=str(error), invalid=True))
                self._send_update()
            return
        # Change the request so that vLLM hashes its blocks with the page keys that the worker uses.
        self._core.pool.use_page_keys(job.request, submit.root, submit.keys, submit.tokens)
        with self._lock:
            self._jobs[submit.job] = job
            if job.request.images:
                self._jobs_with_images[submit.job] = job
        self._inbox.put(job)

    def _apply_now(self, command: protocol.Pin | protocol.Release | protocol.Load | protocol.Capture) -> None:
        match command:
            case protocol.Pin():
                self._pages.pin(command)
            case protocol.Release():
                self._image_files.pop(command.job, None)
                self._releasing.append(command.job)
            case protocol.Load() | protocol.Capture():
                self._pages.queue_copy(command)
                self._begin_copies()

    def _begin_copies(self) -> None:
        for outcome in self._pages.begin_copies(self._core.budget.unreserved_blocks):
            if isinstance(outcome, Copy):
                self._ranks.start_copy(outcome)
            else:
                self._events.append(outcome)  # There is nothing to copy, and this is the answer.

    def _finish_copies(self) -> None:
        while True:
            error = self._ranks.wait_for_copy()
            with self._lock:
                self._events.append(self._pages.finish_copy(error))
                self._begin_copies()
                self._send_update()

    # --- The steps thread ---

    def _apply_between_steps(self, item: _Job | protocol.Grow | protocol.Cancel | protocol.Ping) -> None:
        match item:
            case _Job():
                self._pages.unpin_unreusable(item.submit.job, partial(self._core.reusable_blocks, item.request))
                self._core.add(item.request, item.submit.shared_tokens)
            case protocol.Grow():
                job = self._jobs.get(item.job)
                if job:
                    self._core.budget.request_growth(job.request, job.request.input_tokens + item.output_tokens)
            case protocol.Cancel():
                self._abort(protocol.Ended(item.job, cancelled=True))
            case protocol.Ping():
                if item.clear_cache:
                    self._core.pool.evict_unused(range(self._core.pool.size))
                self._events.append(protocol.Pong())

    def _prepare_images(self, preprocessor: Preprocessor) -> None:
        """Before a step, free the images whose tokens are computed, and start preprocessing the next images.

        A job ends with an error if it needs an image whose file is missing or could not be preprocessed.
        """
        running: list[JobImages] = []
        waiting: list[JobImages] = []
        for job_id, job in self._jobs_with_images.items():
            images = job.request.images
            # `remaining` counts the images whose tokens are not all computed yet.
            if not images.remaining or job.request.is_finished():
                continue
            computed = job.request.num_computed_tokens
            if computed:
                images.move_to(computed)  # This frees the images before that position.

            error_event = images.failure(job_id)
            if error_event:
                self._abort(error_event)
            elif computed:
                running.append(images)
            else:
                waiting.append(images)
        preprocessor.start_next(running + waiting)
        self._send_update()

    def _abort(self, ended: protocol.Ended) -> None:
        """End a job with this event, unless it is unknown or already finished."""
        if self._core.abort(ended.job):
            self._jobs[ended.job].abort_event = ended
            self._ending.append(self._jobs[ended.job])

    def _on_nan(self, job_id: int) -> None:
        """Abort a job that has NaN logits, and hold its blocks until `_zero_blocks_of` can wipe them."""
        job = self._jobs[job_id]
        if not job.had_nan:
            job.had_nan = True
            self._abort(protocol.Ended(job_id, error=NAN_ERROR))
            # Block 0 is vLLM's null block, which fills the gaps in a block table.
            blocks = [block for table in job.request.block_tables for block in table if block]
            self._pages.pin_failed_job(job_id, blocks)

    def _on_scheduled(self, tokens: Mapping[str, int], new_jobs: Iterable[int]) -> None:
        """Handle a new step, given how many tokens it computes by request id, and the jobs that it brings in."""
        step = _Step(tokens, {}, time.monotonic(), self._pages.take_unfilled())
        for job_id in new_jobs:
            job = self._jobs[job_id]
            if not job.started:  # Otherwise vLLM has preempted it.
                self._on_started(job, cached_tokens=job.request.num_computed_tokens - tokens[job.request.request_id])

        for job in [job for job in self._prefilling.values() if job.request.request_id in tokens]:
            end = job.request.num_computed_tokens
            start = end - tokens[job.request.request_id]
            input_tokens = job.request.input_tokens
            step.prefills[job] = range(start, min(end, input_tokens))  # vLLM may pad the last step with draft tokens.
            if end >= input_tokens:
                del self._prefilling[job.submit.job]
        self._steps_in_flight.append(step)
        self._send_update()

    def _on_started(self, job: _Job, cached_tokens: int) -> None:
        """Handle the scheduling of a job's first step, which computes from position `cached_tokens`."""
        job_id = job.submit.job
        job.started = True
        self._prefilling[job_id] = job
        shared = self._core.shared_tokens(job.request)  # The prefix that earlier requests have computed too.
        if self._has_sparse_groups:
            job.retention = WindowRetention(self._layout, cached_tokens, shared, len(job.submit.tokens))
            windows_at_start = job.retention.first_pages()
            self._pages.keep(self._core.pool.keys_of(job.request, windows_at_start))
        self._events.append(protocol.Started(job_id, cached_tokens, shared))
        self._pages.release(job_id)  # The pins are no longer needed, because vLLM holds the job's blocks until it ends.

    def _on_step_done(self, outputs: StepOutputs) -> None:
        """Handle the end of the oldest step."""
        step = self._steps_in_flight.popleft()
        # vLLM caches some blocks only while it handles a step's output. Such blocks are already filled.
        self._pages.on_filled({**step.blocks, **self._pages.take_unfilled()})
        if step.tokens:
            self._record_progress(step)
        if self._has_sparse_groups:
            self._retain_windows(step)

        if outputs.tokens:
            scores = {job: self._translator.scores(self._jobs[job].submit, *raw) for job, raw in outputs.scores.items()}
            self._events.append(protocol.Sampled(outputs.tokens, scores))
        self._ending += [self._jobs[job] for job in outputs.finished]
        self._send_update()

    def _retain_windows(self, step: _Step) -> None:
        """Keep or discard the pages of sliding windows and recurrent state that a step has completed."""
        keys_of = self._core.pool.keys_of
        for job_id in map(int, step.tokens):
            job = self._jobs[job_id]
            computed = job.request.num_tokens - 1  # The job's newest token has no KV cache yet.
            if job in step.prefills:
                computed = min(computed, step.prefills[job].stop)
            decision = job.retention.advance(computed) if job.retention else None
            if decision is None:
                continue
            if decision.evict_last:
                self._pages.defer_eviction(job_id, keys_of(job.request, decision.evict_last))
            self._pages.keep(keys_of(job.request, decision.keep))
            self._pages.discard(keys_of(job.request, decision.discard))

    def _record_progress(self, step: _Step) -> None:
        """Add the `Prefilled` events and the `Stepped` of a finished step."""
        prefill_tokens = 0
        for job, positions in step.prefills.items():
            if not job.had_nan:
                prefill_tokens += len(positions)
                self._events.append(protocol.Prefilled(job.submit.job, positions.stop, len(positions)))
        self._prefilled_tokens += prefill_tokens
        decoding_jobs = len(step.tokens) - len(step.prefills)

        # With async scheduling, a step is scheduled while the previous step still runs.
        began = max(step.scheduled_at, self._last_step_end)
        self._last_step_end = time.monotonic()
        self._events.append(protocol.Stepped((self._last_step_end - began) * 1e3, prefill_tokens, decoding_jobs))

    # --- Reporting, on any thread ---

    def _send_update(self) -> None:
        """End and release the jobs for which that is now due, and send all events so far, if there are any.

        The caller must hold the lock, which keeps updates in order.
        """
        self._end_jobs()
        self._release_jobs()
        if not self._events:
            return
        events = tuple(self._events)
        self._events = []
        cached, evicted = self._pages.take_changes()
        scheduler = self._core.scheduler
        update = protocol.Update(
            events,
            cached,
            evicted,
            free_blocks=self._core.pool.free_blocks,
            preemptions=scheduler.preemptions,
            prefilled_tokens=self._prefilled_tokens,
            draft_tokens=scheduler.draft_tokens,
            accepted_tokens=scheduler.accepted_tokens,
        )
        self._worker.send(update)

    def _end_jobs(self) -> None:
        """Clean up each finished job that no step in flight includes, and add its `Ended`."""
        for job in list(self._ending):
            if any(job.request.request_id in step.tokens for step in self._steps_in_flight):
                continue
            self._ending.remove(job)
            del self._jobs[job.submit.job]
            self._prefilling.pop(job.submit.job, None)
            if self._jobs_with_images.pop(job.submit.job, None):
                job.request.images.move_to(len(job.submit.tokens))  # This frees the remaining images.
            if job.retention:
                windows_at_end = job.retention.last_pages()  # The conversation's next turn will start from these.
                self._pages.keep(self._core.pool.keys_of(job.request, windows_at_end))
            if job.had_nan:
                self._zero_blocks_of(job)
            self._events.append(job.abort_event or self._translator.ended(job.submit, job.request))

    def _zero_blocks_of(self, job: _Job) -> None:
        """Wipe a failed job's blocks. Some kernels multiply unused slots by zero, so a NaN would reach the next user.

        Only the steps thread may use `collective_rpc`. Although any thread can send an update, this always runs on the
        steps thread, which reports the end of the job's last step before it releases the lock.
        """
        blocks = self._pages.release_failed_job(job.submit.job)
        if blocks:
            self._core.engine.collective_rpc(zero_blocks, args=(blocks,))

    def _release_jobs(self) -> None:
        """Answer the `Release` of each job that neither runs nor has a load pending."""
        for job_id in list(self._releasing):
            if job_id not in self._jobs and not self._pages.is_loading(job_id):
                self._releasing.remove(job_id)
                self._pages.release(job_id)
                self._events.append(protocol.Released(job_id))


def _start_thread(loop: Callable[[], None]) -> None:
    threading.Thread(target=_run_or_exit, args=(loop,), name=loop.__name__, daemon=True).start()


def _run_or_exit(loop: Callable[[], None]) -> None:
    try:
        loop()
    except protocol.ChannelClosedError:
        sys.stderr.write("vLLM host: the worker or a rank has closed its connection\n")
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)  # The cleanup process (see `process`) then kills the ranks.
