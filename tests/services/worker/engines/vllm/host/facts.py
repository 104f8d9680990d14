"""A model as vLLM would describe it."""

from pathlib import Path

from segue_worker.engines.vllm.host.model import ModelProperties

MODEL = ModelProperties(
    folder=Path("/models/llama"),
    config={"model_type": "llama", "rope_parameters": {"rope_theta": 10_000.0}},
    options={},
    unstorable=(),
    ropes=(),
    trained_positions=8192,
    max_model_len=4096,
    auto_max_model_len=False,
    in_transformers=False,
    remote_code=False,
    load_format="auto",
    device="cuda",
    dtype="bfloat16",
    head_dtype="bfloat16",
    quantization=None,
    vllm_version="0.36.0",
    runner="v2",
    tensor_parallel_size=1,
)
