"""Run the router service with `python -m segue_router`."""

import gc

from segue.service.lifecycle import main
from segue_router.server import build
from segue_router.settings import RouterSettings

if __name__ == "__main__":
    # At the default of 700, the short-lived objects of 200 workers' heartbeats cause a full collection every 20 s.
    gc.set_threshold(10_000)
    main(RouterSettings, build)
