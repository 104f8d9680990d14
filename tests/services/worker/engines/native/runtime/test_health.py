"""A broken device stops the worker; bad requests do not."""

import weakref
from unittest.mock import Mock

import pytest
import torch

from segue_worker.engines.base import EngineFailed, JobEnded, JobStarted
from segue_worker.engines.native.attention.backend import StepState
from segue_worker.engines.native.model.load import LoadedModel
from segue_worker.engines.native.runtime.errors import DeviceFailedError, JobRejectedError
from tests.services.worker.engines.native.harness import Harness, ModelPair
from tests.support.crashes import recorded_crashes


@pytest.mark.parametrize("symptom", ["illegal memory access", "NaN"])
async def test_a_broken_device_ends_all_jobs_and_stops_the_worker(
    tiny: ModelPair, symptom: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    nan = torch.full((1, tiny.model.descriptor.vocab), torch.nan)
    broken = Mock(return_value=nan) if symptom == "NaN" else Mock(side_effect=RuntimeError(symptom))
    monkeypatch.setattr(LoadedModel, "logits", broken)
    harness = Harness(tiny, lanes=1)
    harness.loop.finish_warm_up()
    for key in ("running", "waiting"):
        harness.loop.submit(harness.job(key, tiny.prompt(20, seed=1), 5))
    with recorded_crashes() as crashes, harness:
        _, error = await crashes.next()
        assert isinstance(error, DeviceFailedError)
        assert symptom in str(error)
        assert harness.ended("running").error
        assert harness.ended("waiting").cancelled
        kinds = [type(event) for batch in harness.batches for event in batch]
        assert kinds == [JobStarted, EngineFailed, JobEnded, JobEnded]
        with pytest.raises(JobRejectedError):
            harness.loop.submit(harness.job("late", tiny.prompt(20, seed=1), 5))


def test_a_request_that_keeps_running_out_of_memory_does_not_stop_the_worker(
    tiny: ModelPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tiny, lanes=1)
    forward = LoadedModel.hidden
    allocations: list[weakref.ref[torch.Tensor]] = []
    probes = 0

    def small_device(model: LoadedModel, state: StepState) -> torch.Tensor:
        nonlocal probes
        probes += state.kv is not harness.kv
        if state.step.tokens.numel() > 30 or any(tensor() is not None for tensor in allocations):
            activations = torch.zeros(1)
            allocations.append(weakref.ref(activations))
            raise torch.OutOfMemoryError
        return forward(model, state)

    monkeypatch.setattr(LoadedModel, "hidden", small_device)
    harness.loop.finish_warm_up()
    with harness:
        for key in range(10):
            harness.loop.submit(harness.job(key, tiny.prompt(40, seed=1), 5))
            harness.finish(key)
            assert harness.ended(key).error
        assert len(harness.run(harness.job("small", tiny.prompt(20, seed=1), 5))) == 5
    assert probes == 10


async def test_a_sink_that_loses_events_stops_the_worker(tiny: ModelPair) -> None:
    harness = Harness(tiny, lanes=1)
    injected = RuntimeError("planted")
    harness.on_events = Mock(side_effect=injected)
    with recorded_crashes() as crashes, harness:
        harness.loop.submit(harness.job("a", tiny.prompt(20, seed=1), 5))
        assert (await crashes.next())[1] is injected


def test_each_layer_of_a_step_counts_as_progress(tiny: ModelPair) -> None:
    with Harness(tiny, lanes=1) as harness:
        harness.run(harness.job("one step", tiny.prompt(5, seed=1), 1))
        assert harness.loop.layers_started == len(tiny.model.descriptor.windows) > 1
