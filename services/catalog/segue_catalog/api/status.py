"""Map failures of etcd and the object store to gRPC errors, and record the duration and status of each call.

The server interceptor in `segue.service` sends a `ServiceError` to the client as a gRPC status.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager

import grpc

from segue.s3.errors import StoreError, StoreUnavailableError
from segue.service.errors import ServiceError
from segue_catalog.errors import CatalogBrokenError, CatalogFullError, CatalogUnavailableError
from segue_catalog.etcd.errors import EtcdError, EtcdFullError, EtcdUnavailableError
from segue_catalog.metrics import CatalogMetrics

RETRY_AFTER_S = 1.0


@contextmanager
def rpc_scope(metrics: CatalogMetrics, method: str) -> Iterator[None]:
    """Time the handling of one call, and raise `EtcdError` and `StoreError` as a `ServiceError`."""
    started = time.monotonic()
    code = grpc.StatusCode.OK
    try:
        yield
    except (EtcdError, StoreError) as error:
        translated = _to_service_error(error)
        code = translated.code
        raise translated from error
    except ServiceError as error:
        code = error.code
        raise
    except BaseException as error:
        code = grpc.StatusCode.INTERNAL if isinstance(error, Exception) else grpc.StatusCode.CANCELLED
        raise
    finally:
        metrics.rpc_seconds.labels(method, code.name).observe(time.monotonic() - started)


def _to_service_error(error: EtcdError | StoreError) -> ServiceError:
    if isinstance(error, EtcdUnavailableError | StoreUnavailableError):
        # Jitter keeps the clients from retrying all at once.
        return CatalogUnavailableError(str(error), RETRY_AFTER_S * random.uniform(0.5, 1.5))  # noqa: S311
    if isinstance(error, EtcdFullError):
        return CatalogFullError(str(error))
    return CatalogBrokenError(str(error))
