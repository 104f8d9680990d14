"""Write a tiny random model with a long context and a real vocabulary of 150,000 tokens."""

from __future__ import annotations

import base64
import json
import subprocess
from pathlib import Path

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, pre_tokenizers

from segue_worker.models.tiny import SPECIALS
from tests.support.engines import VLLM_PYTHON

# vLLM depends on this package, which contains all the tokens of Mistral's Tekken tokenizer.
_FIND_PACKAGE = "from importlib.util import find_spec; print(find_spec('mistral_common').origin)"
_VOCABULARY_FILE = "data/tekken_240911.json"


def write_model(folder: Path, max_context: int) -> Tokenizer:
    """Write the model and return its tokenizer. With one layer and one head, a CPU can prefill its whole context."""
    from tests.support.random_models import write_random_model  # It imports torch, which only this part needs.

    tokenizer = _read_tekken()
    write_random_model(
        folder,
        vocab_size=tokenizer.get_vocab_size(),
        max_position_embeddings=max_context,
        hidden_size=32,
        num_hidden_layers=1,
        num_attention_heads=1,
        num_key_value_heads=1,
    )
    tokenizer.save(str(folder / "tokenizer.json"))
    return tokenizer


def _read_tekken() -> Tokenizer:
    """Convert the ranked byte strings to a byte-level BPE tokenizer that has the special tokens of `tiny`."""
    package = Path(subprocess.check_output([VLLM_PYTHON, "-c", _FIND_PACKAGE], text=True).strip()).parent
    tekken = json.loads((package / _VOCABULARY_FILE).read_bytes())
    alphabet = _byte_alphabet()
    tokens = ["".join(alphabet[byte] for byte in base64.b64decode(entry["token_bytes"])) for entry in tekken["vocab"]]
    ids = {token: index for index, token in enumerate(dict.fromkeys([*SPECIALS, *tokens]))}
    splits = ((token[:cut], token[cut:]) for token in tokens for cut in range(1, len(token)))
    merges = [(left, right) for left, right in splits if left in ids and right in ids]
    tokenizer = Tokenizer(models.BPE(vocab=ids, merges=merges))
    words = pre_tokenizers.Split(Regex(tekken["config"]["pattern"]), behavior="isolated")
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [words, pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)]
    )
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(token, normalized=False, special=True) for token in SPECIALS])
    return tokenizer


def _byte_alphabet() -> dict[int, str]:
    """Return the character for each byte. A printable byte stands for itself, and the others follow from U+0100."""
    characters = set(pre_tokenizers.ByteLevel.alphabet())
    printable = {byte: chr(byte) for byte in range(256) if chr(byte) in characters}
    others = [byte for byte in range(256) if byte not in printable]
    return printable | {byte: chr(256 + index) for index, byte in enumerate(others)}
