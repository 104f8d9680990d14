"""The tests of `make test-gpu`, which leave the dtype, the block size and the attention backend to the engine.

`make test-vllm` runs them on a CPU, so that a failure on a GPU points at the GPU paths and not at the tests.
"""

from tests.services.worker.conftest import catalog, s3_settings

__all__ = ["catalog", "s3_settings"]
