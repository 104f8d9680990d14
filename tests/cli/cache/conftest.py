from __future__ import annotations

from tests.services.catalog.conftest import prefix

__all__ = ["prefix"]
