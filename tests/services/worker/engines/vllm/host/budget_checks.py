"""Reservations on vLLM's own scheduler, with two steps in flight. They use unittest, like `internals_checks`."""

import cProfile
import random
import unittest
from collections import deque
from unittest.mock import patch

from vllm.v1.outputs import ModelRunnerOutput

from segue.protocol.common import GenerationRequest
from segue_worker.engines.vllm.host.internals.requests import JobRequest
from tests.services.worker.engines.vllm.host.internals_checks import core_without_a_model


class Steps:
    """Schedules each step before the previous one is done, as async scheduling does."""

    def __init__(self, blocks: int, window: int | None = None) -> None:
        self.core = core_without_a_model(blocks, window)
        self.scheduler = self.core.scheduler
        self.grow = self.core.budget.request_growth
        self._in_flight: deque = deque()
        self._jobs = 0

    def add(self, prompt: int, reserved: int, answer: int, *, overtakes: bool = False) -> JobRequest:
        """Add a request. The arguments are its prompt, its reserved output and its whole output, in tokens."""
        self._jobs += 1
        generation = GenerationRequest(str(self._jobs), "", (self._jobs,) * prompt, prompt, answer)
        request = JobRequest(generation, {"max_tokens": answer}, None, overtakes=overtakes)
        request.reserved_tokens = prompt + reserved
        self.core.pool.use_page_keys(request, bytes(32))
        self.core.add(request)
        return request

    def run(self, count: int = 1) -> None:
        for _ in range(count):
            step = self.scheduler.schedule()
            ids = list(step.num_scheduled_tokens)
            tokens = [[] if self.scheduler.requests[name].is_prefill_chunk else [7] for name in ids]
            self._in_flight.append((step, ModelRunnerOutput(ids, {name: row for row, name in enumerate(ids)}, tokens)))
            if len(self._in_flight) == 2:
                self.scheduler.update_from_output(*self._in_flight.popleft())
            assert not self.scheduler.preemptions
            self._check_bound()

    def _check_bound(self) -> None:
        """The budget's bound must never promise more than an exact count would."""
        budget = self.core.budget
        needs = [budget._blocks_of_running(request, request.reserved_tokens) for request in self.scheduler.running]
        assert budget._bound >= sum(need.to_allocate + need.transient for need in needs)


class BudgetTest(unittest.TestCase):
    def test_growth_before_the_last_reserved_token_costs_no_step(self) -> None:
        steps = Steps(blocks=10)
        request = steps.add(prompt=8, reserved=3, answer=100)
        for count in range(100):
            steps.run()
            assert request.num_output_tokens == count
            if request.reserved_tokens - request.num_tokens == 1:
                steps.grow(request, request.reserved_tokens + 5)

    def test_growth_that_does_not_fit_waits_for_another_request_to_end(self) -> None:
        steps = Steps(blocks=4)
        growing = steps.add(prompt=8, reserved=8, answer=100)
        other = steps.add(prompt=60, reserved=30, answer=30)
        steps.run()
        steps.grow(growing, 108)
        steps.run(25)
        assert growing.num_output_tokens == 8 and not other.is_finished()
        steps.run(110)
        assert growing.is_finished()

    def test_a_request_at_its_reservation_limit_after_its_prefill_keeps_only_its_window(self) -> None:
        steps = Steps(blocks=100, window=512)
        steps.add(prompt=1_024, reserved=1, answer=9)
        steps.run(8)
        full_attention_blocks = 1_024 // 32
        window_blocks = 512 // 32
        assert steps.core.pool.free_blocks == 100 - full_attention_blocks - window_blocks
        assert steps.scheduler.has_requests() is False

    def test_a_request_that_ends_lists_the_blocks_that_only_its_drafter_has_written(self) -> None:
        """After NaN logits, the host zeroes the blocks in these tables."""
        steps = Steps(blocks=10)
        steps.scheduler.num_lookahead_tokens = 3
        request = steps.add(prompt=31, reserved=5, answer=5)
        steps.run()
        # The 31 tokens fit one block of 32, but the draft tokens reach into a second.
        assert (request.num_computed_tokens, steps.core.pool.free_blocks) == (31, 8)
        steps.core.abort(int(request.request_id))
        assert [len(table) for table in request.block_tables] == [2]

    def test_blocks_to_evict_last_are_reused_only_when_no_other_is_free(self) -> None:
        pool = Steps(blocks=6).core.pool
        pool.evict_last({1, 2, 4})
        assert (pool.allocate(0), pool.allocate(2), pool.free_blocks) == ([], [3, 5], 4)
        assert (pool.allocate(2), pool.allocate(2), pool.free_blocks) == ([6, 1], [2, 4], 0)

    def test_random_prefills_and_growth_in_a_tight_pool_all_finish(self) -> None:
        for seed in range(6):
            rng = random.Random(seed)
            steps = Steps(blocks=110, window=512)
            steps.scheduler.scheduler_config.long_prefill_token_threshold = 50 * (seed % 3)  # Prefills then overlap.
            requests = [
                steps.add(prompt=rng.randint(1, 1_200), reserved=1, answer=rng.randint(2, 60)) for _ in range(30)
            ]
            streams_left = 10 * (seed % 2)
            least_free = 110
            for _ in range(5_000):
                requests = [request for request in requests if not request.is_finished()]
                if not requests:
                    break
                for request in steps.scheduler.running:
                    assert request.num_tokens + request.num_output_placeholders <= request.reserved_tokens
                if streams_left and rng.random() < 0.1:
                    streams_left -= 1
                    requests.append(steps.add(prompt=rng.randint(1, 200), reserved=1, answer=9, overtakes=True))
                held = [request for request in steps.scheduler.running if request.at_reservation_limit]
                if len(held) == len(steps.scheduler.running) > 1 and steps.core.budget.unreserved_blocks() < 2:
                    steps.core.abort(int(held.pop().request_id))  # The worker would preempt it.
                elif held and steps.core.budget.unreserved_blocks() >= 2:
                    request = rng.choice(held)
                    steps.grow(request, request.reserved_tokens + rng.randint(1, 32))
                steps.run()
                least_free = min(least_free, steps.core.pool.free_blocks)
            steps.run(2)
            assert (requests, steps.core.pool.free_blocks) == ([], 110) and least_free < 10, (seed, least_free)


