"""Authenticate API keys, map them to tenants, and follow changes to the keys file.

A tenant's salt is derived from the tenant id and the cluster's secret (`segue.continuation.tenancy`), so rotating keys
keeps the cache. Salts are never logged or sent to clients.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from segue.continuation.tenancy import DEFAULT_TENANT, cache_salt_digest, salt
from segue.counters import gauge
from segue.secrets.api_keys import KEY_ID_DIGITS, key_digest
from segue.service.logs import get_logger
from segue_ingress.errors import ApiError
from segue_ingress.tenants.keys_file import KeysFile, KeysFileError, Limits, format_time, parse, read_text
from segue_ingress.tenants.quota import Quota, RateLimitCounters

_RELOAD_INTERVAL_S = 1.0

log = get_logger(__name__)


@dataclass(frozen=True)
class Tenant:
    """The owner of a request.

    Attributes:
        salt: The secret that isolates the tenant's KV cache.
        key_id: The id of the key that the request sent.
        models: The value of `Limits.models` when the request was authenticated.
        memory_only: The value of `Limits.memory_only` at that time.
        cache_salt: The digest of the request's `cache_salt`, or empty if it has none. It must be in the key of whatever
            is cached about a prompt. It must not select a table or a budget, because clients can vary it at will.
    """

    id: str
    salt: str = field(repr=False)
    key_id: str | None = field(default=None, compare=False)
    models: tuple[str, ...] | None = field(default=None, compare=False)
    cache_salt: str = field(default="", repr=False, compare=False)
    memory_only: bool = field(default=False, compare=False)

    def with_cache_salt(self, cache_salt: str | None) -> Tenant:
        """Return the tenant of a request whose body has this `cache_salt`."""
        return self if cache_salt is None else replace(self, cache_salt=cache_salt_digest(self.salt, cache_salt))


@dataclass
class KeyCounters:
    """Exported as `segue_ingress_keys_*`."""

    stale: int = gauge("1 while the keys file is unusable and the last valid keys stay in use")


class Tenants:
    """The tenants of all configured API keys, and their quotas.

    Args:
        secret: The cluster's secret.
        path: The keys file. None disables authentication and assigns every request to tenant `default`. A file
            without keys admits no request.
        clock: Returns monotonic seconds for the rate limits.

    Raises:
        IdentityError: If the secret is not 32 bytes long.
        KeysFileError: If the file is unreadable or invalid.
    """

    def __init__(self, secret: bytes, path: Path | None, clock: Callable[[], float] = time.monotonic) -> None:
        self.key_counters = KeyCounters()
        self.rate_limit_counters = RateLimitCounters()
        self._secret = secret
        self._path = path
        self._default = Tenant(DEFAULT_TENANT, salt(DEFAULT_TENANT, secret))
        # Comparing digests keeps the lookup time from revealing how much of a guessed key is correct.
        self._by_key_digest: dict[str, Tenant] = {}
        # A quota outlives its tenant's keys, so revoking a key and creating another does not reset the usage.
        self._quotas: dict[str, Quota] = defaultdict(lambda: Quota(self.rate_limit_counters, clock))
        self._tenant_count = 1
        self._file = KeysFile(keys={}, limits={}, plaintext_keys=0)
        self._applied_text = ""  # The content of the file whose keys are in use.
        self._reported_problem = ""  # Why the latest reload failed, so that it is logged only once.
        if path is not None:
            self._applied_text = read_text(path)
            self._apply(parse(path, self._applied_text))

    def authenticate(self, authorization: str | None, x_api_key: str | None = None) -> Tenant:
        """Return the tenant for a request's Authorization and x-api-key headers.

        Some clients fill one header with a placeholder, so either may hold the key; Authorization is tried first.
        Without a keys file any header is accepted, because clients always send one.

        Raises:
            ApiError: 401 if the key is missing, unknown or expired.
        """
        if self._path is None:
            return self._default
        scheme, _, token = (authorization or "").partition(" ")
        bearer = token.strip() if scheme.lower() == "bearer" else None
        keys = [key for key in (bearer, x_api_key) if key]
        problem = "is unknown or revoked" if keys else "is missing"
        for digest in map(key_digest, keys):
            if self._file.has_expired(digest):
                problem = f"expired at {format_time(self._file.expiries[digest])}"
            elif digest in self._by_key_digest:
                return self._by_key_digest[digest]

        message = f"The API key {problem}: send a valid one as `Authorization: Bearer KEY` or `x-api-key: KEY`."
        raise ApiError(401, message, code="invalid_api_key")

    def by_id(self, tenant_id: str) -> Tenant:
        """Return a tenant whose request was authenticated earlier, even if its keys have since been revoked."""
        return Tenant(tenant_id, salt(tenant_id, self._secret))

    def quota(self, tenant: Tenant) -> Quota:
        return self._quotas[tenant.id]

    def are_several(self) -> bool:
        """Return whether more than one tenant can send requests."""
        return self._tenant_count > 1

    def limits(self, tenant: Tenant) -> Limits:
        return self._file.limits_of(tenant.id)

    async def run(self) -> None:
        """Reload the keys file periodically until cancelled.

        Reading the path and comparing the content notices every kind of update, including the symlink swap with which
        Kubernetes updates a Secret. File notifications and modification times do not.
        """
        while True:
            await asyncio.sleep(_RELOAD_INTERVAL_S)
            await self.reload()

    async def reload(self) -> None:
        """Apply the keys file if it has changed. If it is unusable, keep the current keys and log the problem once."""
        if self._path is None:
            return
        problem = ""
        try:
            text = await asyncio.to_thread(read_text, self._path)
            if text != self._applied_text:
                self._apply(await asyncio.to_thread(parse, self._path, text))
                self._applied_text = text
        except KeysFileError as error:
            problem = str(error)
            if problem != self._reported_problem:
                log.error("the last valid API keys stay in use", reason=problem, remedy="correct the keys file")
        self._reported_problem = problem
        self.key_counters.stale = 1 if problem else 0

    def _apply(self, file: KeysFile) -> None:
        tenants = {}
        for name in set(file.keys.values()):
            limits = file.limits_of(name)
            tenants[name] = Tenant(name, salt(name, self._secret), models=limits.models, memory_only=limits.memory_only)
        self._by_key_digest = {
            digest: replace(tenants[name], key_id=digest[:KEY_ID_DIGITS]) for digest, name in file.keys.items()
        }
        self._tenant_count = len(tenants)
        self._file = file
        for name in tenants:
            self._quotas[name].set_limits(file.limits_of(name))
        log.info("API keys loaded", path=str(self._path), keys=len(file.keys), tenants=len(tenants))
        if file.limited_tenants_without_keys:
            log.warning(
                "the keys file has limits for tenants that have no key",
                tenants=",".join(file.limited_tenants_without_keys),
                remedy="spell each id in `limits` as in `keys`, or delete its table",
            )
        if file.plaintext_keys:
            remedy = "any change made with `segue keys` replaces them with their digests"
            log.warning("the keys file contains plaintext API keys", count=file.plaintext_keys, remedy=remedy)
