"""Entry point for `python -m segue_worker`."""

from segue.service.lifecycle import main
from segue_worker.server import build
from segue_worker.settings import WorkerSettings

if __name__ == "__main__":
    main(WorkerSettings, build)
