"""The link of the dashboard of `segue up`."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

from segue_cli.dashboard import link


def test_a_state_folder_keeps_its_link_unless_another_program_has_the_port(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with patch.object(link, "port_is_free", return_value=True):
        first = link.lasting_link(tmp_path)
        assert link.lasting_link(tmp_path) == first
        assert link.lasting_link(tmp_path / "other").token != first.token
    assert first.token not in (tmp_path / "tenant.secret").read_text()

    with patch.object(link, "port_is_free", return_value=False):
        moved = link.lasting_link(tmp_path)
    assert moved.port == 0 and moved.token != first.token
