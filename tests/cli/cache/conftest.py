"""Reuse the catalog tests' fixtures."""

from __future__ import annotations

from tests.services.catalog.conftest import catalog, prefix, tenant

__all__ = ["catalog", "prefix", "tenant"]
