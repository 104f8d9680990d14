from __future__ import annotations

from tests.services.catalog.conftest import catalog, prefix

__all__ = ["catalog", "prefix"]
