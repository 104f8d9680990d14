"""Images through the three APIs, with the real catalog's store and a router that reads the bucket as a worker does."""

from __future__ import annotations

import asyncio
import base64
import io
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import httpx2
import PIL.Image
import pytest
from openai.types.responses import ResponseItemList

from segue.backoff import Backoff
from segue.continuation import tenancy
from segue.image_rules import ImageRule, TextOnly
from segue.images import KEEP_IMAGES_INTERVAL_S, MAX_IMAGES, Image, find_image_spans, image_key
from segue.models.bundle import read_bundle
from segue.token_ids import TokenIds
from segue_catalog.errors import CatalogUnavailableError
from segue_ingress.http.fields import IGNORED_FIELDS_HEADER, MEDIA_NOTE
from segue_ingress.images import store
from segue_ingress.images.decoding import ImageDecoder, read_file
from segue_ingress.images.store import ImageScope, Kept
from segue_ingress.inference import image_intake as intake
from tests.services.ingress.http.test_omissions import (
    ANSWER,
    APIS,
    CALL,
    CHAT,
    COUNTERS,
    MESSAGES,
    RESPONSES,
    USER,
    Json,
    image,
    post,
    result,
    text,
)
from tests.services.ingress.responses.background.support import BackgroundApi, Cluster, running_cluster
from tests.services.ingress.support.fakes import RouterCall, generates
from tests.services.ingress.support.harness import SECRET
from tests.services.ingress.support.models import CONTEXT, END, byte_level, write_folder
from tests.support.keys import toml_entries

TEMPLATE = (
    "{% for m in messages %}<start_of_turn>{{ m.role }}:{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for p in m.content %}{{ p.text if p.type == 'text' else '<unk>' }}{% endfor %}{% endif %}<end_of_turn>"
    "{% endfor %}{% if add_generation_prompt %}<start_of_turn>assistant:{% endif %}"
)
RULE = ImageRule("qwen", {"cell": 4, "min_pixels": 64, "max_pixels": 1 << 12}, "<unk>")
SALT = tenancy.salt(tenancy.DEFAULT_TENANT, bytes.fromhex(SECRET))
TOKENIZER = byte_level()
_COLOURS = count()


class Picture:
    """A PNG that no other test uses."""

    def __init__(self, width: int = 48, height: int = 32, cut_bytes: int = 0) -> None:
        file = io.BytesIO()
        PIL.Image.new("RGB", (width, height), next(_COLOURS)).save(file, "PNG", compress_level=0)
        self.file = file.getvalue()[: -cut_bytes or None]
        self.image = Image(tenancy.image_digest(SALT, self.file), width, height)
        self.key = image_key(tenancy.owner(SALT), self.image.digest)

    def part(self, api: str) -> Json:
        return image(api, base64.b64encode(self.file).decode())


def user(api: str, *pictures: Picture) -> Json:
    return {"role": "user", "content": [picture.part(api) for picture in pictures]}


