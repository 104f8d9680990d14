"""Ids and object bytes do not depend on the process or its PYTHONHASHSEED."""

import pytest

from tests.support.hash_seeds import outputs_with_hash_seeds

PROGRAM = """
import json
from tests.libs.continuation.test_golden import IDS, INPUTS, library_vectors
from tests.libs.continuation.test_objects import ENCODED, GROUP, KEYS, TOKENS, VALUES
from segue.continuation.hashing import content_id
from tests.support.objects import encode_object
layers = set(map(str, GROUP.layers))  # its order follows the hash seed
keys, values = ({int(layer): source[int(layer)] for layer in layers} for source in (KEYS, VALUES))
again = encode_object(ENCODED.metadata, GROUP, TOKENS, keys, values)
print(library_vectors(INPUTS) == IDS, content_id(again.to_bytes()), ENCODED.content_id)
"""


@pytest.mark.slow
def test_equal_across_hash_seeds():
    (output,) = outputs_with_hash_seeds(PROGRAM, ("0", "1", "4242"))
    agrees, again, first = output.split()
    assert agrees == "True"
    assert again == first
