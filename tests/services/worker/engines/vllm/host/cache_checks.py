"""Copies on KV caches that vLLM's own code has grouped, allocated and bound, for models that no CPU can run.

These use unittest, as vLLM's interpreter lacks pytest.
"""

import itertools
import json
import tempfile
import unittest
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import torch
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker.utils import AttentionGroup, add_kv_sharing_layers_to_kv_cache_groups, allocate_kv_cache

from segue_worker.engines.vllm.host.arguments import REQUIRED
from segue_worker.engines.vllm.host.device_copy import CpuCopier
from segue_worker.engines.vllm.host.internals.cache import read_cache
from segue_worker.engines.vllm.host.internals.config import create_config
from segue_worker.engines.vllm.host.internals.versions import VERSION
from segue_worker.engines.vllm.host.model import layer_groups
from segue_worker.engines.vllm.host.pages import Copy
from segue_worker.engines.vllm.host.protocol import HostStartError
from segue_worker.engines.vllm.host.rank import RankCache
from tests.services.worker.engines.vllm.host.facts import MODEL

OLD = VERSION.startswith("0.32")
if OLD:
    from vllm.v1.core.kv_cache_utils import get_kv_cache_config_from_groups, get_kv_cache_groups
else:
    from vllm.v1.core.kv_cache_planning import get_kv_cache_config_from_groups, get_kv_cache_groups

BLOCKS = 300
STALE = 255  # The byte that fills the memory which no block uses.
# A block of one such layer has 8,192 bytes: keys and values of 32 tokens, 4 heads of 16, and 2 bytes each.
HEADS = {"block_size": 32, "num_kv_heads": 4, "head_size": 16, "dtype": torch.bfloat16}
LATENT = {"block_size": 64, "num_kv_heads": 1, "max_tp_shards": 1, "head_size": 576, "dtype": torch.uint8}
PACKED = LATENT | {"state_content_bytes": 584, "alignment": 576, "model_version": "deepseek_v4"}


def attention(manager: str = "FullAttention", shape: dict = HEADS, **parameters):
    """Return what a layer asks vLLM for. In 0.32 that is a spec, whose class also selects the manager."""
    latent = "max_tp_shards" in shape and manager != "CircularBuffer"
    if OLD:
        names = {"FullAttention": "MLAAttention", "SlidingWindow": "SlidingWindowMLA"} if latent else {}
        return getattr(specs, f"{names.get(manager, manager)}Spec")(**shape, **parameters)
    spec = (specs.MLAAttentionSpec if latent else specs.AttentionSpec)(**shape)
    return getattr(managers, f"{manager}Manager").layer_config(spec, **parameters)


def state(draft_tokens: int = 0, **fields):
    """Return a recurrent layer whose convolution has a width of 4. Its page is padded to that of `HEADS`."""
    shapes = ((3 + draft_tokens, 20), (2, 16, 16))
    dtypes = (torch.bfloat16, torch.float32)
    if OLD:
        return specs.MambaSpec(32, shapes, dtypes, page_size_padded=8192, mamba_cache_mode="align", **fields)
    spec = specs.MambaSpec(32, shapes, dtypes, page_size_padded=8192, **fields)
    return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)


def vllm_config():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(
            json.dumps({"model_type": "qwen3", "architectures": ["Qwen3ForCausalLM"]})
        )
        return create_config({**REQUIRED, "model": folder, "skip_tokenizer_init": True, "enforce_eager": True})


CONFIG = vllm_config()


