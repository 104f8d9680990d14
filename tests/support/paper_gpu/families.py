"""The model families of the paper GPU, each with the GPUs and the flags of its `vllm serve` recipe."""

from __future__ import annotations

import itertools
import json
import string
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from segue_worker.models.tiny import write_tiny_without_weights
from tests.support.paper_gpu import shapes

CONVERTED_TOKENIZER = "converted-tokenizer.json"


@dataclass(frozen=True, eq=False)
class Family:
    """A model and the way to serve it.

    Attributes:
        gpu: H100 or H200.
        engine_flags: The recipe's flags for vLLM's engine.
        parsers: The recipe's tool call parser and reasoning parser, as far as it has them.
        needed_flags: What must be added for stock vLLM to start on these GPUs.
        has_tokenizer: Whether the model has a tokenizer.json. Otherwise the user must give the worker a converted one.
        dflash: The shape of a DFlash drafter. vLLM finds it in the model's subfolder of that name.
    """

    name: str
    shape: shapes.Shape
    gpu: str
    engine_flags: str
    parsers: tuple[str, ...]
    needed_flags: str = ""
    has_tokenizer: bool = True
    dflash: shapes.Shape | None = None

    def __str__(self) -> str:
        return self.name.replace(" ", "-")

    @property
    def flags(self) -> str:
        """The engine arguments with which stock vLLM starts."""
        return f"{self.engine_flags} {self.needed_flags}".replace(_TRUST, "")  # The folder has no code to trust.

    @property
    def recipe(self) -> str:
        """The flags as a user would paste them."""
        flags = ("--enable-auto-tool-choice --tool-call-parser", "--reasoning-parser")
        return " ".join([self.engine_flags, *map(" ".join, zip(flags, self.parsers, strict=False))])

    def write(self, folder: Path, *, full_vocabulary: bool = False) -> Path:
        """Write a model folder with the tiny model's tokenizer and one meaningless tensor, and return it.

        The cost of a grammar depends on the number of tokens, so `full_vocabulary` adds words up to the model's own.
        """
        write_tiny_without_weights(folder)
        _write_shape(folder, self.shape)
        if self.dflash:
            _write_shape(folder / "dflash", self.dflash)
        if full_vocabulary:
            _add_words(folder / "tokenizer.json", self.shape.get("text_config", self.shape)["vocab_size"])
        if not self.has_tokenizer:
            (folder / "tokenizer.json").rename(folder / CONVERTED_TOKENIZER)
        return folder


def _write_shape(folder: Path, shape: shapes.Shape) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(shape))
    save_file({"vision": np.zeros(1, np.float32)}, folder / "model.safetensors")


def _add_words(file: Path, size: int) -> None:
    tokenizer = json.loads(file.read_text())
    vocab = tokenizer["model"]["vocab"]
    merges = tokenizer["model"]["merges"]
    words = (itertools.product(string.ascii_lowercase, repeat=length) for length in itertools.count(2))
    for word in map("".join, itertools.chain.from_iterable(words)):
        if len(vocab) == size:
            break
        if word not in vocab:
            vocab[word] = len(vocab)
            merges.append([word[:-1], word[-1]])
    file.write_text(json.dumps(tokenizer))


def _drafts(method: str, tokens: int) -> str:
    return f"--speculative-config.method={method} --speculative-config.num_speculative_tokens={tokens}"


def _mtp(tokens: int) -> str:
    return _drafts("mtp", tokens)


def _with_dflash(family: Family, window: int | None = None) -> Family:
    return replace(
        family,
        name=f"{family.name} with DFlash",
        engine_flags=f"{family.engine_flags} {_drafts('dflash', 7)}",
        dflash=shapes.dflash_drafter(family.shape, window),
    )


_TRUST = "--trust-remote-code"
_FP8 = "--kv-cache-dtype fp8"

