"""The program of the chart's Job: create the missing Secrets in the pod's namespace (docs/deploy.md, "Secrets")."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from segue.secrets.api_server import ApiServer
from segue.secrets.definitions import SecretsError
from segue.secrets.reconcile import create_missing
from segue.service import logs

log = logs.get_logger("segue.secrets")

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT_S = 120.0


def main(service_account: Path = _SERVICE_ACCOUNT) -> None:
    # PID 1 ignores signals that have no handler. The status is nonzero so that the Job does not count as complete.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    logs.configure("secrets", "info", "json")
    try:
        create_missing(_connect(service_account))
    except SecretsError as error:
        log.error("cannot create the Secrets", error=str(error))
        sys.exit(1)
    log.info("all Secrets that the pods need exist")


def _connect(service_account: Path) -> ApiServer:
    try:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        return ApiServer(host, port, service_account, _TIMEOUT_S)
    except (KeyError, OSError) as error:
        raise SecretsError(
            f"no in-cluster configuration ({error}); run this in a pod with automountServiceAccountToken, "
            "or use `segue secrets`"
        ) from None


if __name__ == "__main__":
    main()
