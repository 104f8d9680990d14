"""Mutation test: when a guard or transition of the controller is changed, fuzzing must find an invariant violation."""

from __future__ import annotations

import pytest

from tests.simulator.fuzz.runner import run_seed
from tests.simulator.tests.fuzz.mutants import EQUIVALENT, MUTANTS, mutants_reached_by

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

# Without `--soak`: every fence, decline and rejection, but only a few of the table rows, some of which are rare.
DEFAULT_MUTANTS = {
    *(name for name in MUTANTS if "transition/" not in name and "illegal/" not in name),
    "router transition/accepted, delta",
    "router transition/accepted, same-prompt-crashed",
    "router transition/streaming, handed-over",
    "router illegal/streaming, delta",
    "router illegal/accepted, plan-ranked",
    "worker transition/ending, quiesced",
    "worker illegal/fenced, tokens",
}


def is_detected(mutant: str, seed: int) -> bool:
    with MUTANTS[mutant]():
        return run_seed(seed).failure is not None


def test_every_mutant_is_detected(soak: bool) -> None:
    survivors = set(MUTANTS if soak else DEFAULT_MUTANTS) - set(EQUIVALENT)
    for seed in range(20_000 if soak else 2_000):
        survivors -= {mutant for mutant in survivors & mutants_reached_by(seed) if is_detected(mutant, seed)}
        if not survivors:
            break
    assert not survivors


def test_equivalent_mutants_are_not_detected(soak: bool) -> None:
    assert set(EQUIVALENT) <= set(MUTANTS)
    for seed in range(100 if soak else 10):
        for mutant in mutants_reached_by(seed) & set(EQUIVALENT):
            assert not is_detected(mutant, seed), (mutant, seed)
