"""Model variants, identified by fingerprint, and the served names that map to them.

As in the protos, a model is one variant. A served name is the model name that clients request. It lists fingerprints in
order of preference. Registering a worker appends to the list; SetName replaces it.

Of a model's fields, only `max_context` and `weights_hash` may change after its first registration. An edit of
config.json that does not affect the results changes the weights hash, but not the fingerprint.

The tokenizer and chat template belong to a name's workers and not to a fingerprint, because they do not affect the KV
cache of given token ids. Each worker's `Endpoint` message names its bundle. Each name also keeps a fallback bundle in
etcd, so that ingresses can still tokenize while the name has no worker.

Workers of one variant can have different context lengths (`max_context` in registration.proto). A variant without
workers has the longest that was ever registered, so that routers let its streams wait for a worker to return.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from cachetools import LRUCache

from segue.continuation.chunking import CHUNK_TOKENS
from segue.continuation.layout import OpaqueGroup
from segue.contracts.v1 import registration_pb2
from segue.protocol.catalog_facts import Model
from segue.protocol.wire.convert import from_proto
from segue.service.version import BUILD
from segue_catalog.errors import InvalidRequestError, ModelMismatchError, UnknownModelError, UnknownNameError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.etcd.transaction import Delete, Exists, Get, GetPrefix, KeyValue, Put
from segue_catalog.facts.schema import Keys, encode_json, encode_proto
from segue_catalog.facts.validation import check_hex, check_served_name

MAX_MODELS_PER_NAME = 64  # SetName checks all of them in one transaction.
_IMMUTABLE_FIELDS = ("groups", "chunk_tokens", "variant", "vocab_size")
_CACHED_MODELS = 1_024
_MAX_BUNDLES_PER_NAME = 4


def check_model(model: registration_pb2.Model) -> None:
    """Raise `InvalidRequestError` if the model cannot be registered."""
    check_hex("fingerprint", model.fingerprint)
    names = [group.name for group in model.groups]
    if len(set(names)) != len(names) or not all(names):
        raise InvalidRequestError("groups", names, "expected distinct, non-empty group names")
    for group in model.groups:
        # An opaque group stores the engine's pages as raw bytes. Its name must spell out their sizes, as in
        # `full-raw-p784-b51380224` for full attention with 784 tokens and 51,380,224 bytes per page.
        is_opaque = bool(group.page_tokens or group.page_bytes)
        if is_opaque and not _name_matches_pages(group):
            raise InvalidRequestError("groups", group.name, "expected the name to match the window and the page sizes")

    # A group's page size determines its chunk length. A model without groups has the default length.
    lengths = {group.chunking.chunk_tokens for group in from_proto(Model, model).groups} or {CHUNK_TOKENS}
    if len(lengths) > 1:
        raise InvalidRequestError("groups", names, "expected groups with one chunk length")
    if model.chunk_tokens not in lengths:
        raise InvalidRequestError("chunk_tokens", model.chunk_tokens, f"expected {min(lengths)} for these groups")


def _name_matches_pages(group: registration_pb2.LayerGroup) -> bool:
    """Return whether a group's name implies the same pages as its fields. Stored objects carry only the name."""
    if not group.page_tokens or not group.page_bytes:
        return False
    window = group.window or None  # Full attention is 0 in the message, and None in an `OpaqueGroup`.
    return group.name == OpaqueGroup(window, group.page_tokens, group.page_bytes).name


def decode_model(stored: KeyValue) -> Model:
    return from_proto(Model, registration_pb2.Model.FromString(stored.value))


def encode_model(model: registration_pb2.Model, stored: KeyValue | None) -> bytes:
    """Return the etcd value that registers `model` in place of the stored one, with the longer of their contexts.

    Raises:
        ModelMismatchError: If an immutable field differs from the stored model.
    """
    if stored is None:
        return encode_proto(model)
    registered = registration_pb2.Model.FromString(stored.value)
    for field in _IMMUTABLE_FIELDS:
        if getattr(registered, field) != getattr(model, field):
            raise ModelMismatchError(model.fingerprint, field)
    registered.weights_hash = model.weights_hash
    registered.max_context = max(registered.max_context, model.max_context)
    return encode_proto(registered)


