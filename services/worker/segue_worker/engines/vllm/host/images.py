"""Decode and preprocess images on one thread, shortly before the steps that encode them.

A preprocessed image takes 2 to 90 MB, however small its file is. So all jobs together hold only a few at a time, and a
job's prefill waits before an image that is not ready. Each job's images are preprocessed in order, so a job never holds
later images while an earlier one waits for space. A preprocessed image is called an input, of the vision encoder.

While several tenants have images, each gets one at a time, round robin. They then also alternate in vLLM's steps,
because a job that waits for its next image leaves the rest of a step to the other jobs.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import PIL.Image

from segue.images import Image, ImageSpan
from segue_worker.engines.base import InvalidJobError
from segue_worker.engines.images.files import decode
from segue_worker.engines.vllm.host.protocol import Ended

MAX_PREPROCESSED = 8  # Images that all jobs together hold, preprocessed or queued for that.
_MAX_FOR_SOLE_TENANT = 6  # The rest stays free for tenants that arrive later.
_MAX_PER_JOB = 2  # A step encodes all images that are ready and fit, and every other job waits for that step.


class JobImages:
    """The images of one job. Use it under the scheduler's lock.

    Attributes:
        spans: Each image, with the positions from its first embedding to its last.
        files: By digest. They are dropped when the prefill has passed the last image.
        tenant: The owner id of the job's tenant.
        first: The index of the first image that is not completely in the KV cache.
        inputs: The encoder's inputs for the next images, starting at `first`.
    """

    def __init__(self, spans: Sequence[ImageSpan], files: Mapping[str, bytes], position: int, tenant: str) -> None:
        self.spans = spans
        self.files = files
        self.tenant = tenant
        self.first = 0
        self.inputs: list[Future[Any]] = []
        self.move_to(position)

    @property
    def remaining(self) -> int:
        """The number of images that are not completely in the KV cache."""
        return len(self.spans) - self.first

    def move_to(self, position: int) -> None:
        """Record how many tokens the job has computed, and free the images that it has passed."""
        first = bisect.bisect_right(self.spans, position, key=lambda span: span.end)
        # A job that has lost its cached prefix moves back. Its inputs then do not begin with its next image.
        has_moved_back = first < self.first
        obsolete = self.inputs[:] if has_moved_back else self.inputs[: first - self.first]
        del self.inputs[: len(obsolete)]
        for future in obsolete:
            future.cancel()
        self.first = first
        if not self.remaining:
            self.files = {}

    def cancel_queued(self, *, keep: int) -> None:
        """Take back the inputs after the first `keep`, unless the thread has already begun them."""
        while len(self.inputs) > keep and self.inputs[-1].cancel():
            self.inputs.pop()

    def waits_for(self) -> ImageSpan | None:
        """Return the first image that the job has yet to compute and whose input is not ready."""
        index = self.first
        for future in self.inputs:
            if not future.done() or future.exception():
                break
            index += 1
        return self.spans[index] if index < len(self.spans) else None

    def is_blocked(self) -> bool:
        """Return whether the job waits for its very next image."""
        return self.remaining > 0 and self.waits_for() is self.spans[self.first]

    def failure(self, job: int) -> Ended | None:
        """Return the job's last event, if it cannot get an image that it needs."""
        if any(span.image.digest not in self.files for span in self.spans[self.first :]):
            return Ended(job, error="a cached prefix with images was evicted before the request could use it; retry")
        for future in self.inputs:
            error = future.exception() if future.done() else None
            if error:
                return Ended(job, error=str(error) or repr(error), invalid=isinstance(error, InvalidJobError))
        return None


class Preprocessor:
    """Shares the thread and the memory for preprocessing among jobs. `process` turns pixels into an encoder's input."""

    def __init__(self, process: Callable[[PIL.Image.Image], Any]) -> None:
        self._process = process
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="images")  # A processor is not safe for more.
        self._tenants: list[str] = []  # The tenants that have images, by how long they have waited, longest first.

    def start_next(self, jobs: Sequence[JobImages]) -> None:
        """Start as many images as the limits allow. `jobs` has no failed job, and has the running jobs first."""
        jobs = [job for job in jobs if job.remaining]
        by_tenant: dict[str, list[JobImages]] = {}
        for job in jobs:
            by_tenant.setdefault(job.tenant, []).append(job)
        # Tenants keep their places, and new tenants join at the end.
        known = [tenant for tenant in self._tenants if tenant in by_tenant]
        self._tenants = list(dict.fromkeys([*known, *by_tenant]))

        if len(by_tenant) > 1:
            # Take back what a tenant has queued while it was alone, so that the other tenants need not wait for it.
            chosen = [_job_to_serve(by_tenant[tenant]) for tenant in self._tenants]
            for job in jobs:
                job.cancel_queued(keep=1 if job in chosen else 0)
            self._start_round_robin(jobs, chosen, per_job=1, limit=MAX_PREPROCESSED)
        else:
            self._start_round_robin(jobs, jobs, per_job=_MAX_PER_JOB, limit=_MAX_FOR_SOLE_TENANT)

    def _start_round_robin(
        self, jobs: Sequence[JobImages], chosen: Sequence[JobImages], *, per_job: int, limit: int
    ) -> None:
        """Start images until each `chosen` job holds `per_job`, or all `jobs` together hold `limit`."""
        held = sum(len(job.inputs) for job in jobs)
        for nth in range(per_job):
            for job in chosen:
                needs_nth_image = len(job.inputs) == nth and nth < job.remaining
                # The oldest job may exceed the limit. Otherwise jobs that wait for its KV cache blocks could hold all
                # inputs, and no job could go on.
                is_oldest_without_input = job is jobs[0] and not job.inputs
                if needs_nth_image and (held < limit or is_oldest_without_input):
                    image = job.spans[job.first + nth].image
                    job.inputs.append(self._thread.submit(self._preprocess, job.files[image.digest], image))
                    held += 1
                    self._tenants.remove(job.tenant)  # Moving the tenant to the end gives round robin.
                    self._tenants.append(job.tenant)

    def _preprocess(self, file: bytes, image: Image) -> Any:
        return self._process(decode(file, image))


def _job_to_serve(jobs: Sequence[JobImages]) -> JobImages:
    """Choose the one job of a tenant that may have an image on the thread.

    The oldest job alternates with the shortest of the others, so that a job with one image need not wait for all the
    images of a job with a hundred.
    """
    for job in jobs:
        if job.inputs and not job.inputs[0].done():
            return job
    oldest, *others = jobs
    # The others may be waiting for blocks, so together they get only one input.
    if oldest.inputs and others and not any(job.inputs for job in others):
        return min(others, key=lambda job: job.remaining)
    return oldest
