"""The suite of `conformance`, on every tier."""

from __future__ import annotations

from tests.libs.chunks.conformance import *  # noqa: F403