class WorkTest(unittest.TestCase):
    def test_requests_start_and_grow_without_a_count_of_the_others_while_blocks_are_plentiful(self) -> None:
        for window in (None, 512):
            steps = Steps(blocks=2_000, window=window)
            running = [steps.add(prompt=8, reserved=50, answer=200) for _ in range(30)]
            steps.run(3)
            budget = steps.core.budget
            with patch.object(budget, "_unreserved_after", wraps=budget._unreserved_after) as count:
                for request in running[:10]:
                    steps.grow(request, 150)
                    steps.add(prompt=40, reserved=50, answer=200)
                    steps.run()
            assert (len(steps.scheduler.running), running[9].reserved_tokens, count.call_count) == (40, 150, 0)

    def test_a_decode_step_of_a_dense_model_runs_only_the_hasher_for_each_request(self) -> None:
        def count_own_calls(requests: int) -> int:
            steps = Steps(blocks=200)
            for _ in range(requests):
                steps.add(prompt=8, reserved=20, answer=200)
            steps.run(3)
            with cProfile.Profile() as profile, patch.object(steps, "_check_bound"):
                steps.run()
            functions = (entry for entry in profile.getstats() if not isinstance(entry.code, str))
            return sum(entry.callcount for entry in functions if "segue_worker" in entry.code.co_filename)

        assert count_own_calls(50) - count_own_calls(10) == 40


class OvertakingTest(unittest.TestCase):
    def test_streams_overtake_a_running_prefill_and_go_on_decoding_beside_it(self) -> None:
        steps = Steps(blocks=200)
        steps.scheduler.max_num_scheduled_tokens = 256
        long_prompt = steps.add(prompt=2_000, reserved=1, answer=1)
        steps.run()
        queued_prompt = steps.add(prompt=100, reserved=1, answer=1)
        streams = [steps.add(prompt=200, reserved=9, answer=9, overtakes=True) for _ in range(3)]
        steps.run(2)
        assert [stream.num_computed_tokens for stream in streams] == [201, 200, 111]
        assert (long_prompt.num_computed_tokens, queued_prompt.num_computed_tokens) == (256, 0)

        steps.run(4)
        assert [stream.num_output_tokens for stream in streams] == [5, 4, 3]
        assert 4 * 256 < long_prompt.num_computed_tokens < 5 * 256

    def test_a_prefill_goes_on_while_a_stream_lacks_blocks_and_is_overtaken_once_they_are_free(self) -> None:
        steps = Steps(blocks=68)
        steps.scheduler.max_num_scheduled_tokens = 256
        other = steps.add(prompt=100, reserved=20, answer=20)
        steps.run()
        long_prompt = steps.add(prompt=2_000, reserved=1, answer=1)
        steps.run()
        stream = steps.add(prompt=100, reserved=9, answer=9, overtakes=True)
        steps.run(6)
        assert (long_prompt.num_computed_tokens, stream.num_computed_tokens) == (4 * 255, 0)

        steps.core.abort(int(other.request_id))
        steps.run()
        assert (long_prompt.num_computed_tokens, stream.num_computed_tokens) == (4 * 255, 100)

    def test_a_stream_that_has_missed_its_cached_prefix_overtakes_for_only_one_step(self) -> None:
        steps = Steps(blocks=200)
        steps.scheduler.max_num_scheduled_tokens = 256
        long_prompt = steps.add(prompt=2_000, reserved=1, answer=1)
        steps.run()
        stream = steps.add(prompt=2_000, reserved=1, answer=1, overtakes=True)
        steps.run(4)
        assert (long_prompt.num_computed_tokens, stream.num_computed_tokens) == (4 * 256, 256)


if __name__ == "__main__":
    unittest.main()
