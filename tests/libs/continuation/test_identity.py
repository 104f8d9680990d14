"""Model fingerprints, tenant salts and object keys depend on exactly their documented inputs."""

import dataclasses
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation import tenancy
from segue.continuation.canonical import canonical_json
from segue.continuation.errors import IdentityError
from segue.continuation.fingerprint import NumericVariant, TensorIdentity, fingerprint, weights
from segue.continuation.keys import ObjectKey, parse_key
from segue.continuation.layout import LayerSpec, Layout

names = st.text(max_size=6)
hashes = st.binary(min_size=32, max_size=32).map(bytes.hex)
tensors = st.lists(
    st.builds(TensorIdentity, names, names, st.lists(st.integers(0, 2**40), max_size=3).map(tuple), hashes),
    min_size=1,
    max_size=5,
    unique_by=lambda tensor: tensor.name,
)
VARIANT = NumericVariant(
    device="cpu", dtype="float32", quant="none", attention="paged", head_product="fp32", revision=1
)
LAYOUT = Layout.from_layers(
    [
        LayerSpec(index=0, window=None, kv_heads=1, head_dim=8, dtype="float32"),
        LayerSpec(index=1, window=64, kv_heads=1, head_dim=8, dtype="float32"),
    ]
)


@pytest.mark.slow
@given(tensors.flatmap(lambda items: st.tuples(st.just(items), st.permutations(items))))
def test_the_weights_hash_does_not_depend_on_order(pair):
    items, shuffled = pair
    assert weights(iter(shuffled)) == weights(items)


@pytest.mark.slow
@given(tensors, tensors)
def test_different_tensors_have_different_weights_hashes(first, second):
    def by_name(items):
        return sorted(items, key=lambda tensor: tensor.name)

    assert (weights(first) == weights(second)) == (by_name(first) == by_name(second))


def test_shape_affects_the_weights_hash():
    shapes = [(), (6,), (2, 3), (3, 2), (1, 6), (6, 1), (0,), (0, 0)]
    assert len({weights([TensorIdentity("w", "F32", shape, "00" * 32)]) for shape in shapes}) == len(shapes)


@pytest.mark.parametrize(
    "items",
    [
        [],
        [TensorIdentity("w", "F32", (), "00" * 32)] * 2,
        [TensorIdentity("w", "F32", (-1,), "00" * 32)],
        [TensorIdentity("w", "F32", (), "00")],
    ],
)
def test_invalid_tensors_are_rejected(items):
    with pytest.raises(IdentityError):
        weights(items)


def test_each_part_changes_the_fingerprint():
    base = ("aa" * 32, {"hidden": 8}, LAYOUT, VARIANT)
    other = ("bb" * 32, {"hidden": 9}, Layout(LAYOUT.groups[:1]), dataclasses.replace(VARIANT, revision=2))
    mixes = itertools.product(*zip(base, other, strict=True))
    assert len({fingerprint(*mix) for mix in mixes}) == 2 ** len(base)


def test_variant_rejects_auto_and_malformed_fields():
    assert VARIANT.text == "cpu.float32.none.paged.fp32.1"
    for change in ({"dtype": "auto"}, {"quant": ""}, {"device": "cuda.0"}, {"attention": "Paged"}, {"revision": -1}):
        with pytest.raises(IdentityError):
            dataclasses.replace(VARIANT, **change)


def test_canonical_json_ignores_order_and_keeps_types():
    assert canonical_json({"b": [1, 2.0], "a": "é"}) == '{"a":"\\u00e9","b":[1,2.0]}'
    assert canonical_json({"a": 1, "b": 2}) == canonical_json({"b": 2, "a": 1})
    assert len({canonical_json(value) for value in (1, 1.0, True, "1", None)}) == 5


@pytest.mark.parametrize("value", [{1: 2}, {"a": [{None: 1}]}, float("nan"), [float("inf")], {"a": {1}}, b"a"])
def test_canonical_json_rejects_lossy_values(value):
    with pytest.raises(IdentityError):
        canonical_json(value)


@given(st.text(min_size=1), st.text(min_size=1), st.binary(min_size=32, max_size=32))
def test_tenants_have_their_own_salt_and_owner(first, second, secret):
    same = first == second
    assert (tenancy.salt(first, secret) == tenancy.salt(second, secret)) == same
    assert (tenancy.owner(tenancy.salt(first, secret)) == tenancy.owner(tenancy.salt(second, secret))) == same
    assert tenancy.salt(first, secret) != tenancy.salt(first, bytes(b ^ 1 for b in secret))


@pytest.mark.parametrize(("tenant", "secret"), [("", bytes(32)), ("a", b"short-secret"), ("a", bytes(33))])
def test_invalid_tenant_or_secret_is_rejected_without_leaking_the_secret(tenant, secret):
    with pytest.raises(IdentityError) as caught:
        tenancy.salt(tenant, secret)
    assert "short-secret" not in str(caught.value)


KEY = ObjectKey("ab" * 32, "cd" * 16, "ef" * 32, "w512-kv1-d256-float32", "01" * 32)


def test_key_round_trip():
    assert KEY.text == f"v1/{'ab' * 32}/{'cd' * 16}/{'ef' * 32}/w512-kv1-d256-float32/{'01' * 32}.safetensors"
    assert parse_key(KEY.text) == KEY


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("v1/", "v2/"),
        ("v1/", "/v1/"),
        (".safetensors", ".tmp"),
        (".safetensors", ".safetensors.safetensors"),
        ("w512-kv1", ".."),
        ("w512-kv1", "W512"),
        ("ab" * 32, "AB" * 32),
        ("ef" * 32, "../" + "ef" * 31),
        ("cd" * 16, "cd" * 15),
        ("float32/", "float32//"),
        ("float32/", "float32\n/"),
    ],
)
def test_malformed_keys_are_rejected(old, new):
    with pytest.raises(IdentityError):
        parse_key(KEY.text.replace(old, new))
