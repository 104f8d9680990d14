"""Checks against vLLM's own code that need no running engine. They use unittest, as vLLM's interpreter lacks pytest."""

import ast
import itertools
import json
import mmap
import os
import tempfile
import threading
import unittest
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import torch
import vllm
from vllm.utils.torch_utils import set_torch_threads_for_runtime
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.attention.backend import AttentionType
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.structured_output import StructuredOutputManager

from segue.controller.protocol import GenerationRequest
from segue_worker.engines.vllm.host.arguments import REQUIRED, check_arguments
from segue_worker.engines.vllm.host.internals.cache import layer_spec, model_facts
from segue_worker.engines.vllm.host.internals.config import create_config, parse_arguments, prepare_process
from segue_worker.engines.vllm.host.internals.core import Core
from segue_worker.engines.vllm.host.internals.requests import JobRequest
from segue_worker.engines.vllm.host.model import LayerFacts, check_model, describe_model
from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.host.rank import Layer, RankCache
from tests.services.worker.engines.vllm.host.facts import MODEL

SHAPE = {"block_size": 32, "num_kv_heads": 4, "head_size": 64, "dtype": torch.bfloat16}
SPEC = specs.FullAttentionSpec(**SHAPE)
LLAMA = {"model_type": "llama", "architectures": ["LlamaForCausalLM"]}


