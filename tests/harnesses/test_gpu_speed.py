"""The cluster at a GPU's speed scales every size and bandwidth of the worker's storage, and nothing else."""

from __future__ import annotations

from benchmarks.support.gpu_speed.scaling import scaled_constants


def test_the_scaled_constants_are_the_reviewed_ones() -> None:
    """Add a new constant here if it grows with the KV cache's bytes, and otherwise to `scaling._NOT_SCALED`."""
    assert {name.removeprefix("segue_worker.kv_transfer.") for name in scaled_constants()} == {
        "checkpoint.checkpointer._PUT_TIMEOUT_BYTES",
        "tiers.local.ram._BORROW_COST",
        "tiers.local.ram._DEFAULT_RELOAD_COST",
        "tiers.object_store._INITIAL_COST",
        "tiers.peer.client._INITIAL_COST",
        "tiers.ssd.tier._DEFAULT_RELOAD_COST",
        "tiers.ssd.tier._INITIAL_COST",
    }
