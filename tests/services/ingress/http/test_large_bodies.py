"""Bodies with 100 screenshots fit the default limits, and take no more memory than they reserve."""

from __future__ import annotations

import asyncio
import base64
import random
import threading
import tracemalloc
from pathlib import Path

import pytest

from segue.images import MAX_IMAGES, find_image_spans
from segue.models.bundle import read_bundle
from segue.token_ids import TokenIds
from segue_ingress.limits import offload
from tests.services.ingress.http.test_omissions import CALL, CHAT, USER, image, result, text
from tests.services.ingress.inference.test_image_intake import RULE, TEMPLATE
from tests.services.ingress.responses.background.support import running_cluster
from tests.services.ingress.support.hostile import ENCODERS, post
from tests.services.ingress.support.models import byte_level, write_folder
from tests.support.polling import until
from tests.support.vision_models import picture

SCRATCH_BYTES = 16 << 20  # The client's buffers, and the handling of one image.


@pytest.mark.slow
@pytest.mark.parametrize("encoder", ["javascript", "dotnet"])
async def test_four_bodies_of_100_screenshots_proceed_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoder: str
) -> None:
    screenshot = image(
        CHAT, base64.b64encode(picture(width=8, height=8) + random.Random(0).randbytes(450_000)).decode()
    )
    messages = [USER, CALL[CHAT], result(CHAT, text("😀"), *[screenshot] * MAX_IMAGES)]
    body = ENCODERS[encoder]({"model": "m", "messages": messages, "user": "a" * 500_000})
    folder = write_folder(tmp_path, byte_level(), chat_template=TEMPLATE)
    async with running_cluster(folder, quick_takeovers=False) as cluster:
        cluster.catalog.bundles = {"m": [read_bundle(folder, images=RULE)]}
        harness = (await cluster.add_ingress()).harness
        api = harness.ingress.api
        port = harness.ingress.server.port
        reserved = [0]
        assert (await harness.chat(messages=[USER | {"content": [screenshot]}])).status_code == 200
        add = api.memory.add
        monkeypatch.setattr(api.memory, "add", lambda *change: (add(*change), reserved.append(api.memory.reserved)))

        # In the worst case, all bodies have arrived before the first one is parsed.
        arrived = threading.Event()
        blocker = asyncio.create_task(offload(lambda: arrived.wait(120)))
        tracemalloc.start()
        try:
            requests = asyncio.gather(*(post(port, CHAT, body) for _ in range(4)))
            await until(lambda: api.memory.reserved == 4 * len(body), "all bodies read")
            arrived.set()
            responses = await requests
            (_, peak_bytes) = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            arrived.set()
            await blocker

        assert [status for status, _ in responses] == [200] * 4, responses
        assert [len(find_image_spans(TokenIds(call.prompt))) for call in harness.router.calls[1:]] == [MAX_IMAGES] * 4
        assert 4 * len(body) < peak_bytes < max(reserved) + SCRATCH_BYTES
        assert max(reserved) < 5.5 * len(body), "only one body at a time counts twice"
