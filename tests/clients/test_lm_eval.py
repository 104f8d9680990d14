"""`lm-eval` scores a task through Segue as it does through its own transformers backend."""

import json
from pathlib import Path

import lm_eval
import pytest
from lm_eval.tasks import TaskManager

from tests.clients.scenarios import MODEL

# This passage is longer than a KV cache chunk, so its later choices are scored while the prefix is cached.
PASSAGE = " ".join(f"On day {day} the ship sailed {day * 7} miles north." for day in range(1, 22))
QUESTIONS = [
    {"text": "The capital of France is", "choices": ["Paris", "Rome", "a small town in Peru"]},
    {"text": "Water freezes at", "choices": ["0 °C", "one hundred degrees Celsius"]},
    {"text": "In Japanese, Tokyo is written", "choices": ["東京", "🗼🗼"]},
    {"text": f"{PASSAGE} The ship always sailed", "choices": ["north", "in circles"]},
]


def score(data: Path, backend: str, **model_args: object) -> list[tuple[float, bool]]:
    """Return each choice's log-likelihood, and whether it is the greedy continuation."""
    task = {
        "task": "local",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(data)}, "cache_dir": str(data.parent)},
        "test_split": "test",
        "output_type": "multiple_choice",
        "doc_to_text": "text",
        "doc_to_choice": "choices",
        "doc_to_target": 0,
        "metric_list": [{"metric": "acc"}],
    }
    manager = TaskManager(include_defaults=False)
    results = lm_eval.simple_evaluate(backend, model_args, [task], batch_size=3, device="cpu", task_manager=manager)
    return [choice for sample in results["samples"]["local"] for choice in sample["filtered_resps"]]


def test_log_likelihoods_match_transformers(server: str, tmp_path: Path) -> None:
    data = tmp_path / "questions.json"
    data.write_text(json.dumps(QUESTIONS))
    served = score(data, "local-completions", model=MODEL, base_url=f"{server}/v1/completions")
    expected = score(data, "hf", pretrained=MODEL, dtype="float32")
    print("Largest difference:", max(abs(ours[0] - theirs[0]) for ours, theirs in zip(served, expected, strict=True)))
    assert len(served) == sum(len(question["choices"]) for question in QUESTIONS)
    assert served == [(pytest.approx(likelihood, abs=1e-3), greedy) for likelihood, greedy in expected]
