"""The machine's load is right after any events, and a request's work does not grow with the worker's load."""

from __future__ import annotations

import random

from segue.protocol.worker_messages import Cancel
from segue_worker.controller.events import CancelReceived
from segue_worker.controller.state import Phase
from tests.services.worker.calls import counting_calls
from tests.services.worker.controller.device import Device


def request_calls(running: int, prompt: int = 10) -> int:
    device = Device(lanes=256, max_requests=256)
    device.fill("a", running)
    device.run()
    with counting_calls() as calls:
        device.finish(device.offer("a", prompt=prompt))
        device.load()
    return calls["segue_worker"] + calls["segue"] + calls["collections"]


def test_a_request_makes_no_call_for_each_running_answer() -> None:
    assert request_calls(running=200) == request_calls(running=2)


def test_a_request_makes_no_call_for_each_chunk_of_its_prompt() -> None:
    extra_calls = request_calls(running=0, prompt=100_000) - request_calls(running=0, prompt=1_000)
    assert extra_calls < 20


def test_the_totals_match_the_assignments_through_preemptions_and_cancels() -> None:
    rng = random.Random(0)
    device = Device(lanes=4, tokens=600, max_requests=8, growth_tokens=16)
    machine = device.machine
    seen = set()
    for _ in range(600):
        if rng.random() < 0.3:
            device.offer(rng.choice("aab"), rng.randint(1, 150), rng.randint(2, 60), prefetch=rng.random() < 0.2)
        elif len(machine) and rng.random() < 0.1:
            device.feed(CancelReceived(Cancel(rng.choice(machine.assignments()), machine.epoch)))
        else:
            device.run()

        load = device.load()
        phases = [machine.phase(key) for key in machine.assignments()]
        seen.update(phases)
        not_started = (Phase.CLAIMING, Phase.WAITING, Phase.QUEUED)
        assert load.decoding == phases.count(Phase.DECODING)
        assert load.prefetches == len(phases) - len(machine.request_phases())
        assert load.waiting == sum(phase in not_started for phase in machine.request_phases())
        assert load.context_tokens == sum(
            len(device.offers[key].request.tokens) + device.generated[key] for key in machine.assignments()
        )
    assert seen >= {Phase.CLAIMING, Phase.WAITING, Phase.DECODING, Phase.FENCED}
