"""The differences between the supported versions of vLLM. No other module asks which version runs."""

from __future__ import annotations

from typing import Any

import vllm

VERSION: str = vllm.__version__.partition("+")[0]
_IS_0_32 = VERSION.startswith("0.32.")


def uses_v1_runner(config: Any) -> bool:
    """Return whether the ranks use the older model runner, which only 0.32 has."""
    return _IS_0_32 and not config.use_v2_model_runner
