"""Checks of the host's start-up that load no model. They use unittest, as vLLM's interpreter lacks pytest."""

import json
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from vllm.v1.core.sched.scheduler import Scheduler

from segue_worker.engines.vllm.host import server  # Importing it checks every name that the host imports.
from segue_worker.engines.vllm.host.arguments import REQUIRED
from segue_worker.engines.vllm.host.connector import transfer_config
from segue_worker.engines.vllm.host.internals.config import check_assigned_names, create_config
from segue_worker.engines.vllm.host.internals.names import overrides, patch
from segue_worker.engines.vllm.host.protocol import HostStartError, Start


def configure(**arguments):
    """Return the config of a vision model without weights, with the host's connector."""
    gemma = {"model_type": "paligemma", "architectures": ["PaliGemmaForConditionalGeneration"]}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(gemma))
        own = {"model": folder, "skip_tokenizer_init": True, "kv_transfer_config": transfer_config(Path(folder))}
        return create_config({**REQUIRED, **own, **arguments})


LLAMA = {"model_type": "llama", "architectures": ["LlamaForCausalLM"]}
OWN_CONFIG = {"auto_map": {"AutoConfig": "own.OwnConfig"}}
OWN_CODE = "from transformers import LlamaConfig\nclass OwnConfig(LlamaConfig):\n    model_type = 'own'\n"


def check(config: dict, *arguments: str, may_run_code: bool = False):
    """Return the config of a model that has code but no weights, after the host's checks."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config))
        Path(folder, "own.py").write_text(OWN_CODE)
        with mock.patch("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(Path(folder, "modules"))):
            return server.configure(
                Start(folder, ("--enforce-eager", *arguments), may_run_code=may_run_code), Path(folder)
            )


class StartupTest(unittest.TestCase):
    def test_code_runs_only_from_the_operators_folder_and_only_if_it_is_needed(self) -> None:
        trust, own = "--trust-remote-code", LLAMA | OWN_CONFIG | {"model_type": "own"}
        assert not check(LLAMA | OWN_CONFIG, trust, may_run_code=True).model_config.trust_remote_code
        elsewhere = own | {"auto_map": {"AutoConfig": "owner/name--own.OwnConfig"}}
        draft = '--speculative-config={"model": "owner/draft", "num_speculative_tokens": 1}'
        for config, *arguments, may_run_code in (
            (own, trust, False),
            (own, True),
            (elsewhere, trust, True),
            (own, trust, draft, True),
        ):
            with self.assertRaisesRegex(HostStartError, "needs the model's own Python code"):
                check(config, *arguments, may_run_code=may_run_code)
        assert type(check(own, trust, may_run_code=True).model_config.hf_config).__name__ == "OwnConfig"

    def test_a_refusal_names_the_flag_as_it_was_written(self) -> None:
        for flag, message in (
            ("--enable_lora", "remove --enable_lora from"),
            ("--kv-events-config.topic=a", "remove --kv-events-config from"),
            ("--api_key=secret", r"has no --api_key \("),
        ):
            self.assertRaisesRegex(HostStartError, message, check, LLAMA, flag)

    def test_chunked_attention_is_refused_without_the_weights(self) -> None:
        llama4 = {"model_type": "llama4_text", "architectures": ["Llama4ForCausalLM"]}
        self.assertRaisesRegex(HostStartError, "chunked local attention", check, llama4)
        check(llama4, "--disable-hybrid-kv-cache-manager")

    def test_the_connector_leaves_a_vision_model_text_only(self) -> None:
        model = configure().model_config
        assert model.is_multimodal_model and not model.multimodal_config.enable_mm_embeds
        assert not model.supports_multimodal_inputs

    def test_an_argument_that_vllm_lacks_is_an_error(self) -> None:
        with self.assertRaisesRegex(HostStartError, r"has no AsyncEngineArgs\.renamed"):
            configure(renamed=True)

    def test_a_request_attribute_that_vllm_lacks_is_an_error(self) -> None:
        check_assigned_names()
        with mock.patch(f"{create_config.__module__}.Request") as request:
            del request.return_value.prefill_stats
            self.assertRaisesRegex(HostStartError, "prefill_stats", check_assigned_names)

    def test_a_patch_of_a_missing_name_is_an_error(self) -> None:
        with self.assertRaisesRegex(HostStartError, r"has no Scheduler\.renamed"):
            patch(Scheduler, "renamed", None)

    def test_an_override_of_a_missing_name_is_an_error(self) -> None:
        subclass = type("Own", (Scheduler,), {"schedule": None, "_renamed": None})
        assert overrides(adds=("_renamed",))(subclass) is subclass
        with self.assertRaisesRegex(HostStartError, r"has no Scheduler\._renamed"):
            overrides()(subclass)


if __name__ == "__main__":
    unittest.main()
