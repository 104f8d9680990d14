"""`watch_forever` reconnects after gRPC errors and clean ends, but not after other exceptions."""

from unittest.mock import AsyncMock, Mock, call

import grpc
import pytest

from segue.service.watch import watch_forever


@pytest.mark.parametrize("handler_type", [Mock, AsyncMock])
async def test_reconnects_and_resets_the_backoff_after_a_message(handler_type: type[Mock]) -> None:
    outage = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "refused")
    scripts = iter([[outage], [outage], ["first", outage], [], ["second", KeyError("bug")]])

    async def open_stream():
        for item in next(scripts):
            if isinstance(item, Exception):
                raise item
            yield item

    on_message = handler_type(return_value=None)
    delay_s = Mock(return_value=0)
    reasons = []
    with pytest.raises(KeyError):
        await watch_forever(open_stream, on_message, on_disconnect=reasons.append, backoff=Mock(delay_s=delay_s))

    handled = on_message.await_args_list if handler_type is AsyncMock else on_message.call_args_list
    assert handled == [call("first"), call("second")]
    assert reasons == ["UNAVAILABLE: refused"] * 3 + ["the server ended the stream"]
    assert [delay.args[0] for delay in delay_s.call_args_list] == [1, 2, 1, 2]
