"""The prefix hash chain gives each prefix the same hash however it is computed."""

import ast
from itertools import islice
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from segue.continuation import chain
from segue.continuation.chain import Chain, build_chain, chunks_after, common_chunks, node_hash, tails_after
from segue.continuation.chunking import NATIVE_CHUNKING
from segue.continuation.errors import IdentityError
from tests.libs.continuation import reference

ROOT = "5a" * 32
# Few distinct ids make shared prefixes likely, and the lengths cluster around chunk boundaries.
lengths = st.one_of(st.integers(0, 40), st.sampled_from([255, 256, 257, 271, 272, 511, 512, 513, 767, 800]))


@st.composite
def token_lists(draw):
    length = draw(lengths)
    tokens = [0] * length
    for position in draw(st.lists(st.integers(0, max(0, length - 1)), max_size=2)):
        if length:
            tokens[position] = draw(st.integers(0, 2))
    return tokens


def shared_prefix(first, second):
    count = 0
    for left, right in zip(first, second, strict=False):
        if left != right:
            break
        count += 1
    return count


@given(token_lists())
def test_plan_equals_the_reference(tokens):
    built = build_chain(ROOT, tokens)
    chunks, tails = reference.chain(bytes.fromhex(ROOT), tokens)
    assert [node.hash for node in built.chunks] == [item.hex() for item in chunks]
    assert [node.hash for node in built.tails()] == [item.hex() for item in tails]
    assert built.tail == (built.tails()[-1] if tails else None)
    assert built.end == len(tokens)


@given(token_lists())
def test_nodes_are_linked_and_leave_at_most_fifteen_tokens(tokens):
    parent = ROOT
    position = 0
    nodes = build_chain(ROOT, tokens).nodes
    for node in nodes:
        assert (node.parent, node.start) == (parent, position)
        assert node.hash == node_hash(parent, tokens[node.start : node.end])
        assert node.is_tail == (node.end - node.start < 256) == (node is nodes[-1] and node.end % 256 != 0)
        parent = node.hash
        position = node.end
    assert 0 <= len(tokens) - position <= 15


@given(token_lists(), token_lists())
def test_two_lists_share_exactly_the_chunks_of_their_common_prefix(first, second):
    common = shared_prefix(first, second) // 256
    first_nodes = build_chain(ROOT, first).chunks
    second_nodes = build_chain(ROOT, second).chunks
    assert {node.hash for node in first_nodes} & {node.hash for node in second_nodes} == {
        node.hash for node in first_nodes[:common]
    }
    assert first_nodes[:common] == second_nodes[:common]


@given(token_lists(), token_lists())
def test_different_roots_share_no_nodes(first, second):
    first_nodes = build_chain(ROOT, first).nodes
    second_nodes = build_chain("5b" * 32, second).nodes
    assert not {node.hash for node in first_nodes} & {node.hash for node in second_nodes}


@given(token_lists(), st.lists(st.integers(0, 800), max_size=4))
def test_extending_in_pieces_equals_planning_at_once(tokens, cuts):
    grown = Chain(ROOT)
    edges = sorted(min(cut, len(tokens)) for cut in cuts)
    for begin, end in zip([0, *edges], [*edges, len(tokens)], strict=True):
        grown = grown.extend(tokens[begin:end])
    assert grown == build_chain(ROOT, tokens)


@given(token_lists(), st.integers(0, 3))
def test_hashing_resumes_from_a_known_chunk(tokens, known):
    whole = build_chain(ROOT, tokens)
    known = min(known, len(whole.chunks))
    head, start = (whole.chunks[known - 1].hash, 256 * known) if known else (ROOT, 0)
    rest = tokens[start:]
    assert tuple(chunks_after(head, rest, start)) == whole.chunks[known:]
    assert Chain(head, start).extend(rest).nodes == whole.nodes[known:]


@given(token_lists())
def test_tails_after_matches_the_tails_of_shorter_sequences(tokens):
    tails = tails_after(ROOT, tokens)
    assert tails == tuple(build_chain(ROOT, tokens[:count]).tail for count in range(16, min(len(tokens), 255) + 1, 16))
    assert len(tails) <= 15


def test_hashing_is_lazy():
    nodes = chunks_after(ROOT, [1] * 256 * 3)
    assert [node.end for node in islice(nodes, 2)] == [256, 512]
    with pytest.raises(IdentityError):
        chunks_after("xx", [1])  # Validation does not wait for iteration.


@pytest.mark.parametrize("count", [0, 1, 15, 17, 255, 257, 272])
def test_invalid_node_length_is_rejected(count):
    with pytest.raises(IdentityError, match=str(count)):
        node_hash(ROOT, [1] * count)


@pytest.mark.parametrize("start", [-256, 1, 16, 255])
def test_invalid_start_is_rejected(start):
    for make in (chunks_after, tails_after):
        with pytest.raises(IdentityError, match=str(start)):
            make(ROOT, [1], start)
    with pytest.raises(IdentityError, match=str(start)):
        Chain(ROOT, start)


def test_routers_and_workers_start_every_chain_from_the_prefix_salt():
    """`tenant_salt` would fit there too, and silently let all cache salts share a cache."""
    services = Path(__file__).parents[3] / "services"
    sources = [path.read_text() for name in ("router", "worker") for path in (services / name).rglob("*.py")]
    nodes = (node for source in sources if "root(" in source for node in ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == "root"]
    assert calls and [text for text in map(ast.unparse, calls) if "prefix_salt" not in text] == []


def test_root_depends_on_model_and_tenant():
    roots = {
        chain.root(model, salt, NATIVE_CHUNKING) for model in ("aa" * 32, "bb" * 32) for salt in ("aa" * 32, "bb" * 32)
    }
    assert len(roots) == 4


@given(st.integers(0, 12), st.integers(0, 12), st.integers(0, 12))
def test_common_chunks_counts_the_shared_hashes(shared: int, left: int, right: int) -> None:
    assert common_chunks(["same"] * shared + ["left"] * left, ["same"] * shared + ["right"] * right) == shared