@dataclass
class Served:
    """An ingress whose router needs the images that follow the first `cached` ones."""

    cluster: Cluster
    api: BackgroundApi
    cached: int = 0
    decoded: list[bytes] = field(default_factory=list)

    async def work(self, call: RouterCall) -> None:
        request = call.submit.request
        lost = []
        for run in find_image_spans(TokenIds(request.tokens))[self.cached :]:
            stored = self.objects.get(image_key(tenancy.owner(request.tenant_salt), run.image.digest))
            if not stored or tenancy.image_digest(request.tenant_salt, stored.body) != run.image.digest:
                lost.append(run.image.digest)
        if lost:
            call.report_lost(*lost)
        else:
            await generates([50, 51, END])(call)

    @property
    def objects(self) -> dict[str, Any]:
        return self.cluster.catalog.bucket.objects

    @property
    def keeps(self) -> int:
        return self.cluster.catalog.calls["KeepImages"]

    @property
    def calls(self) -> list[RouterCall]:
        return self.api.harness.router.calls

    @property
    def images(self) -> list[Image]:
        return [run.image for run in find_image_spans(TokenIds(self.calls[-1].prompt))]

    @property
    def text(self) -> str:
        """The last prompt, with @ for each image."""
        ids = self.calls[-1].prompt
        for run in reversed(find_image_spans(TokenIds(ids))):
            ids[run.start : run.end] = TOKENIZER.encode("@", add_special_tokens=False).ids
        return TOKENIZER.decode(ids)

    async def post(self, path: str, *history: Json, status: int = 200, **fields: Any) -> httpx2.Response:
        response = await post(self.api.harness, path, *history, **fields)
        assert response.status_code == status, response.text
        return response

    async def another(self, **settings: Any) -> Served:
        other = Served(self.cluster, await self.cluster.add_ingress(**settings), decoded=self.decoded)
        other.api.harness.router.script = other.work
        return other

    def age(self, picture: Picture) -> None:
        """Let the catalog's confirmation expire."""
        images = self.api.harness.ingress.api.image_store
        key = (ImageScope(tenancy.owner(SALT)), picture.image.digest)
        kept = images.recall(*key)
        assert isinstance(kept, Kept)
        images.remember(*key, kept._replace(at=kept.at - KEEP_IMAGES_INTERVAL_S))


@pytest.fixture(scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[Cluster, BackgroundApi]]:
    folder = write_folder(tmp_path_factory.mktemp("vision"), byte_level(), chat_template=TEMPLATE)
    async with running_cluster(folder, quick_takeovers=False) as cluster:
        cluster.catalog.bundles = {
            "m": [read_bundle(folder, images=RULE)],
            "blind": [read_bundle(folder, images=TextOnly("why"))],
        }
        yield cluster, await cluster.add_ingress()