def encode_extended_name(
    name: str, fingerprints: Sequence[str], stored: KeyValue | None, in_use: Collection[str]
) -> bytes:
    """Return the etcd value of a served name after appending the fingerprints that it does not list yet.

    If the list gets too long, fingerprints that are neither `in_use` by a worker nor among `fingerprints` are dropped,
    starting at its front. With a limit of three, [a, b, c] plus d gives [a, c, d] if a worker still serves a.
    """
    listed = json.loads(stored.value) if stored else []
    merged = list(dict.fromkeys([*listed, *fingerprints]))  # This removes duplicates and keeps the order.
    unused = [fingerprint for fingerprint in listed if fingerprint not in in_use and fingerprint not in fingerprints]
    overflow = max(0, len(merged) - MAX_MODELS_PER_NAME)
    for fingerprint in unused[:overflow]:
        merged.remove(fingerprint)
    if len(merged) > MAX_MODELS_PER_NAME:
        raise InvalidRequestError(
            "name", name, f"expected at most {MAX_MODELS_PER_NAME} models with workers per name; use another name"
        )
    return encode_json(merged)


def encode_fallback_bundle(endpoint: registration_pb2.Endpoint, max_context: int) -> bytes:
    """Return the etcd value that keeps a worker's bundle and a name's context for when the name has no worker."""
    kept = registration_pb2.Endpoint(
        models=endpoint.models,
        names=endpoint.names[:1],  # The aliases belong to this name.
        bundle=endpoint.bundle,
        tokenizer=endpoint.tokenizer,
        aliases=endpoint.aliases,
        non_preemptible_features=endpoint.non_preemptible_features,
        max_context=max_context,
    )
    return encode_proto(kept)


def _most_used_bundles(name: str, endpoints: Iterable[registration_pb2.Endpoint]) -> list[registration_pb2.BundleRef]:
    """Return the bundles with the most workers, in that order. A rollout's first worker thus does not get all requests.

    Of two bundles with equally many workers, the one with the newest worker comes first. A bundle has its worker's
    aliases only if they stand for `name`.
    """

    def aliases_of(endpoint: registration_pb2.Endpoint) -> tuple[str, ...]:
        return tuple(endpoint.aliases) if name in endpoint.names[:1] else ()

    newest_first = sorted(endpoints, key=lambda endpoint: -endpoint.epoch)
    counts = Counter((endpoint.bundle, endpoint.tokenizer, aliases_of(endpoint)) for endpoint in newest_first)
    return [
        registration_pb2.BundleRef(digest=digest, tokenizer=tokenizer_hash, aliases=aliases)
        for (digest, tokenizer_hash, aliases), _ in counts.most_common(_MAX_BUNDLES_PER_NAME)
    ]


class RegisteredModels:
    """Reads registered models and manages served names."""

    def __init__(self, etcd: EtcdClient, keys: Keys) -> None:
        self._etcd = etcd
        self._keys = keys
        # Layer groups are immutable, so this cache needs no invalidation.
        self._models: LRUCache[str, Model] = LRUCache(_CACHED_MODELS)

    async def model(self, fingerprint: str) -> Model:
        """Return a registered model. Its `max_context` and `weights_hash` may be out of date.

        Raises:
            UnknownModelError: If the model is not registered.
        """
        if fingerprint not in self._models:
            stored = await self._etcd.get(self._keys.model(fingerprint))
            if stored is None:
                raise UnknownModelError([fingerprint])
            self._models[fingerprint] = decode_model(stored)
        return self._models[fingerprint]

    async def resolve_name(
        self, name: str, endpoints: Sequence[registration_pb2.Endpoint]
    ) -> registration_pb2.ResolveNameResponse:
        """Return the models behind a served name, with the contexts of the registered `endpoints`.

        Raises:
            UnknownNameError: If the name does not exist.
        """
        check_served_name(name)
        stored = await self._etcd.get(self._keys.name(name))
        if stored is None:
            raise UnknownNameError(name)
        result = await self._etcd.read([Get(self._keys.model(fingerprint)) for fingerprint in json.loads(stored.value)])
        live_contexts = _live_contexts(endpoints)
        models = [_describe_model(kv, live_contexts) for kvs in result.reads for kv in kvs]
        return registration_pb2.ResolveNameResponse(models=models)

    async def set_name(self, request: registration_pb2.SetNameRequest) -> registration_pb2.SetNameResponse:
        """Replace the models behind a served name, or delete the name if the list is empty.

        Raises:
            UnknownModelError: If a model is not registered.
        """
        check_served_name(request.name)
        fingerprints = list(request.fingerprints)
        if len(fingerprints) > MAX_MODELS_PER_NAME or len(set(fingerprints)) != len(fingerprints):
            raise InvalidRequestError(
                "fingerprints", fingerprints, f"expected at most {MAX_MODELS_PER_NAME}, without duplicates"
            )
        for fingerprint in fingerprints:
            check_hex("fingerprint", fingerprint)
        model_keys = [self._keys.model(fingerprint) for fingerprint in fingerprints]
        name_key = self._keys.name(request.name)
        # Rewriting `names_version` stops a running garbage collection from deleting a model that the name has gained.
        update = [Put(name_key, encode_json(fingerprints)), Put(self._keys.names_version, b"")]
        deletion = [Delete(name_key), Delete(self._keys.bundle(request.name))]
        result = await self._etcd.transact(
            compare=[Exists(key) for key in model_keys],
            success=update if fingerprints else deletion,
            failure=[Get(key) for key in model_keys],
        )
        if not result.succeeded:
            unknown = [fingerprint for fingerprint, kvs in zip(fingerprints, result.reads, strict=True) if not kvs]
            raise UnknownModelError(unknown)
        return registration_pb2.SetNameResponse()

    async def list_models(self, endpoints: Sequence[registration_pb2.Endpoint]) -> registration_pb2.ListModelsResponse:
        """Return all served names and models from one snapshot, with the bundles and contexts of `endpoints`."""
        keys = self._keys
        result = await self._etcd.read([GetPrefix(keys.names), GetPrefix(keys.models), GetPrefix(keys.bundles)])
        names, models, bundles = result.reads
        fallbacks = {kv.key: registration_pb2.Endpoint.FromString(kv.value) for kv in bundles}
        workers_by_fingerprint = defaultdict(list)
        for endpoint in endpoints:
            if endpoint.bundle:
                for fingerprint in endpoint.models:
                    workers_by_fingerprint[fingerprint].append(endpoint)

        live_contexts = _live_contexts(endpoints)
        response = registration_pb2.ListModelsResponse(models=[_describe_model(kv, live_contexts) for kv in models])
        response.build = BUILD
        variant_contexts = {model.fingerprint: model.max_context for model in response.models}
        for kv in names:
            name = kv.key.removeprefix(keys.names).decode()
            fingerprints = json.loads(kv.value)
            workers = [endpoint for fingerprint in fingerprints for endpoint in workers_by_fingerprint[fingerprint]]
            fallback = fallbacks.get(keys.bundle(name))
            served = _describe_name(name, fingerprints, workers, fallback)
            served.max_context = _name_context(fingerprints, live_contexts, fallback, variant_contexts)
            response.names.append(served)
        return response


