"""Models with a real family's chat template, and answers as that family writes them.

The answers are spelled out here, so that they do not depend on the descriptions from which the parser is built.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from tokenizers import Tokenizer

from segue.image_rules import ImageRule
from tests.services.ingress.support.real_templates import FAMILIES
from tests.support.random_models import write_random_model
from tests.support.vision_models import VISION_FAMILIES

CONTEXT_TOKENS = 65_536
REASONING = "The next step is clear."
Arguments = Mapping[str, str]


@dataclass(frozen=True)
class Model:
    """A model family.

    Attributes:
        family: A key of `FAMILIES`.
        say: Returns a whole answer, with reasoning, given its text.
        call: Returns a whole answer, with reasoning, given a tool's name and arguments.
        images: Its rule for images, unless it is text-only.
    """

    family: str
    say: Callable[[str], str]
    call: Callable[[str, Arguments], str]
    images: ImageRule | None = None

    def write_folder(self, folder: Path, vocabulary: Path) -> Path:
        """Write one small layer of random weights, and add the family's tokens to the tokenizer file `vocabulary`."""
        family = FAMILIES[self.family]
        tokenizer = Tokenizer.from_file(str(vocabulary))
        tokenizer.add_tokens(list(family.tokenizer().get_added_tokens_decoder().values()))
        eos_id = tokenizer.token_to_id(family.eos)
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 16}
        write_random_model(
            folder,
            **sizes,
            num_attention_heads=1,
            num_key_value_heads=1,
            vocab_size=tokenizer.get_vocab_size(),
            max_position_embeddings=CONTEXT_TOKENS,
            eos_token_id=eos_id,
        )
        tokenizer.save(str(folder / "tokenizer.json"))
        config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": family.eos, "chat_template": family.source}
        (folder / "tokenizer_config.json").write_text(json.dumps(config))
        return folder


def qwen_block(name: str, arguments: Arguments) -> str:
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def _qwen_call(name: str, arguments: Arguments) -> str:
    return QWEN.say(qwen_block(name, arguments))


def _glm_call(name: str, arguments: Arguments) -> str:
    pairs = "".join(f"<arg_key>{key}</arg_key><arg_value>{value}</arg_value>" for key, value in arguments.items())
    return f"{REASONING}</think><tool_call>{name}{pairs}</tool_call><|observation|>"


def _harmony(channel: str, message: str) -> str:
    return f"<|channel|>analysis<|message|>{REASONING}<|end|><|start|>assistant<|channel|>{channel}<|message|>{message}"


def _harmony_call(name: str, arguments: Arguments) -> str:
    return _harmony(f"commentary to=functions.{name} <|constrain|>json", f"{json.dumps(arguments)}<|call|>")


QWEN = Model("qwen3_5", lambda text: f"{REASONING}\n</think>\n\n{text}<|im_end|>", _qwen_call)
QWEN_VISION = replace(QWEN, family="qwen3_8", images=VISION_FAMILIES["qwen"].rule)
GLM = Model("glm5", lambda text: f"{REASONING}</think>{text}<|user|>", _glm_call)
GPT_OSS = Model("gpt_oss", lambda text: _harmony("final", f"{text}<|return|>"), _harmony_call)