@pytest.fixture
async def served(shared: tuple[Cluster, BackgroundApi], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    cluster, api = shared
    measure = ImageDecoder.measure

    async def record(self: ImageDecoder, file: bytes, tenant_id: str, *, decode: bool) -> tuple[int, int]:
        if decode:
            served.decoded.append(file)
        return await measure(self, file, tenant_id, decode=decode)

    monkeypatch.setattr(ImageDecoder, "measure", record)
    monkeypatch.setattr(store, "_RETRY", Backoff(initial_s=0, max_s=0))
    async with cluster.temporary_ingresses() as own_cluster:
        served = Served(own_cluster, api)
        api.harness.router.script = served.work
        served.calls.clear()
        yield served
        await api.wait_idle()


@pytest.mark.parametrize("api", APIS)
async def test_images_of_users_and_tools_reach_the_prompt_and_the_bucket(served: Served, api: str) -> None:
    first = Picture()
    second = Picture(width=16, height=24)
    question = {"role": "user", "content": [text("a"), first.part(api), text("b")]}
    history = [question, CALL[api], result(api, second.part(api), text("c"), first.part(api))]
    keeps = served.keeps
    counted = (await served.post(COUNTERS[api], *history)).json()
    assert served.keeps == keeps and first.key not in served.objects
    response = await served.post(api, *history)
    assert IGNORED_FIELDS_HEADER not in response.headers
    assert served.images == [first.image, second.image, first.image] and "a@b" in served.text and "@c@" in served.text
    assert [served.objects[picture.key].body for picture in (first, second)] == [first.file, second.file]
    assert counted.get("input_tokens", counted.get("count")) == len(served.calls[-1].prompt)


@pytest.mark.parametrize("api", APIS)
async def test_an_old_image_is_neither_read_nor_uploaded(
    served: Served, api: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    picture = Picture()
    await served.post(api, user(api, picture))
    keeps = served.keeps
    monkeypatch.delattr(intake, "read_file")
    await served.post(api, user(api, picture), ANSWER, USER)
    assert served.images == [picture.image] and served.keeps == keeps
    served.age(picture)
    await served.post(api, user(api, picture), ANSWER, USER)
    assert served.keeps == keeps + 1


async def test_a_new_image_is_read_from_its_text_once(served: Served) -> None:
    picture = Picture()
    with patch.object(intake, "read_file", wraps=read_file) as read:
        await served.post(CHAT, user(CHAT, picture))
    assert read.call_count == 1 and served.objects[picture.key].body == picture.file


async def test_another_ingress_decodes_and_uploads_only_what_the_bucket_lacks(served: Served) -> None:
    old = Picture()
    new = Picture()
    await served.post(CHAT, user(CHAT, old))
    other = await served.another()
    keeps = served.keeps
    await other.post(CHAT, user(CHAT, old), ANSWER, user(CHAT, new, new))
    assert served.decoded == [old.file, new.file] and served.keeps == keeps + 2


async def test_tenants_share_nothing(served: Served, tmp_path: Path) -> None:
    await asyncio.to_thread((tmp_path / "keys.toml").write_text, toml_entries({"alice": "alice", "bob": "bob"}))
    other = await served.another(keys_file=tmp_path / "keys.toml")
    picture = Picture()
    seen = set()
    for key in ("alice", "bob"):
        other.api.http.headers["x-api-key"] = key
        await other.post(CHAT, user(CHAT, picture))
        seen.update(other.images)
    assert len(seen) == len(other.calls) == len(served.decoded) == 2


@pytest.mark.parametrize("api", APIS)
async def test_an_image_costs_each_cache_salt_the_same_work(served: Served, api: str) -> None:
    picture = Picture()
    work = []
    for salt in ("alice", "bob", "bob"):
        keeps = served.keeps
        served.decoded.clear()
        await served.post(api, user(api, picture), cache_salt=salt, store=False)
        work.append((len(served.decoded), served.keeps - keeps))
    assert work == [(1, 1), (1, 1), (0, 0)]


async def test_a_background_response_shows_its_images_to_no_other_cache_salt(served: Served) -> None:
    picture = Picture()
    response = await served.api.result(await served.api.start(input=[user(RESPONSES, picture)], cache_salt="alice"))
    assert response["status"] == "completed" and served.images == [picture.image]

    # A request that skipped the catalog's confirmation would be faster, and so reveal that the image has been sent.
    keeps = served.keeps
    await served.post(RESPONSES, user(RESPONSES, picture), cache_salt="alice", store=False)
    assert served.keeps == keeps
    await served.post(RESPONSES, user(RESPONSES, picture), store=False)
    assert served.keeps == keeps + 1


async def test_a_stored_response_continues_under_the_next_requests_salt_with_its_images(served: Served) -> None:
    picture = Picture()
    first = await served.post(RESPONSES, user(RESPONSES, picture), cache_salt="the secret of alice")
    for salt in ("the secret of bob", None):
        await served.post(RESPONSES, previous_response_id=first.json()["id"], cache_salt=salt)
        assert served.calls[-1].submit.request.cache_salt == (tenancy.cache_salt_digest(SALT, salt) if salt else "")
        assert served.images == [picture.image]


@pytest.mark.slow
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("reason", ["damaged", "aspect ratio", "fetches nothing", "only text (why)"])
async def test_a_bad_image_never_ends_a_conversation(served: Served, api: str, reason: str) -> None:
    cut_bytes = 100 if reason == "damaged" else 0
    # The sides of an image may differ by a factor of at most 200.
    picture = Picture(width=804, height=4) if reason == "aspect ratio" else Picture(cut_bytes=cut_bytes)
    part = picture.part(api)
    model = "blind" if "only text" in reason else "m"
    if reason == "fetches nothing":
        url = f"{served.api.harness.base_url}/version"
        part |= {"source": {"type": "url", "url": url}} if api == MESSAGES else {"image_url": url}
    new = {"role": "user", "content": [part]}
    if api != MESSAGES:
        for path in (api, COUNTERS[api]):
            error = (await served.post(path, new, status=400, model=model)).json()["error"]
            assert reason in error["message"] and "[0].content[0]" in error["param"]
    histories = [[new, USER], [USER, CALL[api], result(api, part)]]
    if api == MESSAGES:  # This API refuses no image, not even in the new message.
        histories.append([new])
    for history in histories:
        response = await served.post(api, *history, model=model)
        assert (MEDIA_NOTE if model == "blind" else reason) in served.text and not served.images
        assert response.headers[IGNORED_FIELDS_HEADER].endswith(part["type"])
    assert picture.key not in served.objects and len(served.decoded) <= 1
    assert not served.api.harness.metric("requests_total", endpoint="/version", code="200")


@pytest.mark.parametrize("api", APIS)
async def test_images_of_other_roles_become_notes(served: Served, api: str) -> None:
    await served.post(api, *(user(api, Picture()) | {"role": role} for role in ("system", "assistant")), USER)
    assert served.text.count(MEDIA_NOTE) == 2 and not served.images


async def test_beyond_the_limit_the_oldest_images_become_notes_in_steps(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(intake, "_TOO_OLD", "old")  # Each character is a token here.
    pictures = [Picture(width=8, height=8) for _ in range(MAX_IMAGES + 50)]
    for picture in pictures:  # This spares the test their uploads.
        await served.cluster.catalog.bucket.put(picture.key, picture.file)
    await served.post(CHAT, user(CHAT, *pictures[:MAX_IMAGES]))
    assert len(served.images) == MAX_IMAGES
    for total in (MAX_IMAGES + 1, MAX_IMAGES + 50):
        response = await served.post(CHAT, user(CHAT, *pictures[:total]), ANSWER, USER)
        assert served.images == [picture.image for picture in pictures[50:total]]  # A step is half of the limit.
        assert response.headers[IGNORED_FIELDS_HEADER] == "messages[].content[].image_url"
    shared_ids = find_image_spans(TokenIds(served.calls[-2].prompt))[-1].end
    assert served.calls[-1].prompt[:shared_ids] == served.calls[-2].prompt[:shared_ids]


@pytest.mark.parametrize("api", APIS)
async def test_too_many_images_in_the_new_message_are_refused_like_other_media(served: Served, api: str) -> None:
    new = user(api, *[Picture(width=8, height=8)] * (MAX_IMAGES + 1))
    reason = "its message has 101 images, and the limit is 100"
    if api == MESSAGES:
        response = await served.post(api, new)
        assert reason in served.text and len(served.images) == MAX_IMAGES
        assert IGNORED_FIELDS_HEADER in response.headers
    else:
        for path in (api, COUNTERS[api]):
            error = (await served.post(path, new, status=400)).json()["error"]
            assert reason in error["message"] and "[0].content[0]" in error["param"]


@pytest.mark.parametrize("api", APIS)
async def test_older_images_never_cost_the_new_message_any_of_its_own(served: Served, api: str) -> None:
    new = Picture(width=8, height=8)
    await served.post(api, user(api, Picture()), ANSWER, user(api, *[new] * MAX_IMAGES))
    assert served.images == [new.image] * MAX_IMAGES


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("size", "mode", "options"),
    [
        pytest.param((192, 48), "L", {"format": "JPEG", "exif": b"Exif\0\0JUNKJUNK", "dpi": (72, 72)}, id="JPEG EXIF"),
        pytest.param((192, 48), "L", {"format": "PNG", "exif": b"not a header"}, id="PNG EXIF"),
        pytest.param((8_160, 6_144), "1", {"format": "PNG"}, id="50 megapixels"),
        pytest.param((1_920, 30), "L", {"format": "PNG"}, id="one line of a screen"),
        pytest.param((1, 200), "L", {"format": "GIF"}, id="the largest ratio"),
    ],
)
async def test_large_and_thin_images_and_those_with_bad_exif_data_are_shown(
    served: Served, size: tuple[int, int], mode: str, options: Json
) -> None:
    file = io.BytesIO()
    PIL.Image.new(mode, size).save(file, **options)
    data = base64.b64encode(file.getvalue()).decode()
    for api in APIS:
        response = await served.post(api, {"role": "user", "content": [image(api, data)]})
        assert IGNORED_FIELDS_HEADER not in response.headers
        assert [(shown.width, shown.height) for shown in served.images] == [size]


@pytest.mark.parametrize("api", APIS)
async def test_options_for_the_processor_are_named_as_ignored(served: Served, api: str) -> None:
    options: Json = {"mm_processor_kwargs": {"do_resize": False}, "media_io_kwargs": {"image": {"image_mode": "L"}}}
    message = {"role": "user", "content": [Picture().part(api) | {"max_pixels": 1_000}]}
    for path in (api, COUNTERS[api]):
        response = await served.post(path, message, **options)
        named = response.headers[IGNORED_FIELDS_HEADER].split(", ")
        assert {name.rpartition(".")[2] for name in named} == {*options, "max_pixels"}


async def test_an_error_that_quotes_a_digest_is_not_taken_for_a_lost_image(served: Served) -> None:
    picture = Picture()

    async def fail(call: RouterCall) -> None:
        call.fail(grpc.StatusCode.INVALID_ARGUMENT, f"the bucket has lost these images: {picture.image.digest}")

    served.api.harness.router.script = fail
    await served.post(CHAT, user(CHAT, picture), status=400)
    assert len(served.calls) == 1


async def test_an_outage_refuses_only_new_images(served: Served) -> None:
    old = Picture()
    new = Picture()
    await served.post(CHAT, user(CHAT, old))
    served.age(old)
    with served.cluster.catalog.failing("KeepImages"):
        keeps = served.keeps
        await served.post(CHAT, user(CHAT, old))
        assert served.keeps > keeps and served.images == [old.image]
        response = await served.post(CHAT, user(CHAT, old, new), status=503)
        assert response.headers["retry-after"]
    await served.post(CHAT, user(CHAT, old, new))
    assert len(served.calls) == 3


async def test_a_failed_call_is_repeated(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    real = served.cluster.catalog._real
    calls = count()
    keep = real.images.keep

    async def flaky(request: Any) -> Any:
        if next(calls) % 2 == 0:
            raise CatalogUnavailableError("busy", retry_after_s=1.0)
        return await keep(request)

    monkeypatch.setattr(real.images, "keep", flaky)
    await served.post(CHAT, user(CHAT, Picture()))
    assert next(calls) == 4  # The question whether the image is stored, and its upload, each fail once.


@pytest.mark.matrix
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("corrupt", [False, True], ids=["purged", "corrupt"])
async def test_lost_bytes_are_uploaded_again_within_the_request(served: Served, api: str, corrupt: bool) -> None:
    picture = Picture()
    await served.post(api, user(api, picture))
    del served.objects[picture.key]
    if corrupt:
        await served.cluster.catalog.bucket.put(picture.key, b"other")
    response = await served.post(api, user(api, picture), stream=True)
    assert '"error":{' not in response.text and served.objects[picture.key].body == picture.file
    # The router gets the first request, the second one that finds the image lost, and its repetition.
    assert [call.prompt for call in served.calls] == [served.calls[0].prompt] * 3
    assert len({call.id for call in served.calls}) == 3


async def test_an_image_that_stays_unreadable_ends_the_request(served: Served) -> None:
    picture = Picture()

    async def fail(call: RouterCall) -> None:
        call.report_lost(picture.image.digest)

    served.api.harness.router.script = fail
    await served.post(CHAT, user(CHAT, picture), status=503)
    assert len(served.calls) == len(served.decoded) == 2


@pytest.mark.parametrize("busy", [False, True])
async def test_a_loss_in_mid_stream_is_repaired_unless_a_busy_ingress_has_freed_the_data(
    served: Served, busy: bool
) -> None:
    picture = Picture()
    harness = served.api.harness
    picture.file += bytes(600_000)
    memory = harness.ingress.api.memory

    async def begin(call: RouterCall) -> None:
        call.tokens([50], index=0)

    harness.router.script = begin
    used_by_others = memory.capacity // 4 if busy else 0
    memory.add("other", used_by_others)
    try:
        stream = await harness.start_stream(messages=[user(CHAT, picture)])
    finally:
        memory.add("other", -used_by_others)
    reserved = memory.reserved
    (lost,) = served.images
    key = image_key(tenancy.owner(SALT), lost.digest)
    del served.objects[key]
    harness.router.script = served.work
    served.calls[-1].report_lost(lost.digest)
    assert (b"service_unavailable" if busy else b"[DONE]") in await stream.aread()
    assert (reserved < 600_000) == busy
    if busy:
        await served.post(CHAT, user(CHAT, picture))
    assert len(served.calls) == 2 and served.objects[key].body == picture.file


async def test_a_request_uploads_several_images_at_once(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    real = served.cluster.catalog._real
    together = asyncio.Barrier(store._CONCURRENT_UPLOADS)
    keep = real.images.keep
    pictures = [Picture() for _ in range(2 * together.parties)]

    async def wait_for_others(request: Any) -> Any:
        if request.images[0].data:
            await together.wait()
        return await keep(request)

    monkeypatch.setattr(real.images, "keep", wait_for_others)
    await served.post(CHAT, user(CHAT, *pictures))
    assert all(picture.key in served.objects for picture in pictures)


async def test_a_model_that_stops_taking_images_during_a_request_asks_for_a_retry(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = served.api.harness.ingress.api.directory
    asked = count()
    find = directory.find
    monkeypatch.setattr(directory, "find", lambda name: find("blind" if next(asked) else name))
    assert "only text" in (await served.post(CHAT, user(CHAT, Picture()), status=503)).text


async def test_an_image_that_is_both_sent_and_referenced_is_uploaded_again(served: Served) -> None:
    picture = Picture()
    first = (await served.post(RESPONSES, user(RESPONSES, picture))).json()
    (item,) = (await served.api.http.get(f"{RESPONSES}/{first['id']}/input_items")).json()["data"]
    del served.objects[picture.key]
    await served.post(RESPONSES, user(RESPONSES, picture), {"type": "item_reference", "id": item["id"]})
    assert served.images == [picture.image] * 2 and picture.key in served.objects


async def test_a_background_response_that_ends_late_holds_its_images_again(served: Served) -> None:
    picture = Picture()
    keeps = list[int]()

    async def take_long(call: RouterCall) -> None:
        served.age(picture)
        keeps.append(served.keeps)
        await served.work(call)

    served.api.harness.router.script = take_long
    await served.api.result(await served.api.start(input=[user(RESPONSES, picture)]))
    assert keeps == [served.keeps - 1]


async def test_a_stored_response_keeps_a_reference_that_no_client_can_send(served: Served) -> None:
    picture = Picture()
    first = (await served.post(RESPONSES, user(RESPONSES, picture))).json()
    assert first["usage"]["input_tokens"] == len(served.calls[-1].prompt)
    listed = (await served.api.http.get(f"{RESPONSES}/{first['id']}/input_items")).json()
    ResponseItemList.model_validate(listed)
    (item,) = listed["data"]
    assert item["content"][0]["type"] == "input_image" and len(str(item)) < 300
    other = await served.another()
    await other.post(RESPONSES, previous_response_id=first["id"])
    assert other.calls[-1].prompt[: len(served.calls[-1].prompt)] == served.calls[-1].prompt
    await other.post(RESPONSES, {"type": "item_reference", "id": item["id"]})
    assert other.images == [picture.image] and len(served.decoded) == 1
    await other.post(RESPONSES, previous_response_id=first["id"], model="blind")
    assert MEDIA_NOTE in other.text
    await served.post(RESPONSES, item, status=400)
    await served.post(RESPONSES, item, USER)
    assert not served.images


async def test_stored_responses_hold_their_own_and_inherited_images(served: Served) -> None:
    picture = Picture()

    def holds() -> list[str]:
        return [key for key in served.objects if key.startswith(picture.key) and key != picture.key]

    await served.post(RESPONSES, user(RESPONSES, picture), store=False)
    assert not holds()
    first = (await served.post(RESPONSES, user(RESPONSES, picture))).json()
    assert holds()
    for key in holds():
        del served.objects[key]
    served.age(picture)
    await served.post(RESPONSES, previous_response_id=first["id"])
    assert holds()


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("found_by", ["worker", "catalog"])
async def test_a_stored_image_that_is_lost_becomes_a_note(served: Served, found_by: str, background: bool) -> None:
    lost = Picture()
    kept = Picture()
    first = (await served.post(RESPONSES, user(RESPONSES, lost, kept))).json()
    if found_by == "worker":
        await served.cluster.catalog.bucket.put(lost.key, b"other")
    else:
        del served.objects[lost.key]
        served.age(lost)
    second = (await served.post(RESPONSES, previous_response_id=first["id"], background=background)).json()
    second = await served.api.result(second["id"]) if background else second
    # A loss that only the worker finds costs the second response another submission.
    assert second["status"] == "completed" and len(served.calls) == (3 if found_by == "worker" else 2)
    assert served.images == [kept.image] and "no longer stored" in served.text
    if not background:  # A background response reports the length of its stored prompt, which has no note.
        assert second["usage"]["input_tokens"] == len(served.calls[-1].prompt)
    served.calls.clear()
    await served.post(RESPONSES, previous_response_id=second["id"])
    assert len(served.calls) == 1 and served.images == [kept.image]


async def test_a_background_response_does_not_trust_what_was_known_before_a_purge(served: Served) -> None:
    picture = Picture()
    await served.post(RESPONSES, user(RESPONSES, picture))
    del served.objects[picture.key]
    response = await served.api.result(await served.api.start(input=[user(RESPONSES, picture)]))
    assert response["status"] == "completed" and served.images == [picture.image] and len(served.calls) == 2
    await served.post(RESPONSES, previous_response_id=response["id"])
    assert served.images == [picture.image]


async def test_images_count_towards_the_quota_of_stored_responses(served: Served) -> None:
    other = await served.another(stored_response_bytes=1 << 20, tenant_secret="7a" * 32)
    response = await other.post(RESPONSES, user(RESPONSES, *(Picture() for _ in range(20))), status=429, store=True)
    assert response.json()["error"]["code"] == "insufficient_quota"
    await other.post(RESPONSES, user(RESPONSES, Picture()), store=False)


async def test_images_that_fill_the_quota_are_shown_if_store_is_unset(served: Served) -> None:
    other = await served.another(stored_response_bytes=1 << 20, tenant_secret="7b" * 32)
    pictures = [Picture() for _ in range(20)]
    response = (await other.post(RESPONSES, user(RESPONSES, *pictures))).json()
    assert not response["store"] and "quota" in response["segue"]["not_stored"]
    assert len(set(other.images)) == len(pictures)


async def test_truncation_measures_images_by_their_tokens(served: Served) -> None:
    pictures = [Picture(width=64, height=64) for _ in range(20)]
    history = [message for picture in pictures for message in (ANSWER, user(RESPONSES, picture))]
    await served.post(RESPONSES, *history[1:], truncation="auto")
    assert served.images[-1] == pictures[-1].image and CONTEXT / 2 < len(served.calls[-1].prompt) < CONTEXT


async def test_a_tenant_with_many_images_evicts_only_its_own(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "_MAX_ENTRIES", 10)
    async with grpc.aio.insecure_channel(served.cluster.catalog.address) as channel:
        images = store.ImageStore(channel, served.api.harness.ingress.api.response_store)
    images.remember(ImageScope("quiet"), "a", store.Rejected("bad"))
    for number in range(100):
        images.remember(ImageScope("busy", cache_salt=str(number)), "a", store.Rejected("bad"))
    assert images.recall(ImageScope("quiet"), "a")
    assert 0 < sum(bool(images.recall(ImageScope("busy", str(number)), "a")) for number in range(100)) < 10
