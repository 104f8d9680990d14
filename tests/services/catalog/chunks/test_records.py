"""A scan returns each of a tenant's records once, however its keys are cut into ranges."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from segue_catalog.chunks.budget import Usage
from segue_catalog.etcd.transaction import GetRange, Put
from tests.services.catalog.support.memory_catalog import MemoryCatalog

# Some are exactly at the bounds of the ranges, and some ranges hold more than a page.
HASHES = sorted(bytes([first]) + bytes(30) + bytes([last]) for first in (0, 64, 128, 129) for last in range(4))
HASHES.append(b"\xff" * 32)


# A page has 3 records here, and a range is meant to fill 80 % of it, so there is one range per 2.4 counted chunks.
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("owner", ["11" * 16, "11" * 15 + "ff"])
@pytest.mark.parametrize(("in_counter", "num_ranges"), [(0, 1), (-5, 1), (10, 4), (17, 7), (120, 50)])
async def test_scan_is_complete_whatever_the_usage_counter_says(owner: str, in_counter: int, num_ranges: int) -> None:
    cluster = MemoryCatalog()
    records = cluster.process().records
    neighbours = (f"{int(owner, 16) + step:032x}" for step in (-1, 1))
    writes = [Put(cluster.keys.chunk(name) + raw, b"") for name in (owner, *neighbours) for raw in HASHES]
    await records.etcd.transact(
        success=[*writes, *records.usage_counter.writes({owner: Usage(bytes=0, chunks=in_counter)})]
    )
    keys = [cluster.keys.chunk(owner) + raw for raw in HASHES]

    with patch.object(records.etcd, "read", wraps=records.etcd.read) as read:
        pages = [page async for page in records.scan(owner)]
    assert [kv.key for page in pages for kv in page] == keys and all(0 < len(page) <= 3 for page in pages)
    ranges: list[GetRange] = [call.args[0][0] for call in read.call_args_list]
    assert len({found.end for found in ranges if found.start.startswith(cluster.keys.chunks)}) == num_ranges
    for index in (1, 8, 16):
        assert [kv.key async for page in records.scan(owner, keys[index]) for kv in page] == keys[index:]
