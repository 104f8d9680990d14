"""The `segue.v1.Catalog` servicer. protos/segue/v1/catalog.proto documents each method.

A streaming method uses `aclosing`, so that its generator is cleaned up as soon as the client leaves.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from segue.contracts.v1 import (
    background_pb2,
    catalog_pb2_grpc,
    chunks_pb2,
    cleanup_pb2,
    decisions_pb2,
    images_pb2,
    maintenance_pb2,
    registration_pb2,
    responses_pb2,
)
from segue.s3.async_client import AsyncS3Client
from segue_catalog.api.status import RETRY_AFTER_S, rpc_scope
from segue_catalog.bundles import BundleStore
from segue_catalog.chunks.last_use import LastUseRecorder
from segue_catalog.chunks.listing import list_chunks
from segue_catalog.chunks.lookup import PrefixLookup
from segue_catalog.chunks.publish import Publisher
from segue_catalog.chunks.records import ChunkRecords
from segue_catalog.errors import CatalogUnavailableError
from segue_catalog.etcd.client import EtcdClient
from segue_catalog.facts.cleanup import Cleanup
from segue_catalog.facts.decisions import DecisionLog
from segue_catalog.facts.endpoints import EndpointWatcher
from segue_catalog.facts.models import RegisteredModels
from segue_catalog.facts.retention import Retentions
from segue_catalog.facts.schema import Keys
from segue_catalog.facts.workers import WorkerRegistrar
from segue_catalog.gc.collector import Collector
from segue_catalog.gc.upkeep import Upkeep
from segue_catalog.images import ImageStore
from segue_catalog.metrics import CatalogMetrics
from segue_catalog.responses.background import BackgroundResponses
from segue_catalog.responses.store import ResponseStore

# ruff: noqa: N802 - gRPC determines the method names


@dataclass(frozen=True, kw_only=True)
class CatalogServicer(catalog_pb2_grpc.CatalogServicer):
    """Forwards each call to the component that implements it.

    No call uses `etcd`, `keys`, `store` or `upkeep`. They are here for the server and for tests.
    """

    etcd: EtcdClient
    keys: Keys
    store: AsyncS3Client
    metrics: CatalogMetrics
    workers: WorkerRegistrar
    endpoint_watcher: EndpointWatcher
    models: RegisteredModels
    bundles: BundleStore
    records: ChunkRecords
    lookup: PrefixLookup
    publisher: Publisher
    cleanup: Cleanup
    last_use: LastUseRecorder
    retentions: Retentions
    collector: Collector
    upkeep: Upkeep
    decisions: DecisionLog
    responses: ResponseStore
    images: ImageStore
    background: BackgroundResponses

    # Workers and models

    async def Register(
        self, request: registration_pb2.RegisterRequest, context: Any
    ) -> registration_pb2.RegisterResponse:
        with rpc_scope(self.metrics, "Register"):
            return await self.workers.register(request)

    async def KeepAlive(
        self, request: registration_pb2.KeepAliveRequest, context: Any
    ) -> registration_pb2.KeepAliveResponse:
        with rpc_scope(self.metrics, "KeepAlive"):
            return await self.workers.keep_alive(request)

    async def Deregister(
        self, request: registration_pb2.DeregisterRequest, context: Any
    ) -> registration_pb2.DeregisterResponse:
        with rpc_scope(self.metrics, "Deregister"):
            return await self.workers.deregister(request)

    async def WatchEndpoints(
        self, request: registration_pb2.WatchEndpointsRequest, context: Any
    ) -> AsyncIterator[registration_pb2.EndpointMap]:
        with rpc_scope(self.metrics, "WatchEndpoints"):
            async with aclosing(self.endpoint_watcher.subscribe()) as maps:
                async for endpoint_map in maps:
                    yield endpoint_map
            # A subscription ends only at shutdown. The error makes the client subscribe again.
            raise CatalogUnavailableError("the catalog is shutting down", RETRY_AFTER_S)

    async def ResolveName(
        self, request: registration_pb2.ResolveNameRequest, context: Any
    ) -> registration_pb2.ResolveNameResponse:
        with rpc_scope(self.metrics, "ResolveName"):
            endpoint_map = await self.endpoint_watcher.current()
            return await self.models.resolve_name(request.name, endpoint_map.endpoints)

    async def SetName(self, request: registration_pb2.SetNameRequest, context: Any) -> registration_pb2.SetNameResponse:
        with rpc_scope(self.metrics, "SetName"):
            return await self.models.set_name(request)

    async def ListModels(
        self, request: registration_pb2.ListModelsRequest, context: Any
    ) -> registration_pb2.ListModelsResponse:
        with rpc_scope(self.metrics, "ListModels"):
            endpoint_map = await self.endpoint_watcher.current()
            return await self.models.list_models(endpoint_map.endpoints)

    async def PutBundle(
        self, request_iterator: AsyncIterator[registration_pb2.PutBundleRequest], context: Any
    ) -> registration_pb2.PutBundleResponse:
        with rpc_scope(self.metrics, "PutBundle"):
            return await self.bundles.put(request_iterator)

    async def GetBundle(
        self, request: registration_pb2.GetBundleRequest, context: Any
    ) -> AsyncIterator[registration_pb2.GetBundleResponse]:
        with rpc_scope(self.metrics, "GetBundle"):
            async with aclosing(self.bundles.get(request.digest)) as pieces:
                async for piece in pieces:
                    yield piece

    # Chunks

    async def Lookup(self, request: chunks_pb2.LookupRequest, context: Any) -> chunks_pb2.LookupResponse:
        with rpc_scope(self.metrics, "Lookup"):
            response = await self.lookup.longest_prefix(request)
            if request.verify_objects:  # The caller is a worker that will upload the objects that have no receipt.
                await self.publisher.remove_lost_receipts(response)
            return response

    async def Publish(self, request: chunks_pb2.PublishRequest, context: Any) -> chunks_pb2.PublishResponse:
        with rpc_scope(self.metrics, "Publish"):
            return await self.publisher.publish(request)

    async def ListChunks(self, request: chunks_pb2.ListChunksRequest, context: Any) -> chunks_pb2.ListChunksResponse:
        with rpc_scope(self.metrics, "ListChunks"):
            return await list_chunks(self.records, request)

    async def RecordUse(self, request: chunks_pb2.RecordUseRequest, context: Any) -> chunks_pb2.RecordUseResponse:
        with rpc_scope(self.metrics, "RecordUse"):
            return await self.last_use.record(request)

    # Maintenance

    async def SetRetention(
        self, request: maintenance_pb2.SetRetentionRequest, context: Any
    ) -> maintenance_pb2.SetRetentionResponse:
        with rpc_scope(self.metrics, "SetRetention"):
            return await self.retentions.set(request)

    async def CollectGarbage(
        self, request: maintenance_pb2.CollectGarbageRequest, context: Any
    ) -> AsyncIterator[maintenance_pb2.CollectGarbageResponse]:
        with rpc_scope(self.metrics, "CollectGarbage"):
            async with aclosing(self.collector.collect(request)) as messages:
                async for message in messages:
                    yield message

    async def Purge(
        self, request: maintenance_pb2.PurgeRequest, context: Any
    ) -> AsyncIterator[maintenance_pb2.PurgeResponse]:
        with rpc_scope(self.metrics, "Purge"):
            async with aclosing(self.collector.purge(request)) as messages:
                async for message in messages:
                    yield message

    async def Repair(
        self, request: maintenance_pb2.RepairRequest, context: Any
    ) -> AsyncIterator[maintenance_pb2.RepairResponse]:
        with rpc_scope(self.metrics, "Repair"):
            async with aclosing(self.collector.repair(request)) as messages:
                async for message in messages:
                    yield message

    async def Rebuild(
        self, request: maintenance_pb2.RebuildRequest, context: Any
    ) -> AsyncIterator[maintenance_pb2.RebuildResponse]:
        with rpc_scope(self.metrics, "Rebuild"):
            async with aclosing(self.collector.rebuild(request)) as messages:
                async for message in messages:
                    yield message

    # Cleanup of workers' caches

    async def GetCleanupRules(
        self, request: cleanup_pb2.GetCleanupRulesRequest, context: Any
    ) -> cleanup_pb2.CleanupRules:
        with rpc_scope(self.metrics, "GetCleanupRules"):
            return await self.cleanup.rules(request.known_version)

    async def ConfirmPurges(
        self, request: cleanup_pb2.ConfirmPurgesRequest, context: Any
    ) -> cleanup_pb2.ConfirmPurgesResponse:
        with rpc_scope(self.metrics, "ConfirmPurges"):
            await self.cleanup.confirm(request)
            return cleanup_pb2.ConfirmPurgesResponse()

    # Routing decisions

    async def AppendDecisions(
        self, request: decisions_pb2.AppendDecisionsRequest, context: Any
    ) -> decisions_pb2.AppendDecisionsResponse:
        with rpc_scope(self.metrics, "AppendDecisions"):
            return await self.decisions.append(request.records)

    async def ListDecisions(
        self, request: decisions_pb2.ListDecisionsRequest, context: Any
    ) -> decisions_pb2.ListDecisionsResponse:
        with rpc_scope(self.metrics, "ListDecisions"):
            return await self.decisions.list_page(request)

    async def GetDecision(
        self, request: decisions_pb2.GetDecisionRequest, context: Any
    ) -> decisions_pb2.GetDecisionResponse:
        with rpc_scope(self.metrics, "GetDecision"):
            return await self.decisions.get(request.request_id)

    # Stored responses

    async def PutResponse(
        self, request: responses_pb2.PutResponseRequest, context: Any
    ) -> responses_pb2.PutResponseResponse:
        with rpc_scope(self.metrics, "PutResponse"):
            return await self.responses.put(request)

    async def GetResponse(
        self, request: responses_pb2.GetResponseRequest, context: Any
    ) -> responses_pb2.GetResponseResponse:
        with rpc_scope(self.metrics, "GetResponse"):
            return await self.responses.get(request)

    async def DeleteResponse(
        self, request: responses_pb2.DeleteResponseRequest, context: Any
    ) -> responses_pb2.DeleteResponseResponse:
        with rpc_scope(self.metrics, "DeleteResponse"):
            return await self.responses.delete(request)

    async def GetResponseUsage(
        self, request: responses_pb2.GetResponseUsageRequest, context: Any
    ) -> responses_pb2.GetResponseUsageResponse:
        with rpc_scope(self.metrics, "GetResponseUsage"):
            return await self.responses.usage(request)

    # Images

    async def KeepImages(self, request: images_pb2.KeepImagesRequest, context: Any) -> images_pb2.KeepImagesResponse:
        with rpc_scope(self.metrics, "KeepImages"):
            return await self.images.keep(request)

    # Background responses

    async def RenewBackgroundLease(
        self, request: background_pb2.RenewBackgroundLeaseRequest, context: Any
    ) -> background_pb2.RenewBackgroundLeaseResponse:
        with rpc_scope(self.metrics, "RenewBackgroundLease"):
            return await self.background.renew_lease(request)

    async def ReleaseBackgroundLease(
        self, request: background_pb2.ReleaseBackgroundLeaseRequest, context: Any
    ) -> background_pb2.ReleaseBackgroundLeaseResponse:
        with rpc_scope(self.metrics, "ReleaseBackgroundLease"):
            return await self.background.release_lease(request)

    async def StartBackground(
        self, request: background_pb2.StartBackgroundRequest, context: Any
    ) -> background_pb2.StartBackgroundResponse:
        with rpc_scope(self.metrics, "StartBackground"):
            return await self.background.start(request)

    async def SyncBackground(
        self, request: background_pb2.SyncBackgroundRequest, context: Any
    ) -> background_pb2.SyncBackgroundResponse:
        with rpc_scope(self.metrics, "SyncBackground"):
            return await self.background.sync(request)

    async def FinishBackground(
        self, request: background_pb2.FinishBackgroundRequest, context: Any
    ) -> background_pb2.FinishBackgroundResponse:
        with rpc_scope(self.metrics, "FinishBackground"):
            return await self.background.finish(request)

    async def CancelBackground(
        self, request: background_pb2.CancelBackgroundRequest, context: Any
    ) -> background_pb2.CancelBackgroundResponse:
        with rpc_scope(self.metrics, "CancelBackground"):
            return await self.background.cancel(request)

    async def ReadBackground(
        self, request: background_pb2.ReadBackgroundRequest, context: Any
    ) -> background_pb2.ReadBackgroundResponse:
        with rpc_scope(self.metrics, "ReadBackground"):
            return await self.background.read(request)
