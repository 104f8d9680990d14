"""Score answers with transformers' own processor, chat template and model: `vision_reference.py MODEL FILE`.

It runs in vLLM's environment, which has the image processors that vLLM uses. FILE has a JSON list of objects with the
`messages` of a chat and the `tokens` of its answer. The last line of the output has each one's `prompt_tokens`, the
`logprobs` of those tokens, and the `best` log probability at each position.
"""

import json
import sys
from pathlib import Path

import torch
from transformers import AutoModelForImageTextToText, AutoProcessor


def main(folder: str, file: str) -> None:
    processor = AutoProcessor.from_pretrained(folder)
    model = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)
    results = []
    for chat in json.loads(Path(file).read_text()):
        inputs = processor.apply_chat_template(
            chat["messages"], add_generation_prompt=True, tokenize=True, return_dict=True, return_tensors="pt"
        )
        length = inputs["input_ids"].shape[1]
        answer = torch.tensor([chat["tokens"]])
        ones = torch.ones_like(answer)
        for name, more in (("input_ids", answer), ("attention_mask", ones), ("mm_token_type_ids", 0 * ones)):
            if name in inputs:
                inputs[name] = torch.cat([inputs[name], more[:, :-1]], 1)
        with torch.inference_mode():
            scores = model(**inputs).logits[0, length - 1 :].log_softmax(1)
        logprobs = scores.gather(1, answer.T).flatten().tolist()
        results.append({"prompt_tokens": length, "logprobs": logprobs, "best": scores.amax(1).tolist()})
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
