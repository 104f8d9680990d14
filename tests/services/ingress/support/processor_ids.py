"""Print the ids that transformers' processor gives some chats. It needs torchvision, so vLLM's interpreter runs it.

The argument is a JSON file with a model's `folder`, its `marker`, and `chats`, whose image parts have a `size`. For
each chat, the output has the prompt's ids, and then the ids of each of its images alone.
"""

import json
import sys
from pathlib import Path
from typing import Any

import PIL.Image
from transformers import AutoProcessor


def main(folder: str, marker: str, chats: list[list[dict[str, Any]]]) -> None:
    processor = AutoProcessor.from_pretrained(folder)
    results = []
    for messages in chats:
        parts = [part for message in messages if isinstance(message["content"], list) for part in message["content"]]
        images = [PIL.Image.new("RGB", part.pop("size")) for part in parts if part["type"] == "image"]
        text = processor.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        inputs = [(text, images), *((marker, [image]) for image in images)]
        outputs = [processor(text=[t], images=[i] if i else None, add_special_tokens=False) for t, i in inputs]
        results.append([list(map(int, output["input_ids"][0])) for output in outputs])
    print(json.dumps(results))


if __name__ == "__main__":
    main(**json.loads(Path(sys.argv[1]).read_text()))
