"""The order in which a drain uploads the chunks that were kept locally."""

from dataclasses import replace

from segue_worker.kv_transfer.checkpoint.recent import RecentChunks
from tests.services.worker.kv_transfer.support.fake_engine import PROMPT, Model, random_tokens


def test_the_latest_prefix_goes_first_with_its_last_two_states_and_the_oldest_is_forgotten():
    model = Model()
    recent = RecentChunks(max_chunks=6)
    oldest, older = (model.ranges(random_tokens(512, seed)) for seed in range(2))
    latest = [replace(chunk, with_window=True) for chunk in model.ranges(PROMPT[:1_024])]
    for chunk in (*oldest, *older, *latest, replace(latest[-1], with_window=False)):
        recent.add(chunk)
    assert recent.take_prefixes() == [*(replace(chunk, with_window=False) for chunk in latest[:2]), *latest[2:], *older]
    assert not recent


def test_windows_of_several_chunks_are_taken_whole():
    recent = RecentChunks(max_chunks=8, window_chunks=2)
    chunks = Model().ranges(random_tokens(8 * 256))
    for chunk in chunks:
        recent.add(replace(chunk, with_window=True))
    taken = recent.take_prefixes(prompt_ends={chunks[2].hash})
    # The two chunks before the end of the prompt, and the two before the end of the answer.
    assert [chunk.end // 256 for chunk in taken if chunk.with_window] == [2, 3, 7, 8]


def test_a_short_conversation_keeps_the_part_of_its_window_that_a_longer_one_shares():
    model = Model()
    recent = RecentChunks(max_chunks=16, window_chunks=3)
    system = random_tokens(3 * 256)
    short, long = (model.ranges([*system, *random_tokens(count * 256, count)]) for count in (1, 8))
    for chunk in (*short, *long):
        recent.add(replace(chunk, with_window=True))
    windows = {chunk.hash for chunk in recent.take_prefixes() if chunk.with_window}
    assert windows == {chunk.hash for chunk in (*short[-3:], *long[-6:])}
