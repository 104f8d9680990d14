"""The process-wide dependencies of the API's request handlers."""

from __future__ import annotations

from dataclasses import dataclass

from services.ingress.http.endpoint import Exchange, HttpContext
from services.ingress.tenants import Tenant, Tenants
from services.ingress.text.token_cache import TokenCache
from services.ingress.upstream.model_directory import ModelDirectory
from services.ingress.upstream.router_client import RouterClient


@dataclass(kw_only=True)
class ApiContext(HttpContext):
    """Built once at startup and passed to every handler as its first argument."""

    directory: ModelDirectory
    router_client: RouterClient
    token_cache: TokenCache
    tenants: Tenants
    not_ready_reason: str | None = "starting"
    """The reason that `/readyz` reports, or None while the ingress is ready."""

    def authenticate(self, exchange: Exchange) -> Tenant:
        """Return the tenant that owns the request's API key.

        Raises:
            ApiError: 401 if keys are configured and this one is missing or unknown.
        """
        return self.tenants.authenticate(exchange.request.headers.get("authorization"))
