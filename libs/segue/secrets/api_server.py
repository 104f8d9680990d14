"""Read and create Secrets through the Kubernetes API, as the ServiceAccount of the chart's Job."""

from __future__ import annotations

import base64
import json
import ssl
import time
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from segue.backoff import Backoff
from segue.secrets.definitions import Manifest, Secret, SecretsError, secret_manifest
from segue.service.logs import get_logger

log = get_logger(__name__)

_REQUEST_TIMEOUT_S = 10.0
_BACKOFF = Backoff(initial_s=0.1, max_s=5.0)
# These statuses are retried, because `kubectl apply` may start the pod before its RoleBinding takes effect.
_DENIED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class ApiServer:
    """A `reconcile.SecretStore` for the pod's namespace. A `Secret` is a dict of keys and their decoded values.

    Errors give the HTTP status but not the response's body, in which an admission webhook may quote the Secret.

    Args:
        host: A DNS name or an IP address, without brackets.
        port: The HTTPS port.
        service_account: The folder with the files `token`, `ca.crt` and `namespace`.
        timeout_s: Time from now after which a failed request raises `SecretsError` instead of being retried.

    Raises:
        OSError: If `ca.crt` or `namespace` cannot be read.
    """

    def __init__(self, host: str, port: int, service_account: Path, timeout_s: float) -> None:
        self._host = host
        self._port = port
        self._token_file = service_account / "token"
        self._namespace = (service_account / "namespace").read_text().strip()
        self._path = f"/api/v1/namespaces/{self._namespace}/secrets"
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.load_verify_locations(service_account / "ca.crt")
        self._deadline = time.monotonic() + timeout_s

    def get(self, name: str) -> Secret | None:
        """Return the Secret, or None if it does not exist."""
        body = self._request("GET", f"{self._path}/{name}", name, none_on=HTTPStatus.NOT_FOUND)
        if body is None:
            return None
        return {key: base64.b64decode(value or "") for key, value in json.loads(body).get("data", {}).items()}

    def create(self, name: str, secret: Secret) -> Secret:
        """Store the Secret unless one of that name exists, and return the stored one."""
        manifest = secret_manifest(name, secret, self._namespace)
        if self._request("POST", self._path, name, none_on=HTTPStatus.CONFLICT, manifest=manifest) is not None:
            log.info("created Secret", name=name)
            return secret
        stored = self.get(name)
        if stored is None:
            raise SecretsError(f"Secret {name} was deleted while the Job ran; run the Job again")
        return stored

    def _request(
        self, method: str, path: str, name: str, *, none_on: HTTPStatus, manifest: Manifest | None = None
    ) -> bytes | None:
        """Return the response's body, or None if its status is `none_on`. Transient failures are retried."""
        failures = 0
        while True:
            try:
                status, body = self._send(method, path, manifest)
            except (OSError, HTTPException) as error:
                reason = error if isinstance(error, OSError) else type(error).__name__
                problem = f"API server unavailable at {self._host} port {self._port} ({reason})"
                remedy = "check that the NetworkPolicies let this pod reach it"
            else:
                if status in (HTTPStatus.OK, HTTPStatus.CREATED):
                    return body
                if status == none_on:
                    return None
                problem = f"{method} of Secret {name} failed with HTTP {status}"
                remedy = "check the API server and its admission policies"
                if status in _DENIED:
                    remedy = "check the Job's Role and RoleBinding, and the namespace's quota and admission policies"
                elif status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.TOO_MANY_REQUESTS:
                    raise SecretsError(f"{problem}; {remedy}")
            failures += 1
            delay_s = _BACKOFF.delay_s(failures)
            if time.monotonic() + delay_s > self._deadline:
                raise SecretsError(f"{problem}; {remedy}")
            log.warning("request failed; retrying", error=problem, delay_s=delay_s)
            time.sleep(delay_s)

    def _send(self, method: str, path: str, manifest: Manifest | None) -> tuple[int, bytes]:
        token = self._token_file.read_text().strip()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection = HTTPSConnection(self._host, self._port, timeout=_REQUEST_TIMEOUT_S, context=self._tls)
        with closing(connection):
            connection.request(method, path, json.dumps(manifest) if manifest else None, headers)
            response = connection.getresponse()
            return response.status, response.read()
