"""Recognize the event loop errors that one test's use of gRPC can leave for a later test."""


def is_stale_grpc_event(message: str) -> bool:
    """Return whether an asyncio error is about a gRPC event that belongs to an earlier test's closed event loop.

    grpc.aio has one completion queue per process, and whichever loop runs next fails to deliver such an event.
    """
    return "PollerCompletionQueue._handle_events" in message
