"""Observe the exceptions that application callbacks raise, which the tunnel library only logs."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock, patch

from segue.tunnel import registry


@contextmanager
def callback_failures() -> Iterator[Mock]:
    """Yield a mock that is called once for each callback that raises."""
    with patch.object(registry._LOG, "exception", wraps=registry._LOG.exception) as logged:
        yield logged
