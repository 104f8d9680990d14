"""Give the model every content part that it can read, whichever API's form the part has (docs/api.md).

Frameworks pass on the parts of other APIs and of MCP, and a tool's result is often plain data. These functions run
before an API validates a list of parts. A part of a type that the API serves stays as it is. Of the others:

    {"type": "resource", "resource": {"text": "Hi"}}    Text, or a text file, becomes a text part.
    {"type": "input_audio", "input_audio": {...}}       Media becomes a `MediaPart`, and the model gets a note.
    {"type": "file", "name": "a.py", "size": 12}        The rest is data, and becomes a text part with its JSON.

An assistant's message differs, because a model imitates its earlier answers. Its reasoning becomes a thinking part. Its
other typed parts, such as a copy of a tool call or the use of a hosted tool, are omitted without a note.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Collection
from typing import Any

from segue_ingress.errors import abbreviate
from segue_ingress.http.fields import MEDIA_NOTE, ImagePart, MediaPart
from segue_ingress.http.json_limits import count_characters
from segue_ingress.http.omissions import declared_type, omit

type _Object = dict[str, Any]

_TEXT_TYPES = ("text", "input_text", "output_text")
_REASONING_TYPES = (
    *("reasoning", "thinking", "reasoning_text", "reasoning_content", "summary_text"),
    *("reasoning.text", "reasoning.summary", "reasoningContent"),  # OpenRouter's and Bedrock's.
)
_REASONING_KEYS = (
    *("text", "reasoning", "thinking", "reasoning_content", "content", "summary"),
    *("reasoningContent", "reasoningText"),
)
_IMAGE_TYPES = ("image_url", "input_image", "image")
_PROCESSOR_OPTIONS = ("min_pixels", "max_pixels", "resized_width", "resized_height")  # Qwen's clients send them.
_VIDEO_OPTIONS = ("fps", "nframes", "min_frames", "max_frames", "total_pixels")  # Likewise.

# Only a content part has one of these types.
_MEDIA_TYPE = re.compile(
    r"(input|output)_(image|audio|video|file)|(image|audio|video|file)[_-](url|file|data|embeds|pil)"
    r"|computer_screenshot|container_upload"
)
# A record may have one of these too, as an entry of a folder's listing does.
_MEDIA_WORDS = ("image", "audio", "video", "file", "document", "media", "resource", "inline_data", "inlineData")
_MIME_KEYS = ("mimeType", "mime_type", "mediaType", "media_type")
_BYTES_KEYS = ("data", "blob", "base64", "file_data")
_PLAIN_TEXT = re.compile(r'[^ "]{0,200}[ "]')  # Neither base64 nor a URL begins like this.
_DATA_URL = re.compile(r"data:(?P<mime>[^,]{0,200});base64,")
_TEXT_MIME = re.compile(r"text/|application/(json|xml|yaml|x-yaml|toml|javascript)\b")

_CACHE_MARKERS = ("cache_control", "prompt_cache_breakpoint")  # Clients move them in every turn.
_PART_OPTIONS = frozenset({"type", *_CACHE_MARKERS})
_MEDIA_OPTIONS = _PART_OPTIONS.union(
    ("uuid", "detail", "format", "source_type", "providerOptions"), _MIME_KEYS, _PROCESSOR_OPTIONS, _VIDEO_OPTIONS
)
# An object of one of these types is a record unless it has these keys, as {"name": "title", "type": "text"} is.
_CONTENT_KEYS = {
    **dict.fromkeys(_TEXT_TYPES, ("text",)),
    "search_result": ("title", "source", "content"),
}


def read_parts(content: object, served: Collection[str], *, images: bool = False) -> object:
    """Prepare the content of any message but an assistant's for validation.

    Args:
        content: The JSON value. Anything but a list of objects is left to the validation.
        served: The types of parts that the API validates itself.
        images: Whether the model may see an image in this place, which then becomes an `ImagePart`.
    """
    if not isinstance(content, list):
        return content
    return [_read_part(part, served, images=images) if isinstance(part, dict) else part for part in content]


def read_result(content: object, served: Collection[str]) -> object:
    """Like `read_parts`, for a tool's result. Data is written as one JSON text, which clients forget to do.

    >>> read_result([{"id": 7}, {"id": 8}], served=["text"])
    '[{"id": 7}, {"id": 8}]'
    """
    if content is None or isinstance(content, str):
        return content
    if isinstance(content, list):
        if all(isinstance(entry, str) for entry in content):
            return "\n".join(content)
        if any(isinstance(entry, dict) and _is_part(entry, served) for entry in content):
            return read_parts(content, served, images=True)
    return _as_json(content)


def read_answer(content: object, served: Collection[str]) -> object:
    """Like `read_parts`, for an assistant's message. The API must serve the type `thinking`."""
    if not isinstance(content, list):
        return content
    return [_read_answer_part(part, served) if isinstance(part, dict) else part for part in content]


