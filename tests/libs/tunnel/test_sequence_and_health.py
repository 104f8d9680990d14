"""Sequence numbers, the send window and ping-based health tracking."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.tunnel import CorruptFrameError, Degraded, Health, HealthLimits, ProtocolError
from segue.tunnel.sequence import ReceiveSequence, SendWindow

LIMITS = HealthLimits(ping_multiple=4, ping_floor_s=0.05, min_samples=3, good_to_clear=3, stall_s=1, pong_timeout_s=10)


@given(st.lists(st.integers(0, 40), max_size=40))
def test_only_the_next_number_is_accepted(numbers: list[int]) -> None:
    sequence = ReceiveSequence(ack_every=4, window_bytes=1_000)
    last = 0
    for number in numbers:
        if number == last + 1:
            sequence.accept(number)
            last = number
        else:
            with pytest.raises(CorruptFrameError) as caught:
                sequence.accept(number)
            assert caught.value.reason == ("gap" if number > last else "replay")
        assert sequence.last == last


def test_acknowledgement_is_due_every_n_frames() -> None:
    sequence = ReceiveSequence(ack_every=3, window_bytes=1_000)
    due = []
    for number in range(1, 8):
        sequence.accept(number)
        due.append(sequence.count_data_frame(1, now=number, has_routes=False, sent_at=0))
        if due[-1]:
            assert sequence.take_ack() == number
    assert due == [False, False, True, False, False, True, False]


def test_a_receiver_with_routes_acknowledges_twice_a_second() -> None:
    sequence = ReceiveSequence(ack_every=100, window_bytes=1_000)
    due = [sequence.count_data_frame(1, now=tenths / 10, has_routes=True, sent_at=-1) for tenths in range(12)]
    assert [tenths for tenths, is_due in enumerate(due) if is_due] == [0, 5, 10]


def test_a_receiver_that_has_just_sent_a_frame_need_not_show_that_it_is_alive() -> None:
    sequence = ReceiveSequence(ack_every=100, window_bytes=1_000)
    due = [sequence.count_data_frame(1, now=now, has_routes=True, sent_at=10.0) for now in (10.1, 10.4, 10.5)]
    assert due == [False, False, True]


def test_large_frames_are_acknowledged_at_half_the_window() -> None:
    sequence = ReceiveSequence(ack_every=100, window_bytes=1_000)
    for _ in range(2):
        assert [sequence.count_data_frame(200, 0, has_routes=False, sent_at=0) for _ in range(3)] == [
            False,
            False,
            True,
        ]
        sequence.take_ack()


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 100)), max_size=60))
def test_window_counts_unacknowledged_frames(steps: list[tuple[bool, int]]) -> None:
    window = SendWindow(max_frames=8, max_bytes=500)
    unacked: list[tuple[int, int]] = []
    last_sent = 0
    for is_send, number in steps:
        if is_send:
            seq = last_sent = window.allocate_seq()
            window.add_unacked(seq, number)
            unacked.append((seq, number))
        else:
            seq = min(number, last_sent)
            if seq < window.acked:
                with pytest.raises(ProtocolError):
                    window.on_ack(seq)
            else:
                window.on_ack(seq)
                unacked = [(other, size) for other, size in unacked if other > seq]
        assert window.unacked_bytes == sum(size for _, size in unacked)
        assert window.has_capacity() == (len(unacked) < 8 and window.unacked_bytes < 500)


def test_acknowledging_an_unsent_frame_is_an_error() -> None:
    window = SendWindow(max_frames=8, max_bytes=500)
    window.allocate_seq()
    with pytest.raises(ProtocolError):
        window.on_ack(2)


def ping(health: Health, now: float, rtt: float) -> float:
    """Complete one ping in `rtt` seconds, and return the time of the next."""
    health.ping_sent(b"nonce", now)
    assert health.pong(b"nonce", now + rtt)
    return now + 1


def test_slow_pings_degrade_and_good_ones_clear() -> None:
    health = Health(LIMITS)
    now = 0.0
    for _ in range(5):
        now = ping(health, now, rtt=0.02)
    assert not health.reasons
    now = ping(health, now, rtt=0.09)  # More than `ping_multiple` times the usual 0.02 s.
    assert health.reasons == {Degraded.PING_SLOW}
    now = ping(health, now, rtt=0.02)
    now = ping(health, now, rtt=0.02)
    assert health.reasons
    ping(health, now, rtt=0.02)
    assert not health.reasons


def test_noise_below_the_floor_is_not_slow() -> None:
    health = Health(LIMITS)
    now = 0.0
    for _ in range(5):
        now = ping(health, now, rtt=0.0002)
    ping(health, now, rtt=0.04)
    assert not health.reasons


def test_missing_pong_degrades_and_then_times_out() -> None:
    health = Health(LIMITS)
    now = 0.0
    for _ in range(3):
        now = ping(health, now, rtt=0.01)
    health.ping_sent(b"other", now)
    assert health.check(now + 0.04, write_started=None) and not health.reasons
    assert health.check(now + 1, write_started=None) and health.reasons == {Degraded.PING_SLOW}
    assert health.check(now + 10, write_started=None)
    assert not health.check(now + 10.1, write_started=None)


def test_any_frame_postpones_the_pong_timeout() -> None:
    health = Health(LIMITS)
    health.ping_sent(b"nonce", 0.0)
    health.last_frame_at = 60.0
    assert health.check(70.0, write_started=None)
    assert not health.check(70.1, write_started=None)


def test_stall_and_full_channel_reset_the_count_of_good_pings() -> None:
    health = Health(LIMITS)
    now = 0.0
    health.mark(Degraded.CHANNEL_FULL)
    for _ in range(2):
        now = ping(health, now, rtt=0.01)
    assert health.check(now + 2, now)
    assert health.reasons == {Degraded.CHANNEL_FULL, Degraded.SEND_STALLED}
    for _ in range(2):
        now = ping(health, now, rtt=0.01)
    assert health.reasons
    ping(health, now, rtt=0.01)
    assert not health.reasons


def test_pong_with_another_nonce_is_ignored() -> None:
    health = Health(LIMITS)
    health.ping_sent(b"mine", 0.0)
    assert not health.pong(b"yours", 0.1)
    assert health.awaiting_pong