@dataclass
class Cache:
    """One rank's KV cache. `kernel_block` splits the blocks of attention layers."""

    layers: list
    layout: str = "LBNHC"
    kernel_block: int | None = None
    blocks: int = BLOCKS

    def __post_init__(self) -> None:
        CONFIG.cache_config.kv_cache_layout = self.layout
        CONFIG.cache_config.num_gpu_blocks_override = self.blocks
        CONFIG.scheduler_config.disable_hybrid_kv_cache_manager = False
        layout = KVCacheLayout[self.layout]
        asked = {f"layers.{i}.attn": layer for i, layer in enumerate(self.layers)}
        groups = get_kv_cache_groups(CONFIG, dict(asked))
        self.config = get_kv_cache_config_from_groups(CONFIG, groups, 1 << 30 if OLD else self.blocks)
        of_layer = {name: self._spec(group, name) for group in groups for name in group.layer_names}
        recurrent = [isinstance(of_layer[group.layer_names[0]], specs.MambaSpec) for group in groups]
        split = [None if whole or layout.is_block_outermost else self.kernel_block for whole in recurrent]
        self.registered = allocate_kv_cache(self.config, torch.device("cpu"), layout, split)
        self.memory = torch.empty(0, dtype=torch.uint8).set_(self.registered["layers.0.attn"].untyped_storage())
        self.modules = {name: self._bind(spec, self.registered[name]) for name, spec in of_layer.items()}

    def _spec(self, group, name: str):
        shared = group.kv_cache_spec if OLD else group
        return shared if OLD and not isinstance(shared, specs.UniformTypeKVCacheSpecs) else shared.kv_cache_specs[name]

    def _bind(self, spec, tensor: torch.Tensor) -> Mock:
        module = Mock(kv_cache=tensor, **{"get_attn_backend.return_value.get_name.return_value": "BACKEND"})
        if isinstance(spec, specs.MambaSpec):
            module.get_state_shape.return_value = spec.shapes
            module.get_state_dtype.return_value = spec.dtypes
            module.named_parameters.return_value = [("conv1d.weight", torch.empty(20, 1, 4))]
            MambaBase.bind_kv_cache(module, tensor)
        elif self.kernel_block and spec.tokens_per_state > 1:
            group = AttentionGroup(Mock(), [], spec, 0, self.kernel_block)
            module.kv_cache = group.map_kv_cache_to_kernel_blocks(tensor).squeeze(1)
        return module

    def start(self, ranks: int = 1, draft_tokens: int = 0) -> RankCache:
        self.groups, self.views = read_cache(self.config, self.registered, self.modules, ranks, draft_tokens)
        self.model = replace(MODEL, tensor_parallel_size=ranks)
        cache = RankCache(self.model, self.groups, self.views, 0)
        cache.self_test(CpuCopier())
        return cache