def _read_part(part: _Object, served: Collection[str], *, images: bool) -> object:
    is_malformed = not part or not isinstance(part.get("type"), str | None)
    if is_malformed or _is_served(part, served):  # The API refuses or validates it.
        return part
    text = _text_of(part)
    if text is not None:
        return {"type": "text", "text": text}

    kind = _media_type(part)
    if kind is None:
        data = {key: value for key, value in part.items() if key not in _CACHE_MARKERS}
        return {"type": "text", "text": _as_json(data)}
    if images and kind in _IMAGE_TYPES:
        return _image_part(kind, part)
    return MediaPart(abbreviate(kind), name=None, characters=count_characters(part))


def _read_answer_part(part: _Object, served: Collection[str]) -> object:
    kind = declared_type(part)
    if kind in served:
        return part
    only_key = next(iter(part)) if len(part) == 1 else None
    if (kind or only_key) in _REASONING_TYPES:
        return {"type": "thinking", "thinking": _reasoning_in(part)}
    if kind and isinstance(part.get("text"), str):
        return {"type": "text", "text": part["text"]}
    if kind and not _is_part(part, served):
        return omit(part)
    return _read_part(part, served, images=False)


def _is_part(value: _Object, served: Collection[str]) -> bool:
    """Return whether an object is a content part, as opposed to a record."""
    return _is_served(value, served) or _media_type(value) is not None or _text_of(value) is not None


def _is_served(part: _Object, served: Collection[str]) -> bool:
    kind = declared_type(part)
    if kind is None or kind not in served:
        return False
    if kind == "document":  # With any other source, it is a file such as a PDF.
        return declared_type(part.get("source")) in ("text", "content")
    return all(key in part for key in _CONTENT_KEYS.get(kind, ())) or part.keys() <= _PART_OPTIONS


def _text_of(part: _Object) -> str | None:
    """Return the text of another API's text part, or the name and the text of a text file. Otherwise return None."""
    kind = declared_type(part)
    is_text_part = kind in _TEXT_TYPES if kind else part.keys() - _PART_OPTIONS == {"text"}
    if is_text_part and isinstance(part.get("text"), str):
        return str(part["text"])
    if kind not in (*_MEDIA_WORDS, "input_file"):
        return None

    file = _file_of(kind, part)
    text = _decode_text_file(file)
    if kind == "resource" and file is not part:
        text = file.get("text", text)
    elif declared_type(file) == "text":  # Anthropic's plain document.
        text = file.get("data")
    if not isinstance(text, str):
        return None
    labels = (file.get("uri"), file.get("filename"), part.get("title"), part.get("context"))
    return "\n\n".join(entry for entry in (*labels, text) if entry and isinstance(entry, str))


def _file_of(kind: str, part: _Object) -> _Object:
    """Return the object that describes a part's file. Most APIs nest it under the part's type, or as its `source`."""
    for key in (kind, "source"):
        if isinstance(part.get(key), dict):
            part = part[key]
    return part


def _mime_type(file: _Object) -> str | None:
    return next((file[key] for key in _MIME_KEYS if isinstance(file.get(key), str)), None)


def _is_binary(mime: str | None) -> bool:
    return mime is not None and "/" in mime and not _TEXT_MIME.match(mime)


