"""Run the router service with `python -m segue_router`."""

from segue.service.lifecycle import main
from segue_router.server import build
from segue_router.settings import RouterSettings

if __name__ == "__main__":
    main(RouterSettings, build)
