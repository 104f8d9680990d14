"""The ids of one client request, each of which leads back to its `x-request-id`.

With R and S for 32 hex digits each:

    req-R                                the `x-request-id`, and the id of the first answer
    req-R-1                              a further answer, if the client asked for several
    req-R-r1, req-R-1-r2, req-R-r9f2c…   an answer that was submitted again, because a router may still run the old id
    chatcmpl-req-R, cmpl-req-R, msg_R    the `id` in the response's body
    resp_S                               the same in the Responses API
    msg_S…, fc_S…                        its items, which have 16 more digits

R is a hash of S. An operator sees request ids in logs and decision records, and cannot fetch a response with them.
"""

from __future__ import annotations

import hashlib
import re
import secrets

_SUBMISSION_ID = re.compile(r"(?P<answer>(?P<request>req-[0-9a-f]{32})(?:-[0-9]+)?)(?:-r[0-9a-f]+)*")
_COMPLETION_ID = re.compile(r"(?:chatcmpl|cmpl)-(req-.+)")
_MESSAGE_ID = re.compile(r"msg_([0-9a-f]{32})")
_RESPONSE_OR_ITEM_ID = re.compile(r"[a-z]+_([0-9a-f]{32})(?:[0-9a-f]{16})?")


def new_response_id() -> str:
    """Return an id that is unique in the cluster. An id chosen by the client could collide, so none is accepted."""
    return f"resp_{secrets.token_hex(16)}"


def request_id_of_response(response_id: str) -> str:
    """Return the id of the request that has created the response `resp_S`."""
    return f"req-{hashlib.blake2b(response_id.encode(), digest_size=16).hexdigest()}"


def new_submission_id(answer_id: str) -> str:
    """Return an id for a submission of this answer that no other ingress has used."""
    return f"{answer_id}-r{secrets.token_hex(4)}"


def answer_id_of(submission_id: str) -> str:
    """Return the answer to which a submission belongs. An id that no ingress has made is returned as it is."""
    match = _SUBMISSION_ID.fullmatch(submission_id)
    return match["answer"] if match else submission_id


def ids_that_find(submission_id: str) -> set[str]:
    """Return the ids by which a submission's decisions are found: its own, its answer's and its request's."""
    match = _SUBMISSION_ID.fullmatch(submission_id)
    return {submission_id, match["answer"], match["request"]} if match else {submission_id}


def to_request_id(any_id: str) -> str:
    """Convert the id of a response or of one of its items to its request's. Any other id is returned as it is."""
    if match := _COMPLETION_ID.fullmatch(any_id):
        return match[1]
    if match := _MESSAGE_ID.fullmatch(any_id):
        return f"req-{match[1]}"
    if match := _RESPONSE_OR_ITEM_ID.fullmatch(any_id):
        return request_id_of_response(f"resp_{match[1]}")
    return any_id