class CacheTest(unittest.TestCase):
    def assert_stored(self, cache: Cache, page_bytes: list[int], **options) -> None:
        """Check the sizes, and that a capture has no byte that the layers' own tensors do not address."""
        rank = cache.start(**options)
        assert [group.page_bytes for group in rank.description.layout.groups] == page_bytes, rank.description.layout
        for name, contents in zip(
            rank.description.cache_groups,
            layer_groups(cache.groups, cache.model.tensor_parallel_size).values(),
            strict=True,
        ):
            blocks = {}
            cache.memory.fill_(STALE)
            unused = itertools.count(1)
            for index, count in contents.blocks_per_page.items():
                blocks[index] = list(itertools.islice(unused, count))
                for view in (view for layer in cache.groups[index].layers for view in cache.views[layer.name]):
                    view[blocks[index]] = 7
            stored = np.zeros(contents.page_bytes, np.uint8)
            rank.copy(CpuCopier(), stored, Copy(False, {name: 0}, {name: blocks}))
            assert set(np.unique(stored)) <= {0, 7} and stored.sum() == 7 * int((cache.memory == 7).sum())

    def test_plain_quantized_and_unequal_keys_and_values_in_every_layout(self) -> None:
        fp8 = HEADS | {"dtype": torch.float8_e4m3fn, "kv_quant_mode": specs.KVQuantMode.FP8_PER_TENSOR}
        scales_inside = fp8 | {"kv_quant_mode": specs.KVQuantMode.FP8_PER_TOKEN_HEAD, "state_content_bytes": 40}
        shapes = {8192: HEADS, 4096: fp8, 5120: scales_inside, 6144: HEADS | {"head_size_v": 8}}
        layouts = [*((layout.name, None) for layout in KVCacheLayout), ("LBHNC", 16), ("LBNHC", 16)]
        for (size, shape), (layout, kernel_block) in itertools.product(shapes.items(), layouts):
            with self.subTest(size=size, layout=layout, kernel_block=kernel_block):
                layers = [attention(shape=shape), *[attention("SlidingWindow", shape, sliding_window=128)] * 2] * 2
                self.assert_stored(Cache(layers, layout, kernel_block), [2 * size, 4 * size])

    def test_windows_with_other_heads_than_full_attention(self) -> None:
        window = attention("SlidingWindow", HEADS | {"num_kv_heads": 8}, sliding_window=512)
        self.assert_stored(Cache([window, window, attention()]), [2 * 8192, 2 * 2 * 2 * 8192])

    def test_a_sparse_latent_and_its_indexer_are_stored_once_for_eight_ranks(self) -> None:
        layers = [attention(shape=LATENT | {"state_content_bytes": 656}), attention(shape=LATENT | {"head_size": 132})]
        for layout in ("LBHNC", "BLHNC"):
            with self.subTest(layout):
                self.assert_stored(Cache(layers * 3, layout), [3 * 64 * (656 + 132)], ranks=8)

    def test_compressed_latents_with_padding_windows_and_a_ring_buffer(self) -> None:
        compressed = [attention(shape=PACKED | {"block_size": 256, "tokens_per_state": ratio}) for ratio in (4, 128)]
        window = attention("SlidingWindow", PACKED, sliding_window=256)
        ring = attention("CircularBuffer", HEADS | {"block_size": 8})
        self.assert_stored(Cache([*compressed, window, window, ring], "BLHNC"), [(64 + 2) * 584, 2 * 256 * 584])

    @unittest.skipIf(OLD, "vLLM 0.32 cannot split a padded page")
    def test_kernel_blocks_that_a_layer_spreads_over_a_padded_page(self) -> None:
        shape = LATENT | {"block_size": 256, "tokens_per_state": 4, "head_size": 96, "page_size_padded": 8192}
        cache = Cache([attention(shape=shape)] * 2, "BLHNC", kernel_block=64)
        assert cache.modules["layers.0.attn"].kv_cache.stride(0) == 2048
        self.assert_stored(cache, [2 * 64 * 96])

    def test_recurrent_state_without_its_padding_and_its_rows_for_draft_tokens(self) -> None:
        # The two parts of `state`, in bfloat16 and float32.
        size = 3 * 20 * 2 + 2 * 16 * 16 * 4
        for layout, kernel_block, drafts in (("LBNHC", 16, 0), ("BLHNC", None, 0), ("LBHNC", None, 2)):
            with self.subTest(layout):
                cache = Cache([state(drafts), state(drafts), attention()], layout, kernel_block)
                self.assert_stored(cache, [8192, 2 * size], draft_tokens=drafts)
        layers = [state(), state(tp_replicated=True), attention()]
        self.assert_stored(Cache(layers), [4 * 8192, 4 * size + size], ranks=4)

    def test_a_layer_that_shares_anothers_cache_is_not_stored_again(self) -> None:
        cache = Cache([attention()] * 2)
        add_kv_sharing_layers_to_kv_cache_groups({"reader": "layers.1.attn"}, cache.config.kv_cache_groups)
        self.assert_stored(cache, [2 * 8192])

    def test_the_description_covers_the_layout_and_dtypes_but_not_the_caches_size(self) -> None:
        def describe(*arguments, **options) -> str:
            return json.dumps(Cache(*arguments, **options).start().description.architecture)

        plain = [attention()] * 2
        assert describe(plain, "LHBNC") == describe(plain, "LHBNC", blocks=50)
        descriptions = [
            describe(plain),
            describe(plain, "LBHNC"),
            describe(plain, "LBHNC", 16),
            describe([attention(shape=HEADS | {"dtype": torch.float16})] * 2),
            describe([attention(shape=HEADS | {"head_size": 24, "head_size_v": 8})] * 2),
            describe([state(), attention()]),
            describe([state(draft_tokens=2), attention()]),
        ]
        with patch.object(torch.cpu, "_is_amx_tile_supported", return_value=not torch.cpu._is_amx_tile_supported()):
            descriptions.append(describe(plain))
        assert len(set(descriptions)) == len(descriptions)

    def test_a_layer_that_does_not_use_its_blocks_as_declared_is_refused(self) -> None:
        for problem, rebind in {
            "declares": lambda tensor: tensor[..., :16],
            "does not use the memory": torch.clone,
            "is not 300 blocks": lambda tensor: tensor.transpose(0, 1),
        }.items():
            cache = Cache([attention()] * 2)
            cache.modules["layers.1.attn"].kv_cache = rebind(cache.registered["layers.1.attn"])
            with self.subTest(problem), self.assertRaisesRegex(HostStartError, f"self-test.*layers.1.attn.*{problem}"):
                cache.start()

    def test_managers_with_other_rules_are_refused_by_name(self) -> None:
        replayed = attention("SlidingWindow", LATENT, sliding_window=128, bounded_replay=True)
        for name, layer in {
            "chunked local": attention("ChunkedLocalAttention", attention_chunk_size=64),
            "CrossAttention": attention("CrossAttention"),
            "RSWA": attention("RSWA", rswa_window=64),
            "SinkFullAttention": attention("SinkFullAttention", sink_len=32),
            "--no-swa-bounded-replay": replayed,
        }.items():
            with self.subTest(name), self.assertRaisesRegex(HostStartError, f"{name}"):
                Cache([layer]).start()


if __name__ == "__main__":
    unittest.main()
