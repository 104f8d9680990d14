"""Make vLLM's CPU build take the path that it takes on a GPU: the V2 model runner, with async scheduling.

V2's Triton kernels run in Triton's interpreter, which is fast enough for a tiny model. Python imports this file at
start-up, so each patch waits until its module is imported.
"""

import os
import sys
from importlib.machinery import PathFinder


def _declare_cpu_backend(module):
    """vLLM looks for a backend of this name. The interpreter never uses it."""
    module.backends["cpu"] = module.backends["nvidia"]


def _keep_comparisons_boolean(module):
    """The interpreter gives a comparison the type of its operands, and then rejects it as the grammar kernel's mask."""
    binary_op = module.InterpreterBuilder.binary_op

    def typed_binary_op(*args):
        result = binary_op(*args)
        return module.TensorHandle(result.data, module.tl.int1) if result.data.dtype == bool else result

    module.InterpreterBuilder.binary_op = typed_binary_op


def _use_pytorch_top_k(module):
    """This is the one sampling kernel that the interpreter cannot run."""
    module.apply_top_k_top_p_triton = module.apply_top_k_top_p_pytorch


def _keep_async_scheduling(module):
    update = module.CpuPlatform.check_and_update_config

    def update_with_async_scheduling(config):
        update(config)
        config.scheduler_config.async_scheduling = True

    module.CpuPlatform.check_and_update_config = staticmethod(update_with_async_scheduling)


_PATCHES = {
    "triton.backends": _declare_cpu_backend,
    "triton.runtime.interpreter": _keep_comparisons_boolean,
    "vllm.v1.sample.ops.topk_topp_sampler": _use_pytorch_top_k,
    "vllm.platforms.cpu": _keep_async_scheduling,
}


class _PatchingFinder:
    def find_spec(self, name, path, target=None):
        if name not in _PATCHES:
            return None
        spec = PathFinder.find_spec(name, path, target)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


os.environ["TRITON_INTERPRET"] = "1"
sys.meta_path.insert(0, _PatchingFinder())
