"""Run SGLang's wheel on a CPU, where its compiled kernels cannot be installed.

Its layers then use their own PyTorch code, and its API, scheduler and prefix cache are unchanged. Only the kernel that
derives random numbers from a seed and a position needs a replacement. Every process of the server imports this file
first, because this folder is on its path.
"""

import multiprocessing
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace


class _AbsentKernel(ModuleType):
    """Stands for any module or function of `sgl_kernel`. It can be imported, but not called."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return _AbsentKernel(f"{self.__name__}.{name}")

    def __call__(self, *_args, **_kwargs):
        raise NotImplementedError(self.__name__)


def _random_bits(seeds, positions, columns):
    """Return uint32 `[rows, columns]`. As in SGLang's kernel, a row depends only on its seed and position."""
    import torch

    rows = []
    for seed_and_position in zip(seeds.tolist(), positions.tolist(), strict=True):
        generator = torch.Generator().manual_seed(hash(seed_and_position))
        rows.append(torch.randint(1 << 32, columns.shape, generator=generator))
    return torch.stack(rows).to(torch.uint32)


def _without_pinning(function):
    def call(*args, pin_memory=False, **kwargs):
        return function(*args, **kwargs)

    return call


def _adapt_torch():
    import torch

    torch.ops.sgl_kernel.murmur_hash32_cpu = SimpleNamespace(default=_random_bits)
    # The LoRA code pins memory, which needs a GPU.
    torch.Tensor.pin_memory = lambda tensor: tensor
    torch.tensor = _without_pinning(torch.tensor)
    torch.zeros = _without_pinning(torch.zeros)


class _KernelImporter:
    def find_spec(self, name, *_args):
        if name.partition(".")[0] != "sgl_kernel":
            return None
        return ModuleSpec(name, self, is_package=True)

    def create_module(self, spec):
        return _AbsentKernel(spec.name)

    def exec_module(self, module):
        if module.__name__ == "sgl_kernel":
            _adapt_torch()


sys.meta_path.append(_KernelImporter())
# This module of torchvision fails to import beside the CPU build of torch.
sys.modules["torchvision._meta_registrations"] = ModuleType("torchvision._meta_registrations")
# SGLang would spawn its processes, and each would import everything again.
multiprocessing.set_start_method = lambda *_args, **_kwargs: None
