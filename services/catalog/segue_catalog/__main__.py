"""Run the catalog service with `python -m segue_catalog`."""

from segue.service.lifecycle import main
from segue_catalog.server import build
from segue_catalog.settings import CatalogSettings

if __name__ == "__main__":
    main(CatalogSettings, build)
