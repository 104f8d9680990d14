"""Handlers for GET /v1/models and GET /v1/models/{name}."""

from __future__ import annotations

from segue_ingress.http.endpoint import Exchange, JsonResponse
from segue_ingress.inference.context import ApiContext
from segue_ingress.upstream.model_directory import ListedModel


async def list_models(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """List the models that this ingress serves."""
    api.authenticate(exchange)
    return JsonResponse({"object": "list", "data": [_model_object(model) for model in api.directory.list_models()]})


async def get_model(api: ApiContext, exchange: Exchange) -> JsonResponse:
    """Describe the served model that has this name or alias."""
    api.authenticate(exchange)
    model = await api.directory.find_listed(exchange.request.path_params["name"])
    return JsonResponse(_model_object(model))


def _model_object(model: ListedModel) -> dict[str, object]:
    return {
        "id": model.name,
        "object": "model",
        "created": model.first_seen_s,
        "owned_by": "segue",
        "root": model.name,
        "max_model_len": model.max_context,
        "segue": {
            "max_context": model.max_context,
            "fingerprints": list(model.fingerprints),
            "aliases": list(model.aliases),
        },
    }
