"""Compare generated tokens with transformers' own forward pass. This script imports none of Segue's code.

    python cli/segue_cli/reference.py MODEL_FOLDER < generations.jsonl > results.jsonl

The method is teacher forcing: one float32 forward pass over the prompt and the output gives the logits at every
output position, and an independent sampler then chooses each token again. This script only measures differences;
`cli/segue_cli/exactness.py` runs it and decides which differences are floating-point ties.

Fields of an input line:
    id: A label, copied to the result.
    tokens, generated: Token ids of the prompt and of the output.
    sampling: Optional sampling parameters. `token_ranges` stands in for a grammar: with `[[0, 9], [50, 59]]`,
        the first output token must have an id from 0 to 9, the second from 50 to 59, the third from 0 to 9, and so on.
    choice: Optional index of the output among the choices of one request.
    logprobs: Optional. For each output token, `[logprob, [[top id, top logprob], ...]]`.

Fields of a result line:
    tokens, argmax: The number of output tokens, and how many of them have the largest raw logit.
    mismatches: `{index, token, expected, distance}` wherever the reference chooses another token. The distance is a
        logit difference. For sampling, the logits include their Gumbel noise.
    logprob_gap: The largest error of a reported log-probability.
"""

import hashlib
import json
import math
import struct
import sys

import numpy as np
import torch
from transformers import AutoModelForCausalLM


def uniform_noise(seed: int, position: int, choice: int, vocab: int) -> np.ndarray:
    """Return the uniform noise from which Segue's samplers derive their Gumbel noise, as float64 of shape [vocab].

    SHA-256 of the seed, the position and the choice seeds SplitMix64. The top 52 bits of that generator's n-th output
    give the n-th token's number, which lies strictly between 0 and 1.
    """
    state = np.frombuffer(hashlib.sha256(struct.pack("<QQQ", seed, position, choice)).digest(), "<u8")[0]

    # The constants and shifts are those of SplitMix64.
    bits = state + np.arange(1, vocab + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> 30)) * np.uint64(0xBF58476D1CE4E5B9)
    bits = (bits ^ (bits >> 27)) * np.uint64(0x94D049BB133111EB)
    bits = bits ^ (bits >> 31)

    top_52_bits = bits >> 12
    return (top_52_bits + 0.5) / 2**52


def adjust_logits(logits: np.ndarray, sampling: dict, prompt: list[int], output: list[int]) -> np.ndarray:
    """Apply the penalties, the logit bias and the mask to logits of shape [vocab]. The result is float64."""
    logits = logits.astype(np.float64)

    repetition = sampling.get("repetition_penalty") or 1.0
    if repetition != 1.0:
        seen = np.unique(np.array(prompt + output))
        logits[seen] = np.where(logits[seen] > 0, logits[seen] / repetition, logits[seen] * repetition)

    if output and (sampling.get("presence_penalty") or sampling.get("frequency_penalty")):
        ids, counts = np.unique(np.array(output), return_counts=True)
        logits[ids] -= sampling.get("presence_penalty", 0.0) + sampling.get("frequency_penalty", 0.0) * counts

    for token, bias in sampling.get("logit_bias", {}).items():
        logits[int(token)] += bias

    # The tests' grammar allows one range of token ids at each position, and cycles through its ranges.
    ranges = sampling.get("token_ranges")
    if ranges:
        first, last = ranges[len(output) % len(ranges)]
        logits[:first] = -np.inf
        logits[last + 1 :] = -np.inf
    return logits


def sampling_probabilities(logits: np.ndarray, sampling: dict) -> np.ndarray:
    """Apply temperature, top-k, top-p and min-p, in that order, and return probabilities of shape [vocab]."""
    logits = logits / sampling["temperature"]
    probs = np.exp(logits - logits.max())
    probs /= probs.sum()

    keep = np.ones(len(probs), dtype=bool)
    top_k = sampling.get("top_k") or 0
    top_p = sampling.get("top_p") or 1.0
    if top_k or top_p < 1.0:
        # Sort by descending probability, and break ties by ascending id.
        order = np.lexsort((np.arange(len(probs)), -probs))
        if top_k:
            keep[order[top_k:]] = False
        if top_p < 1.0:
            # Top-p applies to the distribution that top-k has left. The token that crosses the threshold stays.
            kept = np.where(keep, probs, 0.0)
            kept /= kept.sum()
            mass_before = np.cumsum(kept[order]) - kept[order]
            keep[order[mass_before >= top_p]] = False
    if sampling.get("min_p"):
        keep &= probs >= sampling["min_p"] * probs.max()

    probs = np.where(keep, probs, 0.0)
    return probs / probs.sum()


def logprob_gap(logits: np.ndarray, token: int, reported: list) -> float:
    """Return the largest error in the log-probabilities that Segue reported for one output token.

    Args:
        logits: The reference's raw logits at this position, of shape [vocab].
        token: The generated token.
        reported: `[logprob, [[top id, top logprob], ...]]`.
    """
    logits = logits.astype(np.float64)
    shifted = logits - logits.max()
    expected = shifted - math.log(np.exp(shifted).sum())  # The log-softmax.

    chosen, top = reported
    gaps = [abs(chosen - expected[token])]
    gaps += [abs(value - expected[top_id]) for top_id, value in top]
    if top:
        # It is also an error if the top list lacks a token that is likelier than its last entry.
        unlisted = np.delete(expected, [top_id for top_id, _ in top])
        lowest_listed = min(value for _, value in top)
        gaps.append(max(0.0, float(unlisted.max()) - lowest_listed))
    return max(gaps)


def compare(model: torch.nn.Module, generation: dict) -> dict:
    """Turn one input line into its result line."""
    prompt = generation["tokens"]
    output = generation["generated"]
    sampling = generation.get("sampling") or {}
    with torch.inference_mode():
        # Each position predicts the next token, so `logits[index]` is the prediction of `output[index]`.
        input_ids = torch.tensor([prompt + output[:-1]])
        logits = model(input_ids=input_ids, logits_to_keep=len(output)).logits[0].float().numpy()

    mismatches = []
    for index, token in enumerate(output):
        adjusted = adjust_logits(logits[index], sampling, prompt, output[:index])
        if sampling.get("temperature"):
            # The Gumbel-max trick: adding Gumbel noise and taking the argmax samples from the softmax.
            uniform = uniform_noise(
                seed=sampling["seed"],
                position=len(prompt) + index,
                choice=generation.get("choice", 0),
                vocab=len(adjusted),
            )
            gumbel = -np.log(-np.log(uniform))
            is_allowed = sampling_probabilities(adjusted, sampling) > 0
            adjusted = np.where(is_allowed, adjusted + sampling["temperature"] * gumbel, -np.inf)

        expected = int(np.argmax(adjusted))
        distance = float(adjusted[expected] - adjusted[token])
        if expected != token:
            mismatches.append({"index": index, "expected": expected, "token": token, "distance": distance})

    logprob_gaps = map(logprob_gap, logits, output, generation.get("logprobs") or [])
    return {
        "id": generation["id"],
        "tokens": len(output),
        "argmax": int((logits.argmax(axis=-1) == output).sum()),
        "mismatches": mismatches,
        "logprob_gap": max(logprob_gaps, default=0.0),
    }


def main() -> None:
    model = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32, attn_implementation="sdpa").eval()
    for line in sys.stdin:
        if line.strip():
            print(json.dumps(compare(model, json.loads(line))), flush=True)


if __name__ == "__main__":
    main()
