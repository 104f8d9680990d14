"""A route's buffer keeps order and content, stays within its limits and reports every refusal."""

from hypothesis import given
from hypothesis import strategies as st

from segue.tunnel import ChannelLimits, never_merge
from segue.tunnel.channel import Channel, PutResult
from tests.libs.tunnel.support.harness import concatenate

LIMITS = ChannelLimits(max_items=8, max_bytes=200, high_items=4, high_bytes=120, congested_s=2.0)
MAX_PAYLOAD = 100
REFUSED = {PutResult.OVERFLOW, PutResult.EXPIRED}

STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.binary(min_size=1, max_size=40)),
        st.tuples(st.just("take"), st.just(b"")),
        st.tuples(st.just("all"), st.just(b"")),
    ),
    max_size=80,
)


def merge_same_parity(first: bytes, second: bytes) -> bytes | None:
    """Merge only some pairs, just as token deltas merge with each other but not with a result."""
    return first + second if (first[0] ^ second[0]) % 2 == 0 else None


@given(
    steps=STEPS,
    merge=st.sampled_from([concatenate, merge_same_parity, never_merge]),
    interval_s=st.sampled_from([0.0, 0.3]),
)
def test_order_content_and_limits_hold_under_random_operations(
    steps: list[tuple[str, bytes]], merge: object, interval_s: float
) -> None:
    channel = Channel(LIMITS, merge, MAX_PAYLOAD)  # type: ignore[arg-type]
    stored = bytearray()
    taken = bytearray()
    now = 0.0
    for step, payload in steps:
        now += interval_s
        if step == "put":
            if channel.put(payload, now) in REFUSED:
                break
            stored += payload
        elif step == "take":
            if len(channel):
                taken += channel.take()
        else:
            for piece in channel.take_all():
                assert len(piece) <= MAX_PAYLOAD
                taken += piece
        assert len(channel) <= LIMITS.max_items and channel.size <= LIMITS.max_bytes
        assert stored.startswith(taken)
        assert channel.size == len(stored) - len(taken)
    taken += b"".join(channel.take_all())
    assert taken == stored


def test_a_burst_is_absorbed_by_merging() -> None:
    channel = Channel(LIMITS, concatenate, max_payload=1000)
    for _ in range(100):
        assert channel.put(b"x", now=0.0) not in REFUSED
    assert len(channel) <= LIMITS.high_items
    assert b"".join(channel.take_all()) == b"x" * 100


def test_unmergeable_payloads_overflow_at_the_item_limit() -> None:
    channel = Channel(LIMITS, never_merge, max_payload=1000)
    results = [channel.put(b"x", now=0.0) for _ in range(LIMITS.max_items + 1)]
    assert results == [PutResult.STORED] * LIMITS.max_items + [PutResult.OVERFLOW]


def test_merging_alone_does_not_end_congestion() -> None:
    channel = Channel(LIMITS, concatenate, max_payload=1000)
    for _ in range(LIMITS.high_items + 1):
        channel.put(b"x", now=10.0)
    assert channel.congested_since == 10.0 and len(channel) < LIMITS.high_items
    assert channel.put(b"x", now=12.0) is not PutResult.EXPIRED
    assert channel.put(b"x", now=12.1) is PutResult.EXPIRED and channel.expired(12.1)


def test_congestion_ends_when_the_consumer_catches_up() -> None:
    channel = Channel(LIMITS, never_merge, max_payload=1000)
    for _ in range(LIMITS.high_items + 1):
        channel.put(b"x", now=10.0)
    for remaining in (4, 3, 2):
        assert channel.congested_since == 10.0
        channel.take()
        assert len(channel) == remaining
    assert channel.congested_since is None
    assert channel.put(b"x", now=99.0) is PutResult.STORED


def test_byte_limits_cause_congestion_and_overflow() -> None:
    channel = Channel(LIMITS, never_merge, max_payload=1000)
    # 110 + 20 bytes exceed `high_bytes`, and another 70 fill `max_bytes` exactly.
    assert channel.put(b"x" * 110, now=0.0) is PutResult.STORED
    assert channel.put(b"x" * 20, now=0.0) is PutResult.STORED and channel.congested_since == 0.0
    assert channel.put(b"x" * 71, now=0.0) is PutResult.OVERFLOW
    assert channel.put(b"x" * 70, now=0.0) is PutResult.STORED
