"""The HTTP/1.1 requests that a worker answers on its `peer_port`, with mutual TLS if the cluster uses that.

    GET /<object key>    Send the object. The content id `ANY_CONTENT` in the key accepts any copy.
    POST /<object key>   The object has arrived corrupt. Hash its file on the SSD, and drop that if it is corrupt too.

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
)

EPOCH_HEADER = "Segue-Epoch"
"""In a request, the epoch of the process that it is meant for. A new process at the same address refuses it."""

CONTENT_ID_HEADER = "Segue-Content-Id"
"""In a response, the content id of the copy that it carries."""

ERROR_STATUSES: dict[type[TierError], HTTPStatus] = {
    AccessRefusedError: HTTPStatus.FORBIDDEN,
    MissingObjectError: HTTPStatus.NOT_FOUND,
    StaleEpochError: HTTPStatus.PRECONDITION_FAILED,
    BusyPeerError: HTTPStatus.SERVICE_UNAVAILABLE,
}

SILENCE_S = 5.0
"""A reader gives a transfer up if no byte arrives for this long, and a sender if one block takes this long."""

IDLE_S = 60.0
"""Either end gives a connection up if it has had no request for this long."""