def reshape_and_cache_flash(keys, values, key_cache, value_cache, positions, *_) -> None:
    """Stand in for the GPU kernels, which take strided caches `[blocks, tokens, heads, head_dim]`."""
    at = (positions // key_cache.shape[1], positions % key_cache.shape[1])
    key_cache[at], value_cache[at] = keys, values


def backend_update(backend: str):
    """Return a GPU backend's `do_kv_cache_update`. It is compiled alone, because its module needs CUDA libraries."""
    file = Path(vllm.__file__).parent / f"v1/attention/backends/{backend.lower()}.py"
    (method,) = (n for n in ast.walk(ast.parse(file.read_text())) if getattr(n, "name", "") == "do_kv_cache_update")
    scope = {
        "torch": Mock(**{"ops._C_cache_ops.reshape_and_cache_flash": reshape_and_cache_flash}),
        "reshape_and_cache_flash": reshape_and_cache_flash,
        "triton_reshape_and_cache_flash": reshape_and_cache_flash,
        "is_quantized_kv_cache": lambda _: False,
        "AttentionType": AttentionType,
        "AttentionLayer": object,
    }
    exec(ast.unparse(method), scope)
    unused = ("kv_sharing_target_layer_name", "nvfp4_fa2", "is_kvcache_nvfp4", "_is_per_token_head_quant")
    return partial(scope[method.name], Mock(head_size=SPEC.head_size, **dict.fromkeys(unused)), Mock())


def allocate(layout: KVCacheLayout, kernel_block: int, layers: int = 3, blocks: int = 5) -> list[torch.Tensor]:
    raw = torch.zeros(layers * blocks * SPEC.page_size_bytes, dtype=torch.int8)
    strides = specs.compute_layout_strides(SPEC, blocks, layers, layout)
    placement = specs.KVCacheTensor(len(raw), ["layer"] * layers, *strides[:2])
    return specs.create_kv_cache_views(raw, SPEC, blocks, layout, placement, kernel_block)


def describe(config: dict, *arguments: str):
    """Take a model without weights through the host's checks."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config))
        given = parse_arguments(["--skip-tokenizer-init", "--enforce-eager", *arguments])
        check_arguments(given, {})
        model = model_facts(create_config(given | {"model": folder}))
        check_model(model)
        return describe_model(model, [LayerFacts(layer_spec(0, SPEC), 0, 32, "FLASH_ATTN")])


def core_without_a_model(blocks: int) -> Core:
    """Wrap vLLM's real scheduler, whose steps the test answers."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(LLAMA))
        config = create_config({**REQUIRED, "model": folder, "skip_tokenizer_init": True, "block_size": 32})
    config.cache_config.num_gpu_blocks = blocks + 1
    cache = specs.KVCacheConfig(blocks + 1, [], [specs.KVCacheGroupSpec(["layer"], SPEC)])
    scheduler = AsyncScheduler(config, cache, StructuredOutputManager(config), block_size=32, hash_block_size=32)
    with patch(
        f"{Core.__module__}.EngineCore", return_value=Mock(scheduler=scheduler, add_request=scheduler.add_request)
    ):
        core = Core(config)
    core.observe_steps(threading.Lock(), Mock(), Mock(), Mock())
    return core


class InternalsTest(unittest.TestCase):
    def test_gpu_backends_pass_the_self_test_in_every_layout(self) -> None:
        updates = {backend: backend_update(backend) for backend in ("FLASH_ATTN", "FLASHINFER", "TRITON_ATTN")}
        layouts = [*((layout, 32) for layout in KVCacheLayout), (KVCacheLayout.LBHNC, 16), (KVCacheLayout.LBNHC, 16)]
        for backend, layout in itertools.product(updates, layouts):
            with self.subTest(backend=backend, layout=layout):
                layers = [
                    Layer(LayerFacts(layer_spec(index, SPEC), 0, 32, backend), cache, updates[backend])
                    for index, cache in enumerate(allocate(*layout))
                ]
                RankCache(MODEL, layers, 0).attach(mmap.mmap(-1, 1))

    def test_layers_are_refused_by_name(self) -> None:
        for name, spec in {
            "MLA": specs.MLAAttentionSpec(**SHAPE),
            "Mamba": specs.MambaSpec(32, ((4,),), (torch.float32,)),
            "CrossAttention": specs.CrossAttentionSpec(**SHAPE),
            "chunked local": specs.ChunkedLocalAttentionSpec(**SHAPE, attention_chunk_size=64),
            "quantized": specs.FullAttentionSpec(**SHAPE | {"dtype": torch.uint8}),
            "different sizes": specs.FullAttentionSpec(**SHAPE, head_size_v=32),
            "bidirectional": specs.FullAttentionSpec(**SHAPE, non_causal=True),
        }.items():
            self.assert_refused(name, layer_spec, 0, spec)

    def test_configurations_are_refused_by_name(self) -> None:
        dynamic_rope = {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}}
        for name, arguments in {
            "MLA": [{"model_type": "deepseek_v2", "architectures": ["DeepseekV2ForCausalLM"]}],
            "Mamba": [{"model_type": "mamba", "architectures": ["MambaForCausalLM"]}, "--enable-prefix-caching"],
            "fp8": [LLAMA, "--kv-cache-dtype=fp8"],
            "LoRA": [LLAMA, "--enable-lora"],
            "speculative": [LLAMA, '--speculative-config={"method": "ngram"}'],
            "pipeline-parallel": [LLAMA, "-pp", "2"],
            "pooling": [LLAMA, "--runner=pooling"],
            "dummy": [LLAMA, "--load-format=dummy"],
            "sequence length": [LLAMA | dynamic_rope, "--model-impl=transformers"],
        }.items():
            self.assert_refused(name, describe, *arguments)

    def test_the_description_has_the_effective_config_and_no_path(self) -> None:
        plain, overridden = describe(LLAMA), describe(LLAMA, '--hf-overrides={"rms_norm_eps": 0.01}')
        assert plain == describe(LLAMA, "--max-model-len=512", "--seed=3")
        assert plain != overridden == describe(LLAMA | {"rms_norm_eps": 0.01})
        assert plain != describe(
            LLAMA, '--hf-overrides={"rope_parameters": {"rope_type": "default", "rope_theta": 5e5}}'
        )

    def test_a_model_with_a_vision_encoder_runs_as_a_text_model(self) -> None:
        gemma = {"model_type": "paligemma", "architectures": ["PaliGemmaForConditionalGeneration"]}
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "config.json").write_text(json.dumps(gemma))
            model = create_config({**REQUIRED, "model": folder, "skip_tokenizer_init": True}).model_config
            assert model.is_multimodal_model and not model.supports_multimodal_inputs and not model.is_mm_prefix_lm

    def test_the_workers_thread_count_applies_only_to_a_cpu(self) -> None:
        for device, threads in (("cpu", 2), ("cuda", 1)):
            with (
                patch.dict(os.environ, OMP_NUM_THREADS="2"),
                patch(f"{prepare_process.__module__}.configure_logging_if_needed"),
            ):
                torch.set_num_threads(2)
                prepare_process(Mock(**{"device_config.device_type": device}))
                set_torch_threads_for_runtime()
                assert torch.get_num_threads() == threads

    def test_vllms_own_refusals_take_one_line(self) -> None:
        self.assert_refused(r"^Total number of attention heads .* size \(3\)\.$", describe, LLAMA, "-tp=3")

    def test_a_burst_starts_only_what_can_finish_and_takes_linear_time(self) -> None:
        core = core_without_a_model(blocks=100)
        scheduler = core.engine.scheduler
        for job in range(60):
            parameters = {"max_tokens": 40, "prompt_logprobs": 0 if job % 2 else None}
            request = JobRequest(GenerationRequest(str(job), "", (job,) * 8, 8, 40), parameters, None)
            core.pool.use_page_keys(request, bytes(32))
            core.add(request)
        with patch.object(core, "_blocks_to_finish", wraps=core._blocks_to_finish) as count:
            step = scheduler.schedule()
        assert (len(scheduler.running), core.spare_blocks()) == (50, 0) and count.call_count <= 2 * 60
        while ids := list(step.num_scheduled_tokens):
            rows = {name: row for row, name in enumerate(ids)}
            scheduler.update_from_output(step, ModelRunnerOutput(ids, rows, [[7] for _ in ids]))
            assert core.spare_blocks() == 100 - 2 * len(scheduler.running)
            step = scheduler.schedule()
        assert (scheduler.requests, core.preemptions) == ({}, 0)

    def assert_refused(self, name: str, function, *arguments) -> None:
        with self.subTest(name), self.assertRaisesRegex(HostStartError, name):
            function(*arguments)


if __name__ == "__main__":
    unittest.main()
