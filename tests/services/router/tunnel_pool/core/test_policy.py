"""Validation and derived values of the pool's settings."""

import pytest

from segue_router.tunnel_pool.core.policy import PoolPolicy

POLICY = PoolPolicy()


NUMERIC_FIELDS = [name for name, field in PoolPolicy.model_fields.items() if field.annotation in (int, float)]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *((name, -1) for name in NUMERIC_FIELDS),
        ("writers_per_endpoint", 0),
        ("survivability_min", 0),
        ("no_such_setting", 1),
        ("min_fresh_ratio", 1.1),
        ("drain_ttl_s", float("nan")),
        ("stale_mode", "sometimes"),
    ],
)
def test_invalid_setting_is_named_in_the_error(field: str, value: object) -> None:
    with pytest.raises(ValueError, match=field):
        POLICY.updated(**{field: value})


def test_force_close_deadline_and_cap_are_derived() -> None:
    assert POLICY.force_close_after_s == 300
    assert POLICY.updated(force_close_s=20).force_close_after_s == 90  # The drain TTL is the lower bound.
    assert POLICY.updated(drain_ttl_s=500).force_close_after_s == 500
    assert POLICY.updated(writers_max=10).cap(cpus=4) == 10
    assert POLICY.cap(cpus=4) == 4 * 64
