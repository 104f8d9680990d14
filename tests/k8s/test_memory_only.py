"""The chart declares its vLLM sidecar fit for memory-only tenants, unless the team's flags may store prompts."""

from __future__ import annotations

import pytest

from tests.k8s.rendering import Object
from tests.k8s.test_stock_vllm import pod_of

pytestmark = pytest.mark.slow

CONNECTOR = """--kv-transfer-config '{"kv_connector": "LMCacheConnectorV1"}'"""


@pytest.mark.parametrize(
    ("entry", "is_declared"),
    [
        ({}, True),
        ({"stockVllm": {"offloadGiB": 8}}, True),
        ({"args": "--kv-offloading-size 8 --kv-cache-dtype fp8 --enable-lora --no-enable-log-requests -O3"}, True),
        ({"args": CONNECTOR}, False),
        ({"args": "--kv_transfer_config.kv_connector=ExampleConnector"}, False),
        ({"args": "--kv-offloading-size 8 --kv-offloading-back lmcache"}, False),
        ({"args": "--enable-log-requests"}, False),
        ({"args": "VLLM_DEBUG_LOG_API_SERVER_RESPONSE=true vllm serve Qwen/Qwen3-8B"}, False),
        ({"env": {"VLLM_DEBUG_LOG_API_SERVER_RESPONSE": "true"}}, False),
        ({"env": {"VLLM_LOGGING_LEVEL": "INFO"}}, True),
        ({"args": CONNECTOR, "settings": {"engine_memory_only": True}}, True),
        ({"settings": {"engine_memory_only": False}}, False),
    ],
)
def test_the_sidecar_is_declared_only_if_it_keeps_nothing_on_a_disk(entry: Object, is_declared: bool) -> None:
    assert pod_of(entry).settings().engine_memory_only is is_declared
