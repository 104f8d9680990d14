"""The HTTP/1.1 requests that a worker answers on its `peer_port`, with mutual TLS if the cluster uses that.

    GET /<object key>    Send the object. The content id `ANY_CONTENT` in the key accepts any copy.
    POST /<object key>   The object has arrived corrupt. Hash its file on the SSD, and drop that if it is corrupt too.
    PUT /standby         Keep the copy that the body, a `StandbyRequest`, describes. The response has the number of
                         its chunks that RAM could restore already, in decimal.

A refusal has a status from `ERROR_STATUSES`, and its reason as the body.
"""

from __future__ import annotations

from http import HTTPStatus

from segue_worker.kv_transfer.tiers.errors import (
    AccessRefusedError,
    BusyPeerError,
    MissingObjectError,
    StaleEpochError,
    TierError,
    TierFullError,
)

EPOCH_HEADER = "Segue-Epoch"
"""In a request, the epoch of the process that it is meant for. A new process at the same address refuses it."""

CONTENT_ID_HEADER = "Segue-Content-Id"
"""In a response, the content id of the copy that it carries."""

PRIORITY_HEADER = "Priority"
BACKGROUND_PRIORITY = "u=7"
"""The lowest urgency of RFC 9218 marks a read for a standby copy, which waits while restores are being served."""
BACKGROUND_STREAMS = 4
"""A worker sends at most this many objects at once for standby copies, and has as many readers for its own.
One further reader takes the objects that the primary lacks, and reads them from S3."""

STANDBY_PATH = "/standby"
MAX_BODY_SIZE = 16 << 20
"""The limit for a request's body, which has space for four million tokens."""

ERROR_STATUSES: dict[type[TierError], HTTPStatus] = {
    AccessRefusedError: HTTPStatus.FORBIDDEN,
    MissingObjectError: HTTPStatus.NOT_FOUND,
    StaleEpochError: HTTPStatus.PRECONDITION_FAILED,
    BusyPeerError: HTTPStatus.SERVICE_UNAVAILABLE,
    TierFullError: HTTPStatus.INSUFFICIENT_STORAGE,
}

SILENCE_S = 5.0
"""A reader gives a transfer up if no byte arrives for this long, and a sender if one block takes this long."""

IDLE_S = 60.0
"""Either end gives a connection up if it has had no request for this long."""
