"""vLLM's arguments pass through, except those that Segue must control."""

from pathlib import Path

import pytest

from segue_worker.engines.vllm.host.arguments import REQUIRED, check_arguments, check_speculation, model_overrides
from segue_worker.engines.vllm.host.protocol import HostStartError


def test_other_arguments_and_required_values_are_accepted() -> None:
    check_arguments({"tensor_parallel_size": 4, "quantization": "awq", "enable_prefix_caching": True}, REQUIRED, {})


def test_only_arguments_that_change_the_model_are_overrides() -> None:
    numerics = {"dtype": "bfloat16", "quantization": "fp8", "kv_cache_dtype": "fp8", "attention_backend": "FLASHINFER"}
    sizes = {"tensor_parallel_size": 4, "max_model_len": 4_096, "speculative_config": {"method": "ngram"}}
    overrides = {"hf_overrides": {"rope_parameters": {"factor": 4.0}}, "disable_sliding_window": True}
    assert model_overrides(numerics | sizes | overrides) == overrides


def test_another_config_counts_by_its_content(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert model_overrides({"hf_config_path": str(tmp_path)}) == {"hf_config_path": "{}"}
    assert model_overrides({"hf_config_path": "org/model"}) == {"hf_config_path": "org/model"}


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("enable_prefix_caching", False, "--enable-prefix-caching .* True, not False"),
        ("kv_events_config", {}, "--kv-events-config .* tenants' tokens"),
        ("model_share_config", {}, "--model-share-config .* worker's own settings"),
        ("pipeline_parallel_size", 2, "--pipeline-parallel-size .* --tensor-parallel-size"),
        ("distributed_executor_backend", "ray", "--distributed-executor-backend .* local"),
    ],
)
def test_a_refusal_names_the_argument_and_the_reason(name: str, value: object, message: str) -> None:
    with pytest.raises(HostStartError, match=message):
        check_arguments({name: value}, REQUIRED, {})


@pytest.mark.parametrize(
    ("method", "verification", "refused"),
    [("suffix", "standard", "suffix"), ("medusa", "standard", "medusa"), ("mtp", "synthetic", "synthetic")],
)
def test_unsupported_speculation_is_refused_by_name(method: str, verification: str, refused: str) -> None:
    check_arguments({"speculative_config": {"method": method}}, REQUIRED, {})
    with pytest.raises(HostStartError, match=f"'{refused}', which Segue does not support: use one of"):
        check_speculation({"method": method, "rejection_sample_method": verification})


@pytest.mark.parametrize("option", ["prefill_skip_draft_verification", "prefill_context_kv_only"])
def test_an_option_for_servers_that_only_prefill_is_refused(option: str) -> None:
    supported = {"method": "dflash", "rejection_sample_method": "standard"}
    check_speculation(supported | {option: False})
    with pytest.raises(HostStartError, match=f"remove {option} from --speculative-config"):
        check_speculation(supported | {option: True})
