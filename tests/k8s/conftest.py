from __future__ import annotations

from collections.abc import Iterator

import pytest

from segue_cli.embedded.binaries import BinaryNotFoundError, find
from tests.k8s.control_plane import API_SERVER, ControlPlane, control_plane


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    try:
        find(API_SERVER)
    except BinaryNotFoundError as error:
        pytest.skip(f"unsupported here: {error}")
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running
