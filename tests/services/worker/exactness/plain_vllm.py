"""Continue a conversation greedily in plain vLLM, without Segue or a prefix cache. This runs under vLLM's interpreter.

The argument is a JSON file with the options of `LLM`, the tokens of each message, and the length of the answers. The
script replaces its content with each answer's tokens and log probabilities.
"""

import json
import sys
from pathlib import Path

from vllm import LLM, SamplingParams

if __name__ == "__main__":
    file = Path(sys.argv[1])
    task = json.loads(file.read_text())
    llm = LLM(**task["options"], enable_prefix_caching=False, skip_tokenizer_init=True, enforce_eager=True)
    greedy = SamplingParams(temperature=0, max_tokens=task["new_tokens"], ignore_eos=True, logprobs=0)
    history = []
    answers = []
    for message in task["messages"]:
        output = llm.generate({"prompt_token_ids": history + message}, greedy, use_tqdm=False)[0].outputs[0]
        history += [*message, *output.token_ids]
        logprobs = [step[token].logprob for token, step in zip(output.token_ids, output.logprobs, strict=True)]
        answers.append({"tokens": list(output.token_ids), "logprobs": logprobs})
    file.write_text(json.dumps(answers))
