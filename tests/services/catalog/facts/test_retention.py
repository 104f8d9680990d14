"""A tenant's retention limits override the default."""

from __future__ import annotations

from segue.contracts.v1 import cleanup_pb2, maintenance_pb2
from tests.services.catalog.support.factories import hex_id
from tests.services.catalog.support.server import RunningCatalog


async def test_retention_override_can_be_set_and_reset(catalog: RunningCatalog) -> None:
    retention = maintenance_pb2.Retention(owner=hex_id(16), idle_hours=7, max_age_hours=90)
    for reset, expected in ((False, [retention]), (True, [])):
        await catalog.stub.SetRetention(maintenance_pb2.SetRetentionRequest(retention=retention, reset=reset))
        listing = (await catalog.stub.GetCleanupRules(cleanup_pb2.GetCleanupRulesRequest())).retentions
        assert list(listing.owners) == expected
        assert listing.default_retention == maintenance_pb2.Retention(idle_hours=720)  # The default of gc_idle_hours.
