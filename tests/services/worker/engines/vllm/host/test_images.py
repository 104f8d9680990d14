"""The limit on preprocessed images."""

import itertools
import threading
from concurrent.futures import wait

import pytest

from segue.images import Image, ImageSpan
from segue_worker.engines.vllm.host.images import MAX_PREPROCESSED, JobImages, Preprocessor
from tests.support.vision_models import picture

IMAGE = Image(digest="a", width=3, height=2)
FILE = picture(3, 2)


def job(count: int, position: int = 0, file: bytes = FILE, tenant: str = "") -> JobImages:
    """Return a job with `count` images, one in every ten positions, that has computed `position` tokens."""
    spans = [ImageSpan(10 * n + 1, 10 * n + 9, IMAGE) for n in range(count)]
    return JobImages(spans, {IMAGE.digest: file}, position, tenant)


@pytest.mark.parametrize(("job_count", "images_each"), [(1, 12), (12, 1), (12, 12)])
def test_a_tenant_waits_only_for_the_image_of_another_that_is_in_progress(job_count: int, images_each: int) -> None:
    started = threading.Event()
    release = threading.Event()
    places = itertools.count()

    def process(_: object) -> int:
        started.set()
        release.wait(60)
        return next(places)

    preprocessor = Preprocessor(process)
    earlier = [job(images_each) for _ in range(job_count)]
    preprocessor.start_next(earlier)
    assert started.wait(60)
    later = job(1, tenant="other")
    preprocessor.start_next([*earlier, later])
    release.set()
    assert [future.result(60) for future in later.inputs] == [1], "it is processed right after image 0"


def test_beside_another_tenant_one_image_does_not_wait_for_its_own_tenants_hundred() -> None:
    preprocessor = Preprocessor(lambda pixels: pixels)
    many = job(100)
    one = job(1)
    jobs = [many, job(100), one, job(100, tenant="other")]
    preprocessor.start_next(jobs)
    wait(many.inputs)
    preprocessor.start_next(jobs)
    assert [len(each.inputs) for each in jobs] == [1, 0, 1, 1]

    wait(one.inputs)  # If that job cannot run yet, the first one must still go on.
    many.move_to(10)
    preprocessor.start_next(jobs)
    assert many.inputs


def test_a_tenant_whose_jobs_cannot_run_leaves_capacity_for_another() -> None:
    preprocessor = Preprocessor(lambda pixels: pixels)
    waiting = [job(12) for _ in range(12)]
    preprocessor.start_next(waiting)
    wait([future for each in waiting for future in each.inputs])
    later = job(1, tenant="other")
    preprocessor.start_next([*waiting, later])
    assert later.inputs


def test_more_tenants_than_the_limit_on_images_all_make_progress() -> None:
    preprocessor = Preprocessor(lambda pixels: pixels)
    jobs = [job(100, tenant=str(number)) for number in range(2 * MAX_PREPROCESSED)]
    for _ in range(3):
        preprocessor.start_next(jobs)
        assert sum(len(each.inputs) for each in jobs) <= MAX_PREPROCESSED + 1
        for each in jobs:
            each.move_to(10 * (each.first + len(each.inputs)))
    assert all(each.first for each in jobs)


def test_many_jobs_with_a_hundred_images_hold_only_a_few_and_all_finish() -> None:
    preprocessor = Preprocessor(lambda pixels: pixels)
    jobs = [job(100) for _ in range(20)]
    steps = 0
    while jobs:  # Only the first job runs, as if the others waited for its blocks.
        preprocessor.start_next(jobs)
        assert sum(len(each.inputs) for each in jobs) <= MAX_PREPROCESSED + 1
        wait(jobs[0].inputs)
        assert not jobs[0].is_blocked()
        missing = jobs[0].waits_for()
        steps += 1
        jobs[0].move_to(missing.start if missing else 1000)
        if not missing:
            assert not jobs[0].files and not jobs.pop(0).inputs
    assert steps > 20 * 100 / MAX_PREPROCESSED


def test_one_image_does_not_wait_for_a_hundred_and_cached_ones_are_not_read() -> None:
    release = threading.Event()
    many = job(100)
    cached = job(100, position=999)
    one = job(3, position=25)
    Preprocessor(lambda _: release.wait(60)).start_next([many, cached, one])
    assert [len(each.inputs) for each in (many, cached, one)] == [2, 0, 1]
    assert one.is_blocked() and not cached.is_blocked()
    queued = list(many.inputs[1:])
    many.move_to(1000)
    release.set()
    assert all(future.cancelled() for future in queued)


def test_a_preempted_job_starts_over_while_it_has_its_files_and_is_retryable_afterwards() -> None:
    preprocessor = Preprocessor(lambda pixels: pixels)
    images = job(3, position=15)
    preprocessor.start_next([images])
    images.move_to(0)
    assert not images.inputs and images.is_blocked() and not images.failure(1)
    images.move_to(30)
    images.move_to(20)
    assert images.is_blocked() and not images.failure(1).invalid


def test_a_bad_file_is_invalid_and_a_failure_of_the_processor_is_retryable() -> None:
    def fail(_: object) -> None:
        raise MemoryError

    jobs = [job(1, file=b"text"), job(1)]
    Preprocessor(fail).start_next(jobs)
    wait(jobs[1].inputs)
    assert [(each.is_blocked(), each.failure(1).invalid) for each in jobs] == [(True, True), (True, False)]
