"""Run the makers' vLLM wheel on a CPU, without any of its compiled kernels."""

import os
import sys
from types import ModuleType

from shim_hooks import after_import

os.environ.update(
    VLLM_TARGET_DEVICE="cpu",
    CUDA_VISIBLE_DEVICES="",  # With no visible device, vLLM accepts a Triton that has no active driver.
    TORCHDYNAMO_DISABLE="1",
    VLLM_TRITON_FORCE_FIRST_CONFIG="1",  # Autotuning needs a GPU's timers.
    VLLM_GDN_DECODE_KERNEL="triton",
)
# Vision models import torchvision, whose PyPI wheel cannot register its operators with a CPU build of torch.
sys.modules["torchvision._meta_registrations"] = ModuleType("torchvision._meta_registrations")


def _caller_is_in(package):
    return package in sys._getframe(2).f_globals["__name__"]


@after_import("vllm.platforms.cpu")
def _avoid_compiled_kernels(module):
    import shim_kernels
    import torch

    platform = module.CpuPlatform
    update = platform.check_and_update_config

    def update_without_custom_ops(config):
        update(config)
        config.compilation_config.custom_ops = ["none"]

    def choose_attention(selected, attn_selector_config, **_):
        """With Triton's backend, the KV cache has a GPU's layout."""
        return module.AttentionBackendEnum["CPU_MLA" if attn_selector_config.use_mla else "TRITON_ATTN"].get_path()

    platform.check_and_update_config = staticmethod(update_without_custom_ops)
    platform.import_kernels = staticmethod(lambda: None)
    platform.get_attn_backend_cls = staticmethod(choose_attention)
    # Recurrent layers are told that this is a GPU, so they keep their Triton kernels and save states in mid-prefill.
    platform.is_cpu = lambda _: not _caller_is_in(".layers.mamba.")
    platform.is_cuda_alike = lambda _: _caller_is_in(".layers.mamba.gdn.")
    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    torch.ops._C.mla_decode_kvcache = shim_kernels.attend_latent
    torch.cpu._is_avx512_bf16_supported = lambda: False  # vLLM would pack 16-bit weights for a compiled kernel.
    torch.cuda.get_device_capability = lambda device=None: (8, 0)


@after_import("vllm.v1.worker.workspace")
def _create_workspace(module):
    """Only the GPU worker does this."""
    module.init_workspace_manager(module.torch.device("cpu"))


@after_import("vllm.v1.attention.backends.triton_attn")
def _attend_in_pytorch(module):
    """vLLM's own kernel gives the same results in the interpreter, but takes five seconds for each token."""
    import shim_kernels

    module.unified_attention = shim_kernels.attend
    module.triton_reshape_and_cache_flash = shim_kernels.store


@after_import("vllm._custom_ops")
def _project_drafter_context_in_pytorch(module):
    """DFlash and DSpark drafters call these kernels even when custom ops are off."""
    import shim_kernels

    module.rms_norm = shim_kernels.rms_norm
    module.rotary_embedding = shim_kernels.rotate


@after_import("vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn")
def _apply_delta_rule_in_pytorch(module):
    """The originals refuse float32, refuse CPU tensors, or are slow."""
    import shim_kernels

    module.fused_post_conv_prep = shim_kernels.delta_rule_inputs
    module.fla_chunk_gated_delta_rule = shim_kernels.delta_rule
    module.fused_recurrent_gated_delta_rule_packed_decode = shim_kernels.delta_rule_step
    module.gather_initial_states = shim_kernels.gather_states
    module.scatter_states = shim_kernels.scatter_states


@after_import("vllm.model_executor.layers.mamba.ops.causal_conv1d")
def _convolve_prompts_in_pytorch(module):
    from vllm.model_executor.layers.mamba.ops.cpu.causal_conv1d import causal_conv1d_fn_cpu

    module.causal_conv1d_fn = causal_conv1d_fn_cpu


@after_import("vllm.third_party.flash_linear_attention.ops.op")
def _look_up_builtins_late(module):
    """The interpreter replaces Triton's builtins at each launch, so an alias made at import is stale."""
    for name in ("exp", "exp2", "log", "log2"):
        setattr(module, name, lambda x, name=name: getattr(module.tl, name)(x))


@after_import("vllm.model_executor.models.qwen3_vl")
def _interpolate_positions_in_pytorch(module):
    """The interpreter would take seconds for each image."""
    module.HAS_TRITON = False


@after_import("transformers.image_processing_backends")
def _decode_images_with_pillow(module):
    """The decoders of torchvision are compiled against another build of torch."""
    from transformers.image_utils import load_image

    module.load_image_as_tensor = load_image


@after_import("vllm.v1.kv_offload.cpu.platforms.factory")
def _offload_without_a_gpu(module):
    module.DeviceRuntimeFactory.register(module.PlatformEnum.CPU, "shim_offloading", "CpuRuntime")


@after_import("vllm.utils.cpu_resource_utils")
def _share_numa_nodes(module):
    """Each data-parallel rank would need a NUMA node of its own."""
    module.get_visible_memory_node = lambda *_: module.get_memory_affinity()
