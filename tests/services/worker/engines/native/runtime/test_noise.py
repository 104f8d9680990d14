"""The sampler's random numbers are independent, and their mapping never changes."""

from __future__ import annotations

import numpy as np
import torch

from segue_cli.reference import uniform_noise
from segue_worker.engines.native.runtime.noise import splitmix64, uniform
from tests.support.engines import DEVICE

IDS = torch.arange(150_000, device=DEVICE)


def test_splitmix64_known_answers() -> None:
    outputs = [bits % 2**64 for bits in splitmix64(1_234_567, IDS[:3]).tolist()]
    assert outputs == [6457827717110365317, 3203168211198807973, 9817491932198370423]


def test_the_mapping_never_changes() -> None:
    assert uniform(1, 2, 3, IDS)[[0, -1]].tolist() == [0.42853008759826283, 0.6597119806633086]


def test_a_tokens_number_is_the_references_whichever_other_tokens_are_candidates() -> None:
    for key in ((0, 0, 0), (2**64 - 1, 100_000, 127)):
        expected = uniform_noise(*key, len(IDS))
        assert np.array_equal(uniform(*key, IDS).cpu(), expected)
        assert np.array_equal(uniform(*key, IDS[5::1_001]).cpu(), expected[5::1_001])


def test_seeds_positions_choices_and_tokens_are_independent() -> None:
    rows = [uniform(*key, IDS).cpu().numpy() for key in ((7, 0, 0), (8, 0, 0), (7, 1, 0), (7, 0, 1))]
    draws = np.array(rows)
    assert draws.min() > 0 and draws.max() < 1 and len(np.unique(draws)) == draws.size
    assert abs(draws.mean() - 0.5) < 0.002
    assert np.abs(np.corrcoef([*rows, np.roll(rows[0], 1)]) - np.eye(5)).max() < 0.01
