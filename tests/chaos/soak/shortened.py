"""The services' periods, retentions, lifetimes and budgets, shortened so that each comes round within five minutes.

Those that are constants are replaced by running a service as `python -m tests.chaos.soak.shortened -m MODULE`. A day
then lasts a minute. They are the same for every length of run. Failure timeouts keep their defaults, and so do jobs
that already run at least every minute. So do the router's tier index and its cache of hashes, which fill for hours.
"""

from __future__ import annotations

import sys
from importlib import import_module

from tests.support.wrapping import log_calls, replace_attribute, run_wrapped_module

DAY_S = 60
_DAY_MS = 1_000 * DAY_S
BUCKET_BYTES = 16 << 20
SSD_BYTES = 6 << 20
RAM_BYTES = 4 << 20

SETTINGS = {
    "catalog": {
        "cache_budget_bytes": str(BUCKET_BYTES),
        "gc_interval_s": "15",
        "gc_idle_hours": "36",
        "gc_max_age_hours": "72",
        "decision_days": "3",
        "response_days": "5",  # This must exceed `background_deadline_s`.
        "temporary_image_bytes": "512KiB",
    },
    "router": {"fact_cache_size": "500"},
    "worker": {"chunk_dir_cap": str(SSD_BYTES), "ram_bytes": str(RAM_BYTES)},
    # Images are held for the deadline of a background response.
    "ingress": {"token_cache_bytes": "64KiB", "background_deadline_s": str(4 * DAY_S)},
}
CONFIG_FILE = "[router.pool]\nreinit_interval_s = 30\n"

CONSTANTS: dict[str, dict[str, dict[str, float]]] = {
    # A module comes before those that import its constants.
    "catalog": {
        "segue.images": {"KEEP_IMAGES_INTERVAL_S": 3},
        "segue_catalog.facts.schema": {"MS_PER_HOUR": _DAY_MS // 24, "MS_PER_DAY": _DAY_MS},
        "segue_catalog.facts.leaseholders": {"_TOMBSTONE_TTL_S": DAY_S},
        "segue_catalog.facts.tenant_bytes": {"_DELETION_MARKER_TTL_S": DAY_S},
        "segue_catalog.gc.workers": {"EPOCH_MS": _DAY_MS, "CONFIRMATION_MS": 2 * _DAY_MS},
        "segue_catalog.gc.orphans": {"ORPHAN_AGE_MS": 2 * _DAY_MS},  # It must exceed the timeouts of checkpoints.
        "segue_catalog.gc.eviction": {"_QUEUE_TTL_S": DAY_S},
        "segue_catalog.gc.compaction": {"_COMPACTION_INTERVAL_S": 10},
    },
    "router": {
        "segue_router.controller.quarantine": {"QUARANTINE_MS": _DAY_MS},
        "segue_router.routing.prefix_index": {"_MAX_OFFERED_PROMPTS": 256},
    },
    "worker": {
        "segue_worker.kv_transfer.checkpoint.queue": {"_MAX_REMEMBERED_HASHES": 512},
        "segue_worker.kv_transfer.checkpoint.prompts": {"_MAX_REMEMBERED_HASHES": 512},
        "segue_worker.kv_transfer.checkpoint.retries": {"_MAX_REMEMBERED_HASHES": 512, "_MAX_RETRYABLE": 128},
        "segue_worker.kv_transfer.cleanup.eraser": {"_HOUR_S": DAY_S / 24, "_SWEEP_INTERVAL_S": 10},
        "segue_worker.kv_transfer.cleanup.cleaner": {"_FULL_READ_INTERVAL_S": 10},
    },
    "ingress": {
        "segue.images": {"KEEP_IMAGES_INTERVAL_S": 3},
        "segue_ingress.images.store": {"_ENTRY_LIFETIME_S": DAY_S},
    },
}

TUNNELS_DUE = "soak: the periodic replacement of the tunnels has begun"
CHUNKS_EXPIRED = "soak: chunks in RAM or on the SSD have expired"
IMAGE_MARKER = "<image>"


def install(service: str) -> None:
    """Shorten a service's constants, and make it log the jobs that have neither a metric nor a log line."""
    for module, constants in CONSTANTS[service].items():
        for name, value in constants.items():
            replace_attribute(import_module(module), name, value)
    if service == "router":
        from segue_router.tunnel_pool.core.machine import PoolCore, Trigger

        log_calls(PoolCore, "_request_generation", TUNNELS_DUE, lambda args, _: args[1] is Trigger.PERIODIC)
    if service == "worker":
        from segue_worker.kv_transfer.cleanup.eraser import Eraser

        log_calls(Eraser, "_find_expired", CHUNKS_EXPIRED, lambda _, expired: bool(expired))
        _take_images()


def _take_images() -> None:
    """Publish a rule for images, and compute their ids like text. The native engine never reads an image's file."""
    from torch.nn import Embedding

    from segue.image_rules import ImageRule
    from segue_worker import server
    from segue_worker.engines.native.runtime import loop

    rule = ImageRule("gemma4", {"cell": 48, "max_cells": 64}, IMAGE_MARKER)
    read_bundle = server._read_bundle
    embed = Embedding.forward
    replace_attribute(server, "_read_bundle", lambda settings, folder, _images: read_bundle(settings, folder, rule))
    replace_attribute(loop, "validate_tokens", lambda _tokens, _vocab: None)
    replace_attribute(Embedding, "forward", lambda self, ids: embed(self, ids % self.num_embeddings))


if __name__ == "__main__":
    install(sys.argv[-1].removeprefix("segue_"))
    run_wrapped_module()