QWEN3_8B = Family("Qwen3-8B", shapes.QWEN3_8B, "H100", "", ("hermes", "qwen3"))
QWEN3_32B = Family("Qwen3-32B", shapes.QWEN3_32B, "H100", "", ("hermes", "qwen3"))
QWEN3_5_27B = Family("Qwen3.5-27B", shapes.QWEN3_5_27B, "H100", _TRUST, ("qwen3_coder", "qwen3"), "--max-num-seqs 256")
GEMMA4 = Family("Gemma 4 31B", shapes.GEMMA4_31B, "H100", "-tp 2", ("gemma4", "gemma4"))
GPT_OSS = Family("gpt-oss-120b", shapes.GPT_OSS_120B, "H100", "-tp 2", ("openai",))
DEEPSEEK_V4 = Family(
    "DeepSeek V4 Flash",
    shapes.DEEPSEEK_V4_FLASH,
    "H100",
    f"{_TRUST} -tp 8 --enable-expert-parallel {_FP8} --block-size 256 {_mtp(2)}",
    ("deepseek_v4", "deepseek_v4"),
)
KIMI_K3 = Family(
    "Kimi K3",
    shapes.KIMI_K3,
    "H200",
    f"{_TRUST} -tp 8 --max-num-seqs 5 --max-model-len 32768 --moe-backend marlin --attention-backend FLASHMLA",
    ("kimi_k3", "kimi_k3"),
    "--kv-cache-memory-bytes 20G",  # Its weights exceed eight H200s, which only a paper GPU can overlook.
    has_tokenizer=False,
)
NEMOTRON_3 = Family(
    "Nemotron 3 Super",
    shapes.NEMOTRON_3_SUPER,
    "H100",
    f"{_TRUST} -tp 4 {_FP8} {_mtp(3)}",
    ("qwen3_xml", "nemotron_v3"),
)

FAMILIES = (
    QWEN3_8B,
    Family(
        "Llama 3 70B",
        shapes.LLAMA_70B,
        "H100",
        "-tp 4 --async-scheduling --no-enable-prefix-caching --max-num-batched-tokens 8192",
        (),
    ),
    QWEN3_5_27B,
    Family("Qwen3.5-35B-A3B", shapes.QWEN3_5_35B, "H100", f"{_TRUST} -tp 2", ("qwen3_coder", "qwen3")),
    GEMMA4,
    GPT_OSS,
    DEEPSEEK_V4,
    Family("GLM-5.2", shapes.GLM_5_2, "H200", f"-tp 8 {_FP8} --max-model-len 131072 {_mtp(5)}", ("glm47", "glm45")),
    Family("Kimi K2.5", shapes.KIMI_K2_5, "H200", f"{_TRUST} -tp 8", ("kimi_k2", "kimi_k2"), has_tokenizer=False),
    KIMI_K3,
    Family(
        "MiniMax M3",
        shapes.MINIMAX_M3,
        "H200",
        "-tp 8 --block-size 128 --max-model-len 131072",
        ("minimax_m3", "minimax_m3"),
    ),
    Family("MiniMax M2.7", shapes.MINIMAX_M2_7, "H100", f"{_TRUST} -tp 4", ("minimax_m2", "minimax_m2")),
    Family(
        "MiMo-V2-Flash",
        shapes.MIMO_V2_FLASH,
        "H200",
        f"{_TRUST} -tp 4 --generation-config vllm --gpu-memory-utilization 0.95 --max-model-len auto",
        ("qwen3_xml", "qwen3"),
    ),
    Family("Hy3", shapes.HY3, "H200", f"-tp 8 {_mtp(2)}", ("hy_v3", "hy_v3")),
    NEMOTRON_3,
)

DEEPSEEK_V4_DSPARK = replace(
    DEEPSEEK_V4,
    name="DeepSeek V4 Flash with DSpark",
    shape=shapes.DEEPSEEK_V4_FLASH_DSPARK,
    engine_flags=DEEPSEEK_V4.engine_flags.replace(
        _mtp(2), f"{_drafts('dspark', 7)} --speculative-config.draft_sample_method=probabilistic"
    ),
)
GEMMA4_DFLASH = _with_dflash(GEMMA4, window=2_048)
# The drafter leaves one H100 too little memory for the whole context.
QWEN3_5_27B_DFLASH = _with_dflash(replace(QWEN3_5_27B, needed_flags="--max-num-seqs 32 --max-model-len 131072"))
