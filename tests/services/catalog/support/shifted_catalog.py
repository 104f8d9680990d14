"""Run the catalog service with a fast upkeep, and with a clock that is ahead by the size of a file, in hours."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from segue.service.lifecycle import main
from segue_catalog import server
from segue_catalog.facts.schema import MS_PER_HOUR
from segue_catalog.gc import upkeep
from segue_catalog.settings import CatalogSettings

if __name__ == "__main__":
    shift = Path(os.environ["CLOCK_SHIFT_FILE"])
    server.create_servicer = partial(
        server.create_servicer, now_ms=lambda: server.unix_ms() + shift.stat().st_size * MS_PER_HOUR
    )
    upkeep.TICK_S = 0.1
    main(CatalogSettings, server.build)