def _live_contexts(endpoints: Iterable[registration_pb2.Endpoint]) -> dict[str, int]:
    """Return the longest context among each variant's workers, by fingerprint."""
    contexts: dict[str, int] = {}
    for endpoint in endpoints:
        for fingerprint in endpoint.models:
            contexts[fingerprint] = max(endpoint.max_context, contexts.get(fingerprint, 0))
    return contexts


def _describe_model(stored: KeyValue, live_contexts: Mapping[str, int]) -> registration_pb2.Model:
    """Return a stored variant, with the context of its workers if it has any."""
    model = registration_pb2.Model.FromString(stored.value)
    model.max_context = live_contexts.get(model.fingerprint) or model.max_context
    return model


def _name_context(
    fingerprints: Sequence[str],
    live_contexts: Mapping[str, int],
    fallback: registration_pb2.Endpoint | None,
    variant_contexts: Mapping[str, int],
) -> int:
    """Return a name's context from the first source that has one: its workers, its fallback bundle or its variants."""
    context = max(live_contexts.get(fingerprint, 0) for fingerprint in fingerprints)
    if not context and fallback and set(fallback.models) & set(fingerprints):
        context = fallback.max_context
    return context or max(variant_contexts.get(fingerprint, 0) for fingerprint in fingerprints)


def _describe_name(
    name: str,
    fingerprints: Sequence[str],
    workers: Sequence[registration_pb2.Endpoint],
    fallback: registration_pb2.Endpoint | None,
) -> registration_pb2.ServedName:
    """Return a served name with the bundles that an ingress may use for it.

    The bundles come from the first of these sources that exists:

    1. The workers that have registered under this name.
    2. The name's fallback bundle, if its worker served one of the name's current variants.
    3. The workers that serve the same variants under another name, at which SetName has pointed this name.

    Args:
        name: The served name.
        fingerprints: Its variants.
        workers: The registered workers that serve any of these variants, under whichever name.
        fallback: The name's fallback bundle, with the variants and features of the worker that it came from.
    """
    own_workers = [worker for worker in workers if name in worker.names]
    if not own_workers and fallback and set(fallback.models) & set(fingerprints):
        own_workers = [fallback]

    # A request can run on any of the `workers`. If there are none, the fallback supplies the features.
    feature_sources = workers or own_workers
    features = {feature for worker in feature_sources for feature in worker.non_preemptible_features}
    return registration_pb2.ServedName(
        name=name,
        fingerprints=fingerprints,
        bundles=_most_used_bundles(name, own_workers or workers),
        has_workers=bool(workers),
        non_preemptible_features=sorted(features),
    )
