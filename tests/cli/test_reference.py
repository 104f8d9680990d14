"""The reference tolerates rounding at the edges of the sampling filters, and nothing more."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from itertools import count, pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from segue_cli import exactness, reference
from segue_cli.exactness import Comparison, Generation

PROMPT = [0]
PROBS = [0.5, 0.25, 0.15, 0.1]
ALMOST_TIED = [0.5, 0.200001, 0.2, 0.099999]  # Tokens 1 and 2 may swap places.

Filters = Mapping[str, float]


def judge(
    token: int, ranking: Sequence[int], probs: Sequence[float], filters: Filters, temperature: float
) -> Comparison:
    """Compare one token with the reference, under a seed with which the tokens in `ranking` clearly win in that order.

    `probs` is the distribution after the temperature and before the filters.
    """

    def has_ranking(seed: int) -> bool:
        uniform = reference.uniform_noise(seed, position=len(PROMPT), choice=0, vocab=len(probs))
        scores = np.log(probs) - np.log(-np.log(uniform))
        order = np.argsort(-scores)
        is_clear = all(higher - lower > 0.01 for higher, lower in pairwise(scores[order]))
        return is_clear and list(order[: len(ranking)]) == list(ranking)

    def model(**inputs: object) -> SimpleNamespace:
        return SimpleNamespace(logits=temperature * torch.tensor([[probs]]).log())

    sampling = {"temperature": temperature, "seed": next(filter(has_ranking, count())), **filters}
    generation = Generation("answer", PROMPT, [token], sampling)
    reply = reference.compare(model, json.loads(exactness._encode(generation)))
    return exactness._apply_tolerances(generation, json.loads(json.dumps(reply)))


@pytest.fixture(params=[0.25, 1.0, 2.0])
def temperature(request: pytest.FixtureRequest) -> float:
    return request.param


# In each case, the reference keeps tokens 0 and 1, and only just drops token 2.
JUST_OUTSIDE = [
    pytest.param(PROBS, {"top_p": 0.75 - 0.000001}, id="top_p"),
    pytest.param(PROBS, {"top_k": 3, "top_p": 0.75 / 0.9 - 0.000001}, id="top_p after top_k"),
    pytest.param(PROBS, {"min_p": 0.3 + 0.000001}, id="min_p"),
    pytest.param(ALMOST_TIED, {"top_k": 2}, id="swap at top_k"),
    pytest.param(ALMOST_TIED, {"top_p": 0.6}, id="swap at top_p"),
]
# In each case, the reference only just keeps token 1.
JUST_INSIDE = [
    pytest.param(PROBS, {"top_p": 0.5 + 0.000001}, id="top_p"),
    pytest.param(PROBS, {"top_k": 3, "top_p": 0.5 / 0.9 + 0.000001}, id="top_p after top_k"),
    pytest.param(PROBS, {"min_p": 0.5 - 0.000001}, id="min_p"),
    pytest.param(ALMOST_TIED, {"top_k": 2}, id="swap at top_k"),
    pytest.param(ALMOST_TIED, {"top_p": 0.6}, id="swap at top_p"),
]
# In each case, token 1 is clearly kept and token 2 clearly dropped, although one of them is near the edge.
CLEAR = [
    pytest.param(PROBS, {"top_p": 0.749}, id="below top_p"),
    pytest.param(PROBS, {"top_p": 0.501}, id="above top_p"),
    pytest.param(PROBS, {"min_p": 0.301}, id="below min_p"),
    pytest.param(PROBS, {"min_p": 0.499}, id="above min_p"),
    pytest.param([0.5, 0.2002, 0.2, 0.0998], {"top_k": 2}, id="no swap at top_k"),
    pytest.param([0.5, 0.2002, 0.2, 0.0998], {"top_p": 0.6}, id="no swap at top_p"),
]


@pytest.mark.parametrize(("probs", "filters"), JUST_OUTSIDE)
def test_a_token_just_outside_may_win(probs: list[float], filters: Filters, temperature: float) -> None:
    assert judge(2, [2, 0], probs, filters, temperature) == Comparison(differing_tokens=1, errors=[])
    assert judge(0, [2, 0], probs, filters, temperature) == Comparison(differing_tokens=0, errors=[])


@pytest.mark.parametrize(("probs", "filters"), JUST_OUTSIDE)
def test_a_token_just_outside_must_still_beat_the_others(
    probs: list[float], filters: Filters, temperature: float
) -> None:
    assert not judge(2, [0, 2], probs, filters, temperature).exact
    assert not judge(3, [3], probs, filters, temperature).exact  # The next token is not at the edge.


@pytest.mark.parametrize(("probs", "filters"), JUST_INSIDE)
def test_a_token_just_inside_may_have_been_dropped(probs: list[float], filters: Filters, temperature: float) -> None:
    assert judge(0, [1, 0], probs, filters, temperature) == Comparison(differing_tokens=1, errors=[])
    assert judge(1, [1, 0], probs, filters, temperature) == Comparison(differing_tokens=0, errors=[])


def test_only_the_runner_up_wins_in_place_of_a_dropped_token(temperature: float) -> None:
    filters = {"top_p": 0.75 + 0.000001}
    assert judge(1, [2, 1, 0], PROBS, filters, temperature).exact
    assert not judge(0, [2, 1, 0], PROBS, filters, temperature).exact


@pytest.mark.parametrize(("probs", "filters"), CLEAR)
def test_a_token_clearly_outside_may_not_win(probs: list[float], filters: Filters, temperature: float) -> None:
    (error,) = judge(2, [2, 0], probs, filters, temperature).errors
    assert error.endswith("is 2, expected 0 (off by inf)")


@pytest.mark.parametrize(("probs", "filters"), CLEAR)
def test_a_token_clearly_inside_may_not_be_dropped(probs: list[float], filters: Filters, temperature: float) -> None:
    (error,) = judge(0, [1, 0], probs, filters, temperature).errors
    assert "is 0, expected 1" in error


def test_a_token_at_the_edge_is_not_kept_without_the_likelier_ones_there() -> None:
    logits = np.log([0.99997, 0.00002, 0.00001])  # Both rare tokens are at the edge.
    sampling = {"temperature": 1.0, "top_p": 0.99998}
    noise = np.array([0.0, 30.0, 20.0])
    distances = [reference.judge_sample(logits, noise, sampling, token, 1e-4)[1] for token in range(3)]
    assert distances == [0, 0, pytest.approx(10 + math.log(2))]


@pytest.mark.parametrize("filters", [{}, {"top_k": 3}, {"top_p": 0.9}, {"min_p": 0.1}])
def test_a_masked_token_never_wins(filters: Filters) -> None:
    masked = {**filters, "token_ranges": [[0, 1]]}
    assert not judge(2, [2, 0], PROBS, masked, temperature=1.0).exact
