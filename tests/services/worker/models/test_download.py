"""The steps that all sources share: choosing the shards, the disk space, parallel fetching and hashing."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest.mock import Mock

import pytest

from segue.models.errors import ModelFilesError, SourceOutageError
from segue_worker.models.content import draft_weights_identity, unused_weights, weights_identity
from segue_worker.models.download import check_disk_space, download
from segue_worker.models.repository import WEIGHTS, WEIGHTS_INDEX, Repository
from segue_worker.models.source import resolve
from tests.services.worker.harness import TIMEOUT_S
from tests.services.worker.models.shards import shard, sharded_model

GIB = 1 << 30
FILES = sharded_model()
SHARDS = {name: len(body) for name, body in FILES.items() if name.endswith(".safetensors")}


def load(folder: Path, files: Mapping[str, bytes | None]) -> Path:
    """Write a model, without the files that are None, and return the folder that an engine would get."""
    folder.mkdir()
    for name, body in files.items():
        if body is not None:
            (folder / name).write_bytes(body)
    return resolve(str(folder), folder.parent / "cache", lambda *_: None)


def repository_that(
    folder: Path, before_fetch: Callable[[str], object] = lambda _: None, sizes: dict[str, int] = SHARDS
) -> Repository:
    class Scripted(Repository):
        def fetch(self, name: str, on_bytes: Callable[[int], None] = lambda _: None) -> None:
            before_fetch(name)
            (folder / name).write_bytes(FILES[name])

    return Scripted("model", folder, sizes)


@pytest.mark.parametrize("files", [FILES, {"config.json": b"{}", "tokenizer.json": b"{}", WEIGHTS: shard("tensor0")}])
@pytest.mark.parametrize(
    ("name", "body"),
    [
        pytest.param("consolidated.safetensors", shard("other"), id="another format"),
        pytest.param("consolidated.safetensors", b"version 1", id="Git LFS pointer"),
        pytest.param("old.safetensors", shard("tensor0"), id="backup"),
        pytest.param("._model.safetensors", bytes(4_096), id="macOS"),
    ],
)
def test_only_the_models_own_shards_are_hashed(tmp_path: Path, files: dict[str, bytes], name: str, body: bytes) -> None:
    folder = load(tmp_path / "extra", files | {name: body})
    assert weights_identity(folder) == weights_identity(load(tmp_path / "plain", files))
    assert unused_weights(folder) == (name,)


def test_without_an_index_every_visible_file_is_a_shard(tmp_path: Path) -> None:
    folder = load(tmp_path / "extra", FILES | {WEIGHTS_INDEX: None, "._0.safetensors": bytes(4_096)})
    assert weights_identity(folder) == weights_identity(load(tmp_path / "plain", FILES))


def test_the_hash_of_a_draft_model_covers_all_files_that_vllm_may_read(tmp_path: Path) -> None:
    plain = load(tmp_path / "plain", FILES)
    assert draft_weights_identity(plain) == weights_identity(plain)
    extra = load(tmp_path / "extra", FILES | {"consolidated.safetensors": shard("other")})
    assert draft_weights_identity(extra) != weights_identity(plain)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({WEIGHTS: shard("other")}, r"both model\.safetensors and the shards in .*, such as 0\.safetensors"),
        ({"2.safetensors": shard("tensor0")}, r"'tensor0' is in both 0\.safetensors and 2\.safetensors"),
    ],
)
def test_ambiguous_weights_are_refused_with_both_files(tmp_path: Path, change: dict[str, bytes], message: str) -> None:
    with pytest.raises(ModelFilesError, match=message):
        weights_identity(load(tmp_path / "model", FILES | change))


def test_an_index_that_was_left_beside_a_single_file_is_ignored(tmp_path: Path) -> None:
    assert load(tmp_path / "model", FILES | dict.fromkeys(SHARDS) | {WEIGHTS: shard("a")}) == tmp_path / "model"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"1.safetensors": FILES["1.safetensors"][:-1]}, r"1\.safetensors is truncated: it has \d+ bytes"),
        ({"1.safetensors": FILES["1.safetensors"][:20]}, r"1\.safetensors is truncated or not"),
        ({"1.safetensors": b""}, r"1\.safetensors is truncated or not"),
        ({"1.safetensors": None}, r"lacks the shard '1\.safetensors'"),
        ({WEIGHTS_INDEX: b'{"weight_map": {"a": "0.saf'}, r"index\.json of model .* is invalid"),
        (
            dict.fromkeys([*SHARDS, WEIGHTS_INDEX]) | {"model-00001-of-00002.safetensors": shard("a")},
            r"has model-00001-of-00002\.safetensors, but only 1 shards",
        ),
    ],
)
def test_incomplete_weights_are_named_before_an_engine_starts(
    tmp_path: Path, change: dict[str, bytes | None], message: str
) -> None:
    with pytest.raises(ModelFilesError, match=message):
        load(tmp_path / "model", FILES | change)


@pytest.mark.parametrize("name", ["../x.safetensors", "/x.safetensors", "sub/x.safetensors", "modeling.py"])
def test_an_index_cannot_name_code_or_another_folder(tmp_path: Path, name: str) -> None:
    (tmp_path / WEIGHTS_INDEX).write_text(json.dumps({"weight_map": {"a": name}}))
    with pytest.raises(ModelFilesError, match="lacks the shard"):
        repository_that(tmp_path, sizes={WEIGHTS_INDEX: 1, name: 1}).shards()


def test_shards_are_fetched_at_the_same_time(tmp_path: Path) -> None:
    together = threading.Barrier(len(SHARDS), timeout=TIMEOUT_S)
    hashed = download(repository_that(tmp_path, lambda _: together.wait()), SHARDS, lambda *_: None)
    assert [tensor.name for name in SHARDS for tensor in hashed[name]] == ["tensor0", "tensor1", "tensor2"]


def test_a_shard_is_hashed_while_others_are_on_their_way(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first_hashed = threading.Event()
    monkeypatch.setattr("segue_worker.models.download.tensor_identities", lambda _: first_hashed.set())

    def after_the_first(name: str) -> None:
        if name != "0.safetensors":
            assert first_hashed.wait(TIMEOUT_S)

    assert download(repository_that(tmp_path, after_the_first), SHARDS, lambda *_: None).keys() == SHARDS.keys()


def test_a_download_that_hangs_has_a_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("segue_worker.models.download.STALL_TIMEOUT_S", 0.01)
    ended = threading.Event()
    with pytest.raises(SourceOutageError, match=r"nothing of 0\.safetensors of model 'model' has arrived"):
        download(repository_that(tmp_path, lambda _: ended.wait()), SHARDS, lambda *_: None)
    ended.set()


def test_only_missing_shards_need_free_space_but_all_count_against_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=3 * GIB))
    shards = {"0.safetensors": 2 * GIB, "1.safetensors": 2 * GIB}
    repository = repository_that(tmp_path, sizes=shards)
    with pytest.raises(ModelFilesError, match=r"take 4\.0 GiB, but there is space for 3\.0 GiB.*disk\.modelGiB"):
        check_disk_space(repository, shards, None)
    (tmp_path / "0.safetensors").touch()
    check_disk_space(repository, shards, 4 * GIB)
    with pytest.raises(ModelFilesError, match=r"space for 3\.5 GiB"):
        check_disk_space(repository, shards, 7 * GIB // 2)
