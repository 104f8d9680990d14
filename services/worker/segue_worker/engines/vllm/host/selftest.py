"""Check at startup that a rank's copies move exactly the bytes of a page, whatever layout vLLM has chosen.

The module `rank` copies pages by raw addresses, which it derives from the layers' tensors. This test writes random
patterns into a source page through those tensors, has the page copied, and reads the result through the tensors again.
It uses the last blocks of the cache, whose offsets are the most likely to overflow, and first fills them all with a
known byte to detect stray writes.

If a page takes one block of cache group 0 and two of cache group 1, and the cache has 100 blocks, the test uses these:

    purpose       | lower guard | target page  | middle guard | source page  |
    block         | 92          | 93   94   95 | 96           | 97   98   99 |
    cache group   |             | 1    1    0  |              | 1    1    0  |

A guard is a block that the copy must not change. The lower one is left out if the cache has no block for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice

import torch
from torch import Tensor

from segue_worker.engines.vllm.host.model import CacheGroupProperties, unstorable
from segue_worker.engines.vllm.host.protocol import HostStartError

_FILLER_BYTE = 0x5A


@torch.inference_mode()
def check_page_copy(
    group: str,
    blocks_per_page: Mapping[int, int],
    cache_groups: Sequence[CacheGroupProperties],
    views: Mapping[str, Sequence[Tensor]],
    copy_page: Callable[[Mapping[int, Sequence[int]], Mapping[int, Sequence[int]]], None],
) -> None:
    """Test the copy of one layer group's page, and leave zeros in the blocks that were used.

    Args:
        group: The layer group's name.
        blocks_per_page: How many blocks its page takes, by the index of vLLM's KV cache group.
        cache_groups: All of vLLM's KV cache groups.
        views: The tensors of all stored layers as bytes `[blocks, ...]`, by layer name.
        copy_page: Copies a page from the first blocks to the second. Both are block ids by cache group.

    Raises:
        HostStartError: If the cache is too small for the test, or the test fails.
    """
    all_views = [view for of_layer in views.values() for view in of_layer]
    total = len(all_views[0])
    needed = 2 * sum(blocks_per_page.values()) + 1  # The source page, the target page and the middle guard.
    if needed > total:
        raise HostStartError(
            f"the KV cache has {total} blocks, and two pages need {needed}: give it more memory, "
            "with --kv-cache-bytes or --gpu-memory-utilization"
        )

    # Choose the blocks from the last one down. Cache groups overlay each other, so each needs blocks of its own.
    lower_guard = total - needed - 1  # This is -1 if the cache has no block for it.
    tested = range(max(0, lower_guard), total)
    unused = iter(tested[::-1])
    source = {cache_group: list(islice(unused, count)) for cache_group, count in blocks_per_page.items()}
    middle_guard = next(unused)
    target = {cache_group: list(islice(unused, count)) for cache_group, count in blocks_per_page.items()}
    tested_memory = [view[tested.start :] for view in all_views]
    page_views = [
        (cache_group, layer, view)
        for cache_group in blocks_per_page
        for layer in cache_groups[cache_group].layers
        for view in views[layer.name]
    ]
    random = torch.Generator(all_views[0].device)

    def pattern(view_number: int, view: Tensor, block_in_page: int) -> Tensor:
        """Return the random bytes for one block of the page in one view, the same in every call."""
        random.manual_seed(view_number * total + block_in_page)
        return torch.randint(256, view.shape[1:], generator=random, dtype=torch.uint8, device=view.device)

    # Fill the source page with patterns, and everything around it with the filler.
    for view in tested_memory:
        view.fill_(_FILLER_BYTE)
    for view_number, (cache_group, _, view) in enumerate(page_views):
        for block_in_page, block in enumerate(source[cache_group]):
            view[block] = pattern(view_number, view, block_in_page)

    copy_page(source, target)

    # Check the guard first, because erasing a block that overlaps it would hide the damage.
    guard_was_written = any(_was_written(view[middle_guard]) for _, _, view in page_views)

    # Both pages must have the patterns. After erasing the patterns, no byte may differ from the filler.
    for view_number, (cache_group, layer, view) in enumerate(page_views):
        for block_in_page, block in (*enumerate(source[cache_group]), *enumerate(target[cache_group])):
            if not torch.equal(view[block], pattern(view_number, view, block_in_page)):
                name = f"{layer.name} ({layer.backend})"
                raise self_test_failed(f"a block of {name} did not survive a capture and a load")
            view[block] = _FILLER_BYTE
    if guard_was_written or any(map(_was_written, tested_memory)):
        raise self_test_failed(f"loading a page of {group} changed other blocks")

    for view in tested_memory:
        view.zero_()  # Some kernels multiply what they mask by zero, so random NaNs would reach the output.


def _was_written(view: Tensor) -> bool:
    """Return whether any byte differs from `_FILLER_BYTE`. Comparing them would allocate a tensor of this size."""
    return bool(view.amin() != _FILLER_BYTE or view.amax() != _FILLER_BYTE)


def self_test_failed(problem: str) -> HostStartError:
    """Return the error that refuses a KV cache whose bytes are not where Segue expects them."""
    return unstorable(
        f"a layout that fails the self-test ({problem})",
        "try --no-enable-extensible-kv-cache or another --attention-backend in --vllm-args",
    )
