"""An independent, deliberately simple implementation of the frozen encodings.

It shares no code with `segue.continuation`. The tests compare it with the library and with golden.json.
"""

import json
import math
import struct

from blake3 import blake3

SAFETENSORS_DTYPE = {"float32": "F32", "float16": "F16", "bfloat16": "BF16"}
DTYPE_BYTES = {"float32": 4, "float16": 2, "bfloat16": 2}


def derive(domain: str, *fields: bytes) -> bytes:
    message = b"".join(struct.pack("<I", len(field)) + field for field in fields)
    return blake3(message, derive_key_context="segue v1 " + domain).digest()


def u64(number: int) -> bytes:
    return struct.pack("<Q", number)


def packed(tokens: list[int]) -> bytes:
    return b"".join(struct.pack("<I", token) for token in tokens)


def compact(value: object) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"))


def weights(tensors: list[dict]) -> bytes:
    fields = []
    for tensor in sorted(tensors, key=lambda item: item["name"].encode()):
        fields += [tensor["name"].encode(), tensor["dtype"].encode(), u64(len(tensor["dims"]))]
        fields += [u64(dim) for dim in tensor["dims"]]
        fields.append(bytes.fromhex(tensor["blake3"]))
    return derive("weights", *fields)


def group_name(layer: dict) -> str:
    scope = "full" if layer["window"] is None else "w" + str(layer["window"])
    return f"{scope}-kv{layer['kv_heads']}-d{layer['head_dim']}-{layer['dtype']}"


def layout(layers: list[dict]) -> list[list]:
    groups: list[list] = []
    for layer in layers:
        for group in groups:
            if group[0] == group_name(layer):
                group[1].append(layer["index"])
                break
        else:
            groups.append([group_name(layer), [layer["index"]]])
    return groups


def chain(root: bytes, tokens: list[int]) -> tuple[list[bytes], list[bytes]]:
    """Return the hashes of the full chunks, and of every possible tail after them."""
    chunks = []
    parent = root
    while len(tokens) >= 256:
        parent = derive("chunk", parent, packed(tokens[:256]))
        chunks.append(parent)
        tokens = tokens[256:]
    tails = [derive("chunk", parent, packed(tokens[:count])) for count in range(16, 256, 16) if count <= len(tokens)]
    return chunks, tails


def tensor_bytes(name: str, nbytes: int) -> bytes:
    """Return reproducible tensor contents that differ for each name."""
    return blake3(name.encode()).digest(nbytes)


def object_bytes(
    metadata: dict, layers: list[int], kv_heads: int, head_dim: int, dtype: str, tokens: list[int]
) -> bytes:
    nbytes = len(tokens) * kv_heads * head_dim * DTYPE_BYTES[dtype]
    kv_tensors = [
        (
            f"{kind}.{layer}",
            SAFETENSORS_DTYPE[dtype],
            [len(tokens), kv_heads, head_dim],
            tensor_bytes(f"{kind}.{layer}", nbytes),
        )
        for kind in "kv"
        for layer in layers
    ]
    kv_tensors.sort()
    ids = [("tokens", "I32", [len(tokens)], packed(tokens))]
    return safetensors_file(metadata, kv_tensors + ids if dtype == "float32" else ids + kv_tensors)


def safetensors_file(metadata: dict, tensors: list[tuple]) -> bytes:
    header = '{"__metadata__":{"segue":' + json.dumps(compact({"v": 1, **metadata})) + "}"
    offset = 0
    for name, stored_dtype, shape, data in tensors:
        header += f',"{name}":{{"dtype":"{stored_dtype}","shape":{compact(shape)},'
        header += f'"data_offsets":[{offset},{offset + len(data)}]}}'
        offset += len(data)
    header += "}"
    header += " " * (-len(header) % 8)
    return u64(len(header)) + header.encode() + b"".join(data for *_, data in tensors)


