"""Only verified bytes enter the RAM tier, and a failed read leaves nothing behind."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from segue.continuation.errors import ContentMismatchError, TokenMismatchError
from segue_worker.kv_transfer.tiers.base import ANY_CONTENT, TierKind
from segue_worker.kv_transfer.tiers.errors import SizeMismatchError, TierFullError, UnreachableError
from segue_worker.kv_transfer.tiers.verification import check_tokens, read_into_ram
from segue_worker.read_cost import CostMeter, ReadCost
from tests.services.worker.kv_transfer.tiers.support.memory import new_ram
from tests.services.worker.kv_transfer.tiers.support.samples import sample

ENCODED, EXPECTED = sample(1)


def source_of(data: bytes, error: Exception | None = None) -> Mock:
    def read_into(key, buffer, **_):
        buffer[:] = data
        if error is not None:
            raise error
        return ENCODED.key

    return Mock(
        kind=TierKind.PEER,
        meter=CostMeter(ReadCost(latency_ms=1.0, bytes_per_ms=1.0)),
        read_into=Mock(side_effect=read_into),
    )


def test_any_copy_is_stored_under_its_own_content_id() -> None:
    ram = new_ram()
    source = source_of(ENCODED.to_bytes())
    with read_into_ram(source, replace(EXPECTED, content=ANY_CONTENT), ram, timeout_s=0) as borrowed:
        assert ram.objects() == (borrowed.key,) == (ENCODED.key,)
        check_tokens(borrowed.view, EXPECTED.tokens)
        with pytest.raises(TokenMismatchError):
            check_tokens(borrowed.view, [*EXPECTED.tokens[:-1], EXPECTED.tokens[-1] ^ 1])


@pytest.mark.parametrize("error", [ContentMismatchError, SizeMismatchError, UnreachableError])
def test_a_failed_read_frees_its_memory_and_only_corruption_is_reported(error, caplog) -> None:
    ram = new_ram()
    data = ENCODED.to_bytes()
    source = source_of(data[:-1] + bytes([data[-1] ^ 1]), None if error is ContentMismatchError else error("failed"))
    with pytest.raises(error):
        read_into_ram(source, EXPECTED, ram, timeout_s=0)
    assert (ram.used, ram.objects(), source.meter.estimate().samples) == (0, (), 0)
    assert source.reject.called == (ENCODED.key.text in caplog.text) == (error is not UnreachableError)


def test_nothing_is_read_without_space_for_it() -> None:
    source = source_of(b"")
    with pytest.raises(TierFullError):
        read_into_ram(source, EXPECTED, new_ram(cap=4_096, surplus=0), timeout_s=0)
    assert not source.read_into.called
