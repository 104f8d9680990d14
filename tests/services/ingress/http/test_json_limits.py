"""`measure_json` skips images in base64, and nothing that is expensive to parse can pass as one."""

from __future__ import annotations

import base64
import json
import random
import sys

import pytest

from segue_ingress.errors import ApiError
from segue_ingress.http import json_limits
from segue_ingress.http.json_limits import MAX_NODES, measure_json
from tests.services.ingress.support.hostile import ENCODERS

IMAGE = base64.b64encode(random.Random(0).randbytes(30_000)).decode()


@pytest.mark.parametrize("encoder", ENCODERS)
def test_images_are_skipped_and_an_emoji_elsewhere_does_not_widen_them(encoder: str) -> None:
    raw = ENCODERS[encoder]({"text": "😀", "images": [IMAGE] * 3})
    assert json.loads(json_limits._empty_long_strings(raw)) == {"text": "😀", "images": [""] * 3}
    size = measure_json(raw)
    assert size.width == 4 and 3 * len(IMAGE) < size.parsed_text < len(raw) + 100


@pytest.mark.parametrize("ensure_ascii", [False, True])
@pytest.mark.parametrize("text", [f"😀{IMAGE}", f"{IMAGE}ā", f'😀"{IMAGE}"', f'{IMAGE}"😀'], ids=range(4))
def test_one_wide_character_widens_its_whole_string(text: str, ensure_ascii: bool) -> None:
    size = measure_json(json.dumps({"a": text}, ensure_ascii=ensure_ascii).encode())
    assert size.parsed_text == pytest.approx(sys.getsizeof(text), abs=100)


@pytest.mark.parametrize("before", ['"a":', '"a" :', '"a"\n:', '"a":["b",', '"a":[["b"],', '"a":[{"b":"c"},'])
def test_small_values_between_two_strings_are_counted(before: str) -> None:
    with pytest.raises(ApiError, match="arrays"):
        measure_json(("{" + before + json.dumps([[]] * MAX_NODES) + ',"z"').encode())


@pytest.mark.parametrize("unit", ['"', "😀"])
def test_only_images_may_fill_a_large_body(monkeypatch: pytest.MonkeyPatch, unit: str) -> None:
    monkeypatch.setattr(json_limits, "MAX_SCANNED_BYTES", len(IMAGE))
    assert measure_json(json.dumps({"a": [IMAGE] * 3}).encode())
    with pytest.raises(ApiError, match="apart from images"):
        measure_json(json.dumps({"a": unit * len(IMAGE)}).encode())


def test_skipping_never_changes_the_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(0)
    characters = [*'"\\,:]}[{ /é😀', "\\u", *["abc"] * 8]

    def value(depth: int) -> object:
        if depth < 3 and rng.random() < 0.5:
            return rng.choice([[value(depth + 1), 12_345, value(depth + 1)], {str(value(3)): value(depth + 1)}])
        return "".join(rng.choices(characters, k=rng.randrange(6)))

    bodies = [json.dumps({"a": value(0)}, indent=rng.choice([None, 1])).encode() for _ in range(500)]
    expected = list(map(measure_json, bodies))
    monkeypatch.setattr(json_limits, "_LONG_STRING_BYTES", 3)
    assert sum(json_limits._empty_long_strings(raw) != raw for raw in bodies) > 100
    assert list(map(measure_json, bodies)) == expected


@pytest.mark.parametrize("strings", [MAX_NODES + 1, 2 * MAX_NODES])
def test_too_many_strings_are_refused_with_their_number(strings: int) -> None:
    with pytest.raises(ApiError, match=f"has {strings} JSON keys and strings"):
        measure_json(json.dumps({"a": [""] * (strings - 1)}).encode())