def _decode_text_file(file: _Object) -> str | None:
    """Return the text of a file in base64, or None unless it is declared as text and is valid UTF-8."""
    encoded = next((file[key] for key in _BYTES_KEYS if isinstance(file.get(key), str)), "")
    url = _DATA_URL.match(encoded)
    mime = url["mime"] if url else _mime_type(file)
    if not (encoded and mime and _TEXT_MIME.match(mime)):
        return None
    try:
        return base64.b64decode(encoded[url.end() if url else 0 :], validate=True).decode("utf-8-sig")
    except ValueError:
        return None


def _media_type(part: _Object) -> str | None:
    """Return the type of a part that holds or refers to an image, a sound, a video or a file. Otherwise return None.

    >>> _media_type({"type": "image", "url": "https://example.com/a.png"}), _media_type({"image_url": "..."})
    ('image', 'image_url')
    >>> _media_type({"type": "image", "name": "a.png"}), _media_type({"file": "a.py", "line": 3})
    (None, None)
    """
    kind = declared_type(part)
    if not kind:  # As in vLLM, the only key then names the type.
        keys = part.keys() - _MEDIA_OPTIONS
        if len(keys) != 1:
            return None
        (kind,) = keys
        if kind in _MEDIA_WORDS and isinstance(part[kind], str) and not part[kind].startswith(("data:", "http")):
            return None
    if _MEDIA_TYPE.fullmatch(kind):
        return kind
    if kind not in _MEDIA_WORDS:
        return None

    file = _file_of(kind, part)
    return kind if _holds_bytes(kind, file) or _only_names_file(kind, file) else None


def _holds_bytes(kind: str, file: _Object) -> bool:
    """Return whether an object has a file's content. A record may have a number under `bytes`."""
    if any(isinstance(file.get(key), str) for key in ("blob", "base64", "bytes", "file_data")):
        return True
    if file.keys() & {"data", kind} and _is_binary(_mime_type(file)):
        return True
    url = file.get(f"{kind}_url")
    return isinstance(url, dict) or (isinstance(url, str) and url.startswith("data:"))


def _only_names_file(kind: str, file: _Object) -> bool:
    """Return whether an object has nothing to read but a file's address, id or encoded data, unlike a record."""
    keys = file.keys() - _MEDIA_OPTIONS
    references = {"file_id", f"{kind}_url"}
    if keys & references:
        return keys <= references | {"id", "filename"}
    data = file.get("data")
    if kind in ("document", "file") and isinstance(data, str) and _PLAIN_TEXT.match(data):  # As in Cohere's results.
        return False
    if kind == "video" and isinstance(file.get(kind), list):  # Its frames.
        keys.remove(kind)
    return all(key in (kind, "url", "data") and isinstance(file[key], str) for key in keys)


def _image_part(kind: str, part: _Object) -> ImagePart:
    match part:  # OpenAI's two forms, Anthropic's and MCP's.
        case {"image_url": {"url": str(data)} | str(data)} | {"source": {"data": str(data)}} | {"data": str(data)}:
            if data.isascii():
                options = tuple(name for name in _PROCESSOR_OPTIONS if part.get(name))
                return ImagePart(kind, name=None, characters=count_characters(part), data=data, options=options)
    return ImagePart(kind, name=None, characters=count_characters(part))  # Without data, it is left out later.


def _reasoning_in(value: object) -> str:
    """Return the text of a reasoning part, which may be nested in further parts."""
    if isinstance(value, dict):
        texts = (_reasoning_in(value.get(key)) for key in _REASONING_KEYS)
        return next(filter(None, texts), "")
    if isinstance(value, list):
        return "".join(map(_reasoning_in, value))
    return value if isinstance(value, str) else ""


def _as_json(data: object) -> str:
    return json.dumps(_without_media(data), ensure_ascii=False)


def _without_media(data: object) -> object:
    """Put the note in the place of each binary file within data. Its base64 text could fill the context."""
    if isinstance(data, list):
        return list(map(_without_media, data))
    if isinstance(data, dict):
        is_binary = _is_binary(_mime_type(data))
        return {
            key: MEDIA_NOTE if is_binary and key in _BYTES_KEYS and isinstance(value, str) else _without_media(value)
            for key, value in data.items()
        }
    url = _DATA_URL.match(data) if isinstance(data, str) else None
    return MEDIA_NOTE if url and _is_binary(url["mime"]) else data