def vectors(inputs: dict) -> dict:
    """Compute every id for the inputs, in the structure of golden.json."""
    tokens = [(7919 * i + 13) % 262144 for i in range(inputs["token_count"])]
    weights_id = weights(inputs["tensors"])
    layout_json = compact(layout(inputs["layers"]))
    arch_json = compact(inputs["arch"])
    fields = (b"weights", weights_id, b"arch", arch_json.encode(), b"layout", layout_json.encode(), b"variant")
    fingerprint = derive("fingerprint", *fields, inputs["variant"].encode())
    salt = blake3(inputs["tenant"].encode(), key=bytes.fromhex(inputs["secret"])).digest()
    owner = derive("owner", salt)[:16]
    root = derive("root", fingerprint, u64(256), salt)
    chunks, tails = chain(root, tokens)
    objects = {}
    for name, spec in inputs["objects"].items():
        group = group_name(spec)
        start = 256 * len(chunks)
        end = start + spec["tokens"]
        metadata = {
            "fingerprint": fingerprint.hex(),
            "parent": chunks[-1].hex(),
            "hash": tails[spec["tokens"] // 16 - 1].hex(),
            "owner": owner.hex(),
            "group": group,
            "start": start,
            "end": end,
        }
        shape = (spec["kv_heads"], spec["head_dim"], spec["dtype"])
        data = object_bytes(metadata, spec["layers"], *shape, tokens[start:end])
        content = blake3(data).hexdigest()
        key = f"v1/{fingerprint.hex()}/{owner.hex()}/{metadata['hash']}/{group}/{content}.safetensors"
        header_end = 8 + int.from_bytes(data[:8], "little")
        header = data[8:header_end].decode()
        objects[name] = {"size": len(data), "header": header, "content_id": content, "key": key}
    return {
        "weights": weights_id.hex(),
        "arch_json": arch_json,
        "layout_json": layout_json,
        "fingerprint": fingerprint.hex(),
        "salt": salt.hex(),
        "owner": owner.hex(),
        "root": root.hex(),
        "chunks": [chunk.hex() for chunk in chunks],
        "tails": [tail.hex() for tail in tails],
        "objects": objects,
    }


def opaque_vectors(ids: dict, spec: dict) -> dict:
    """Compute the ids of a model with opaque groups, and the objects of its last node. `ids` gives the tenant."""
    tokens = [(7919 * i + 13) % 262144 for i in range(spec["token_count"])]
    page = spec["page_tokens"]
    chunk = next(length for length in range(page, page + 256, page) if length >= 256)
    sizes = {f"{scope}-raw-p{page}-b{size}": size for scope, size in spec["page_bytes"].items()}
    step = page if list(spec["page_bytes"]) == ["full"] else chunk
    last = len(tokens) - len(tokens) % step
    hashes = [derive("root", bytes.fromhex(ids["fingerprint"]), u64(chunk), bytes.fromhex(ids["salt"]))]
    for start in range(0, last, chunk):
        node = tokens[start : min(last, start + chunk)]
        hashes.append(derive("chunk", hashes[-1], packed(node)))
    objects = {}
    for group, size in sizes.items():
        metadata = {"fingerprint": ids["fingerprint"], "parent": hashes[-2].hex(), "hash": hashes[-1].hex()}
        metadata |= {"owner": ids["owner"], "group": group, "start": start, "end": last}
        scope = group.partition("-")[0]
        if scope == "full":
            window = len(node)
        elif scope == "state":
            window = 1
        else:
            window = int(scope.removeprefix("w"))
        count = math.ceil(min(window, len(node)) / page)
        pages = ("pages", "U8", [count, size], tensor_bytes(group, count * size))
        data = safetensors_file(metadata, [("tokens", "I32", [len(node)], packed(node)), pages])
        header = data[8 : 8 + int.from_bytes(data[:8], "little")].decode()
        objects[group] = {"size": len(data), "header": header, "content_id": blake3(data).hexdigest()}
    return {
        "layout_json": compact([[group, []] for group in sizes]),
        "hashes": [digest.hex() for digest in hashes],
        "objects": objects,
    }
