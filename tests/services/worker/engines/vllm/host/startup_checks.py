"""Checks of the host's start-up that load no model. They use unittest, as vLLM's interpreter lacks pytest."""

import json
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from vllm.v1.core.sched.scheduler import Scheduler

import segue_worker.engines.vllm.host.server  # noqa: F401 - importing it checks every name that the host imports
from segue_worker.engines.vllm.host.arguments import REQUIRED
from segue_worker.engines.vllm.host.connector import Ranks
from segue_worker.engines.vllm.host.internals.config import check_assigned_names, create_config
from segue_worker.engines.vllm.host.internals.names import overrides, patch
from segue_worker.engines.vllm.host.protocol import HostStartError


def configure(**arguments):
    """Return the config of a vision model without weights, with the host's connector."""
    gemma = {"model_type": "paligemma", "architectures": ["PaliGemmaForConditionalGeneration"]}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(gemma))
        own = {"model": folder, "skip_tokenizer_init": True, "kv_transfer_config": Ranks(Path(folder)).transfer_config}
        return create_config({**REQUIRED, **own, **arguments})


class StartupTest(unittest.TestCase):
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
