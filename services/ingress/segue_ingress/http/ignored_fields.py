"""Find the parts of a validated request body that the model does not get as text, and name them for a response header.

These are undeclared fields, and the `Omitted` placeholders that validators have put in the place of unsupported fields,
tools and media. A path has no indexes, so the same field in many messages is named once:

    x-segue-ignored-fields: colour, tools[].web_search, messages[].audio
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple
from urllib.parse import quote

from segue_ingress.http.fields import Body, ImagePart, Omitted

_MAX_IGNORED_FIELDS = 20  # Proxies limit a response's headers to a few KiB.
_MAX_IGNORED_FIELD_CHARACTERS = 80


class IgnoredFields(NamedTuple):
    """The parts of a body that do not reach the model as text.

    Attributes:
        header: The paths of unknown fields and omitted objects, such as `colour, tools[].web_search`.
        omitted_characters: The length of the strings in omitted objects and images.
        images: The images. They are not in the header, because the model may yet see them.
    """

    header: str
    omitted_characters: int
    images: list[ImagePart]


def collect_ignored(body: Body) -> IgnoredFields:
    """Collect the unknown fields, omitted objects and images at any depth of a validated body.

    This also sets the `path` of each `ImagePart`, under which the image is named if it is left out later.
    """
    ignored: list[tuple[str, Omitted | None]] = []
    _walk(body, "", ignored)
    paths = dict.fromkeys(path for path, item in ignored if not isinstance(item, ImagePart))
    names = []
    for path in islice(paths, _MAX_IGNORED_FIELDS):
        name = quote(path, safe="[]")[:_MAX_IGNORED_FIELD_CHARACTERS]
        names.append(name or '""')  # A JSON key may be the empty string.
    if len(paths) > _MAX_IGNORED_FIELDS:
        names.append("...")

    return IgnoredFields(
        header=", ".join(names),
        omitted_characters=sum(item.characters for _, item in ignored if item),
        images=[item for _, item in ignored if isinstance(item, ImagePart)],
    )


def _walk(body: Body, prefix: str, ignored: list[tuple[str, Omitted | None]]) -> None:
    """Append the path of everything that is ignored, with its placeholder if it is an omitted item of a list.

    The placeholder is None for a field. Each `ImagePart` gets its `path` here.
    """
    if body.__pydantic_extra__:
        ignored += [(prefix + key[:_MAX_IGNORED_FIELD_CHARACTERS], None) for key in body.__pydantic_extra__]
    for name, value in body.__dict__.items():
        # Most values are empty or strings. Checking for a pydantic class is slow, so it comes last.
        if not value or type(value) is str:
            continue
        if isinstance(value, list):
            if not isinstance(value[0], int):  # Token ids can be many.
                _walk_list(value, f"{prefix}{name}[].", ignored)
        elif isinstance(value, Omitted):
            ignored.append((prefix + name, None))
        elif isinstance(value, Body):
            _walk(value, f"{prefix}{name}.", ignored)


def _walk_list(items: list[object], prefix: str, ignored: list[tuple[str, Omitted | None]]) -> None:
    for item in items:
        if isinstance(item, Body):
            _walk(item, prefix, ignored)
        elif isinstance(item, Omitted):
            path = prefix + item.type
            if isinstance(item, ImagePart):
                item.path = path
                ignored += [(prefix + option, None) for option in item.options]
            ignored.append((path, item))
