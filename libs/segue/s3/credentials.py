"""The standard AWS credential chain, as a provider for the `minio` package.

botocore finds, caches and renews the credentials. Its calls can block on the network and take no deadline, so they run
on a separate thread, one at a time.

A request starts such a lookup if none is running and the last one began at least `_LOOKUP_INTERVAL_S` ago. It does not
wait for the result, unless the latest credentials are missing or older than `_MAX_AGE_S`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

from minio.credentials.credentials import Credentials
from minio.credentials.providers import Provider

from segue.s3.errors import CredentialsMissingError, CredentialsUnavailableError

_LOOKUP_INTERVAL_S = 2.0
# botocore renews credentials minutes before they expire, so its answer stays valid for at least this long.
_MAX_AGE_S = 60.0
_STS_TIMEOUT_S = 5.0


class AwsCredentialChain(Provider):
    """Thread-safe credentials from the environment, web identity, AWS's files, a container agent or the EC2 instance.

    Args:
        region: The region of STS, unless the AWS configuration names one.
        max_wait_s: Returns how long the calling thread may wait for credentials.
    """

    def __init__(self, region: str, max_wait_s: Callable[[], float]) -> None:
        self._region = region
        self._max_wait_s = max_wait_s
        self._source: Any = None  # botocore's self-renewing credentials, once a lookup has found them.
        self._lock = threading.Lock()
        self._lookup: Future[Credentials] | None = None  # The running lookup, or else the last one.
        self._lookup_started_at = -math.inf
        self._latest: Credentials | None = None  # The result of the last successful lookup.
        self._latest_at = -math.inf

    def retrieve(self) -> Credentials:
        """Return recent credentials at once, or else wait for a lookup.

        Raises:
            CredentialsMissingError: If no source is configured.
            CredentialsUnavailableError: If the source fails or does not respond in time.
        """
        with self._lock:
            now = time.monotonic()
            is_due = now - self._lookup_started_at >= _LOOKUP_INTERVAL_S
            if self._lookup is None or (is_due and self._lookup.done()):
                self._lookup = Future()
                self._lookup_started_at = now
                # Unlike an executor's thread, a daemon thread cannot delay the process's exit.
                threading.Thread(target=self._look_up, args=(self._lookup,), name="s3-credentials", daemon=True).start()
            if self._latest is not None and now - self._latest_at < _MAX_AGE_S:
                return self._latest
            lookup = self._lookup
        if not wait([lookup], self._max_wait_s()).done:
            raise CredentialsUnavailableError("the lookup timed out")
        return lookup.result()

    def _look_up(self, result: Future[Credentials]) -> None:
        try:
            self._source = self._source or _find_source(self._region)
            if self._source is None:
                result.set_exception(CredentialsMissingError())
                return
            keys = self._source.get_frozen_credentials()
            credentials = Credentials(keys.access_key, keys.secret_key, keys.token)
        except Exception as error:  # Besides its own errors, botocore passes on those of files and parsers.
            result.set_exception(CredentialsUnavailableError(f"{type(error).__name__}: {error}"))
            return
        with self._lock:
            self._latest = credentials
            self._latest_at = time.monotonic()
        result.set_result(credentials)


def _find_source(region: str) -> Any:
    """Return botocore's self-renewing credentials from the first configured source, or None."""
    # The import is slow, and a process with static keys does not need it.
    from botocore.config import Config
    from botocore.httpsession import URLLib3Session
    from botocore.session import Session

    session = Session()
    session.set_config_variable("region", session.get_config_variable("region") or region)
    session.set_default_client_config(
        Config(connect_timeout=_STS_TIMEOUT_S, read_timeout=_STS_TIMEOUT_S, retries={"total_max_attempts": 2})
    )
    # botocore would send its request for the EC2 instance's credentials through `http_proxy`. It has no public way to
    # prevent that, so replace its HTTP session with one that uses no proxy.
    instance = session.get_component("credential_provider").get_provider("iam-role")
    instance._role_fetcher._session = URLLib3Session(timeout=session.get_config_variable("metadata_service_timeout"))
    return session.get_credentials()
