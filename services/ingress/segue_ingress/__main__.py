"""Run the ingress service with `python -m segue_ingress`."""

from segue.service.lifecycle import main
from segue_ingress.server import build
from segue_ingress.settings import IngressSettings

if __name__ == "__main__":
    main(IngressSettings, build)
