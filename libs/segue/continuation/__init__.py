"""How KV cache chunks are identified and serialized.

A continuation is stored as a chain of chunks. A chunk's hash covers everything that determines its values and its
visibility:

- `fingerprint`: the model's weights, architecture, KV layout and numerics;
- `tenancy`: a secret salt per tenant;
- `chain`: the chunk's tokens and all tokens before them. `chunking` gives its length.

A chunk is stored as one object per layer group (`layout`, `objects`, `object_format`) under a key built from these ids
(`keys`). `hashing` and `canonical` define the underlying encodings.

The package is deterministic and does no I/O. Changing an encoding marked "Frozen" invalidates every stored cache, so
tests/libs/continuation/golden.json pins them.
"""
