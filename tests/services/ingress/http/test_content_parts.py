"""The model sees every content part that it can read, in all three APIs, and only media becomes a note."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from segue_ingress.http.content_parts import read_result
from segue_ingress.http.fields import MEDIA_NOTE, ImagePart
from segue_ingress.http.omissions import image_note
from tests.services.ingress.http.test_omissions import APIS, CALL, RESPONSES, USER, result, served, text
from tests.services.ingress.support.fakes import generates
from tests.services.ingress.support.harness import Harness, running
from tests.services.ingress.support.models import END, byte_level, write_folder

Json = dict[str, Any]

TEMPLATE = (
    "{% for m in messages %}<start_of_turn>{{ m.role }}:"
    "{% if m.reasoning_content %}({{ m.reasoning_content }}){% endif %}{{ m.content }}<end_of_turn>{% endfor %}"
)
JAM = 'Paper "jam"\nin tray 2'
ENCODED = base64.b64encode(JAM.encode()).decode()
PNG = {"data": "AAAA", "mimeType": "image/png"}

RECORDS: list[list[Any]] = [
    [{"id": 7, "title": "Paper jam"}, {"id": 8, "title": "Kein Öl"}],
    [{"id": 7, "text": "Paper jam"}, {"type": "comment", "text": "No toner"}],
    [{"type": "file", "name": "a.py", "url": "https://example.com/a.py"}, {"type": "image", "name": "a.png"}],
    [{"file": "a.py", "line": 3}, {"image": "nginx"}, {"image_url": "https://example.com/a.png", "title": "Shoe"}],
    [{"name": "title", "type": "text"}, {"type": 3}, {}],
    [{"type": "document", "source": "wiki", "content": "Paper jam"}, {"type": "search_result", "snippet": "Jam"}],
    [{"type": "resource_link", "uri": "tickets://7"}, {"type": "document", "document": {"data": {"id": 7}}}],
    [{"type": "file", "name": "a.py", "bytes": 120}],
    [{"type": "file", "file_id": "f", "name": "a.py"}, {"type": "video", "title": "Cats", "video_url": "https://a.b"}],
    [{"type": "document", "document": {"data": "Paper jam"}}, {"type": "document", "document": {"data": '{"id":7}'}}],
    [1, 2.5, None, "a", ["b"]],
]
TEXTS: list[tuple[Json, str]] = [
    ({"type": "input_text", "text": JAM}, JAM),
    ({"text": JAM}, JAM),
    ({"type": "resource", "resource": {"uri": "t://7", "text": JAM}}, f"t://7\n\n{JAM}"),
    ({"type": "resource", "resource": {"mimeType": "text/plain", "blob": ENCODED}}, JAM),
    ({"type": "document", "title": "T", "source": {"type": "text", "data": JAM}}, f"T\n\n{JAM}"),
    ({"type": "document", "source": {"type": "base64", "media_type": "text/csv", "data": ENCODED}}, JAM),
    ({"type": "file", "file": {"filename": "a", "file_data": f"data:text/plain;base64,{ENCODED}"}}, f"a\n\n{JAM}"),
    ({"type": "input_file", "file_data": f"data:application/json;base64,{ENCODED}"}, JAM),
    ({"type": "json", "value": 7, "cache_control": {"type": "ephemeral"}}, '{"type": "json", "value": 7}'),
]
MEDIA: list[Json] = [
    {"type": "image"},
    {"type": "image", **PNG},
    {"type": "image", "url": "https://example.com/a.png"},
    {"image": {"format": "png", "source": {"bytes": "AAAA"}}},
    {"inlineData": PNG},
    {"type": "audio", "data": "AAAA", "mimeType": "audio/wav"},
    {"type": "video_url", "video_url": {"url": "https://example.com/a.mp4"}},
    {"type": "resource", "resource": {"uri": "t://7", "blob": "AAAA"}},
    {"type": "file", "file": {"filename": "a.pdf", "file_data": "data:application/pdf;base64,AAAA"}},
    {"type": "input_file", "file_data": "data:text/plain;base64,/w=="},
    {"type": "document", "title": "T", "source": {"type": "url", "url": "https://example.com/a.pdf"}},
    {"type": "document", "source": {"type": "file", "file_id": "f"}},
    {"type": "file", "file_id": "f", "filename": "a.pdf", "id": "lc_1"},
    {"type": "image", "image_url": "data:image/png;base64,AAAA", "alt": "A shoe"},
    {"type": "image", "image": "AAAA", "mediaType": "image/png", "providerOptions": {}},
    {"type": "video", "video": "file:///a.mp4", "fps": 1.0},
    {"type": "video", "video": ["file:///1.png", "file:///2.png"]},
]
REASONING: list[Json] = [
    {"type": "reasoning", "reasoning": "Hm."},
    {"type": "reasoning", "text": "Hm."},
    {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Hm."}]},
    {"type": "reasoning_content", "reasoning_content": {"text": "Hm."}},
    {"type": "thinking", "thinking": "Hm."},
    {"type": "reasoning.text", "text": "Hm.", "format": "unknown"},
    {"type": "reasoning.summary", "summary": "Hm."},
    {"reasoningContent": {"reasoningText": {"text": "Hm.", "signature": "s"}}},
]

in_every_api = pytest.mark.parametrize("api", APIS)


@pytest.fixture(scope="module")
async def harness(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Harness]:
    folder = write_folder(tmp_path_factory.mktemp("model"), byte_level(), chat_template=TEMPLATE)
    async with running(folder, generates([50, END]), token_cache_bytes=0) as shared:
        yield shared


async def prompt_of(harness: Harness, api: str, *history: Json, **fields: Any) -> str:
    ids, _ = await served(harness, api, *history, **fields)
    return str(byte_level().decode(ids, skip_special_tokens=False))


@in_every_api
async def test_a_list_of_records_is_written_as_json(harness: Harness, api: str) -> None:
    for records in RECORDS:
        as_text = text(json.dumps(records, ensure_ascii=False))
        expected, _ = await served(harness, api, USER, CALL[api], result(api, as_text))
        assert await served(harness, api, USER, CALL[api], result(api, *records)) == (expected, None), records


@in_every_api
async def test_text_in_another_form_is_shown(harness: Harness, api: str) -> None:
    for part, shown in TEXTS:
        assert shown in await prompt_of(harness, api, USER, CALL[api], result(api, text("a"), part)), part
        for role in ("user", "system"):
            assert f"{role}:{shown}" in await prompt_of(harness, api, {"role": role, "content": [part]}), part


@in_every_api
async def test_media_in_any_form_becomes_a_note(harness: Harness, api: str) -> None:
    expected, _ = await served(harness, api, USER, CALL[api], result(api, text('{"id": 7}'), text(MEDIA_NOTE)))
    for part in MEDIA:
        prompt, header = await served(harness, api, USER, CALL[api], result(api, {"id": 7}, part))
        assert prompt == expected and header, part


@in_every_api
async def test_a_record_loses_only_its_binary_files(harness: Harness, api: str) -> None:
    record = {"id": 7, "icon": "data:image/png;base64,AAAA", "scans": [PNG]}
    shown = {"id": 7, "icon": MEDIA_NOTE, "scans": [PNG | {"data": MEDIA_NOTE}]}
    assert json.dumps([shown]) in await prompt_of(harness, api, USER, CALL[api], result(api, record))


@in_every_api
async def test_reasoning_in_an_answer_stays_reasoning(harness: Harness, api: str) -> None:
    for part in REASONING:
        answer = {"role": "assistant", "content": [part, text("Six.")]}
        assert "assistant:(Hm.)Six.<end_of_turn>" in await prompt_of(harness, api, USER, answer, USER), part


@in_every_api
@pytest.mark.parametrize("kind", ["tool_call", "server_tool_use"])
async def test_other_parts_of_an_answer_leave_no_trace(harness: Harness, api: str, kind: str) -> None:
    expected, _ = await served(harness, api, USER, {"role": "assistant", "content": "Six."}, USER)
    answer = {"role": "assistant", "content": [{"type": kind, "id": "c", "name": "look", "args": {}}, text("Six.")]}
    prompt, header = await served(harness, api, USER, answer, USER)
    assert prompt == expected and header and header.endswith(f"content[].{kind}")


async def test_a_stored_response_keeps_reasoning_and_records(harness: Harness) -> None:
    answer = {"role": "assistant", "content": [REASONING[0], text("Six.")]}
    history = [USER, answer, USER, CALL[RESPONSES], result(RESPONSES, *RECORDS[0])]
    response = (await harness.http.post(RESPONSES, json={"model": "m", "input": history})).json()
    prompt = await prompt_of(harness, RESPONSES, previous_response_id=response["id"])
    assert "(Hm.)Six." in prompt and "Paper jam" in prompt


def test_an_image_from_an_mcp_tool_can_be_shown() -> None:
    content = read_result([{"type": "image", **PNG}], served=["text"])
    assert isinstance(content, list) and isinstance(content[0], ImagePart) and content[0].data == PNG["data"]


def test_a_note_tells_the_model_what_to_say() -> None:
    assert all("could not read the attachment" in note for note in (MEDIA_NOTE, image_note("it is damaged")))
