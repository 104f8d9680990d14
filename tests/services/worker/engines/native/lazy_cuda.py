"""A CUDA device for any build of PyTorch, whose streams run nothing until something waits for them.

Tensors stay in host memory and get real values, but report the device `cuda:0`. The device finds three kinds of fault:

- A result holds NaNs or zeros until its stream has run, so a missing wait gives wrong numbers every time.
- An operator on tensors of two devices raises, and so does `numpy()`.
- After a refusal to pin memory, the same thread's next kernel raises that error again, as it does on a GPU.

It does not model events, the caching allocator, the choice of kernels or a lack of memory.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
import torch._dynamo  # Its import indexes PyTorch's functions, so it must precede the patches.
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

CUDA = torch.device("cuda:0")

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
# The host needs the result of these operators, or its shape.
_WAITING = {"item", "is_nonzero", "_local_scalar_dense", "nonzero", "equal", "allclose", "masked_select", "_unique2"}
_TAKING_HOST_INDICES = {"index", "index_put_", "index_put"}
_OUT_OF_MEMORY = 2


class Stream:
    """`queue` has the operators that have not run, and `waits` counts the calls of `synchronize`."""

    def __init__(self) -> None:
        self.queue: deque[Callable[[], object]] = deque()
        self.waits = 0
        self._lock = threading.RLock()

    def synchronize(self) -> None:
        with self._lock, torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction(), torch.inference_mode():
            self.waits += 1
            while self.queue:
                self.queue.popleft()()


class _ThreadState(threading.local):
    creates_on_device = False
    last_error = 0

    def __init__(self, stream: Stream) -> None:
        self.stream = stream

    @contextmanager
    def changed(self, name: str, value: object) -> Iterator[None]:
        previous = getattr(self, name)
        setattr(self, name, value)
        try:
            yield
        finally:
            setattr(self, name, previous)


class LazyCuda:
    """The device, and its stand-in for CUDA's runtime.

    Attributes:
        streams: The default stream, followed by the others in the order of their creation.
        refuses_to_pin: Set this to make every registration of host memory fail.
    """

    def __init__(self) -> None:
        self.streams = [Stream()]
        self.refuses_to_pin = False
        self._thread = _ThreadState(self.streams[0])

    @contextmanager
    def installed(self) -> Iterator[LazyCuda]:
        """Provide the device to this thread and to the threads that start meanwhile."""
        run = threading.Thread.run

        def run_with_device(thread: threading.Thread) -> None:
            with _Placement(self._thread), _Kernels(self._thread):
                run(thread)

        functions = {
            "Stream": self._create_stream,
            "stream": partial(self._thread.changed, "stream"),
            "current_stream": lambda *_: self._thread.stream,
            "synchronize": self._synchronize,
            "device": nullcontext,
            "device_count": lambda: 1,
            "cudart": lambda: self,
        }
        with (
            patch.multiple(torch.cuda, **functions),
            patch.object(threading.Thread, "run", run_with_device),
            _Placement(self._thread),
            _Kernels(self._thread),
        ):
            yield self

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        if not self.refuses_to_pin:
            return 0
        self._thread.last_error = _OUT_OF_MEMORY
        return _OUT_OF_MEMORY

    def cudaHostUnregister(self, address: int) -> int:
        return 0

    def _create_stream(self, device: torch.device, priority: int = 0) -> Stream:
        stream = Stream()
        self.streams.append(stream)
        return stream

    def _synchronize(self, device: torch.device | None = None) -> None:
        for stream in list(self.streams):
            stream.synchronize()


def _is_on_device(tensor: Tensor) -> bool:
    # Views share their storage, and with it this mark.
    return getattr(tensor.untyped_storage(), "is_on_device", False)


def _tensors_in(values: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


class _Placement(TorchFunctionMode):
    """Handles the Python functions that name a device, report it, or move a tensor."""

    def __init__(self, thread: _ThreadState) -> None:
        super().__init__()
        self._thread = thread

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        name = getattr(function, "__name__", "")
        if function is Tensor.to:
            return self._to(*args, **kwargs)
        if args and isinstance(args[0], Tensor) and _is_on_device(args[0]):
            attribute = function.__self__.__name__ if name == "__get__" else None
            if attribute == "device":
                return CUDA
            if attribute == "is_cuda":
                return True
            if name in ("numpy", "__array__"):
                raise TypeError("NumPy cannot read a tensor on cuda:0")
            if name in ("tolist", "__repr__", "cpu"):
                return function(self._move(args[0], to_device=False))
        if name == "_parse_to" or not str(kwargs.get("device")).startswith("cuda"):
            return function(*args, **kwargs)
        kwargs["device"] = "cpu"
        if function in (torch.tensor, torch.as_tensor):
            return self._move(function(*args, **kwargs), to_device=True)
        with self._thread.changed("creates_on_device", True):
            return function(*args, **kwargs)

    def _to(self, tensor: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
        device, dtype, *_ = torch._C._nn._parse_to(*args, **kwargs)
        if device is not None and (device.type == "cuda") != _is_on_device(tensor):
            return self._move(tensor, to_device=device.type == "cuda", dtype=dtype)
        if _is_on_device(tensor):
            return tensor.to(dtype or tensor.dtype, copy=copy)
        return tensor.to(*args, copy=copy, **kwargs)

    def _move(self, tensor: Tensor, *, to_device: bool, dtype: torch.dtype | None = None) -> Tensor:
        with self._thread.changed("creates_on_device", to_device):
            target = torch.empty(tensor.shape, dtype=dtype or tensor.dtype)
        return target.copy_(tensor)


class _Kernels(TorchDispatchMode):
    """Queues each operator on the thread's stream, unless CUDA would make the host wait for it."""

    def __init__(self, thread: _ThreadState) -> None:
        super().__init__()
        self._thread = thread

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        run = partial(operator, *args, **kwargs)
        inputs = _tensors_in((args, kwargs))
        if not self._thread.creates_on_device and not any(map(_is_on_device, inputs)):
            return run()
        if operator.is_view:
            return self._view(operator, args, kwargs)
        self._raise_last_error()

        name = operator.overloadpacket.__name__
        _check_devices(name, inputs)
        waits = _makes_host_wait(name, args, inputs)
        if waits:
            self._thread.stream.synchronize()
        if operator._schema.is_mutable and not waits:
            self._thread.stream.queue.append(run)
            return kwargs.get("out", args[0])
        result = run()
        outputs = _tensors_in(result)
        if any(output is tensor for output in outputs for tensor in inputs):
            return result
        for output in outputs:
            output.untyped_storage().is_on_device = True
        if not waits and not name.startswith("empty"):
            self._defer(run, outputs)
        return result

    def _view(self, operator: Any, args: Any, kwargs: Mapping[str, Any]) -> Any:
        if not operator.has_kernel_for_dispatch_key(_COMPOSITE):
            return operator(*args, **kwargs)
        with self:  # An operator such as `reshape` may copy, so its parts must pass through this mode.
            return operator._op_dk(_COMPOSITE, *args, **kwargs)

    def _defer(self, run: Callable[[], object], outputs: list[Tensor]) -> None:
        """Spoil an operator's outputs, which it has computed only for their shapes, and queue it to run again."""

        def compute() -> None:
            for output, values in zip(outputs, _tensors_in(run()), strict=True):
                output.copy_(values)

        for output in outputs:
            output.fill_(torch.nan if output.is_floating_point() else 0)
        self._thread.stream.queue.append(compute)

    def _raise_last_error(self) -> None:
        error = self._thread.last_error
        if error:
            self._thread.last_error = 0
            raise RuntimeError(f"CUDA error {error} of an earlier call")


def _has_host_tensor(inputs: list[Tensor]) -> bool:
    """A scalar does not count, because a kernel takes it as an argument."""
    return any(tensor.dim() and not _is_on_device(tensor) for tensor in inputs)


def _check_devices(name: str, inputs: list[Tensor]) -> None:
    may_mix = name == "copy_" or (name in _TAKING_HOST_INDICES and _is_on_device(inputs[0]))
    if _has_host_tensor(inputs) and not may_mix:
        raise RuntimeError(f"{name} has tensors on both cuda:0 and cpu")


def _makes_host_wait(name: str, args: Any, inputs: list[Tensor]) -> bool:
    if name == "copy_":
        target, source, *non_blocking = args
        return _is_on_device(target) != _is_on_device(source) and not any(non_blocking)
    selects_by_mask = name == "index" and any(index.dtype == torch.bool for index in inputs[1:])
    return name in _WAITING or selects_by_mask or _has_host_tensor(inputs)
