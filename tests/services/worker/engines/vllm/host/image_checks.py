"""How a host decides whether a model takes images. `test_vision_models` runs this under vLLM's interpreter."""

import os
import shutil
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
import PIL.Image
from safetensors.numpy import save_file

from segue.image_rules import FAMILIES
from segue.images import Image
from segue.token_ids import TokenIds
from segue_worker.engines.vllm.host.internals.versions import VERSION
from segue_worker.engines.vllm.host.protocol import VLLM_CPU_VERSION, Start, Submit
from segue_worker.engines.vllm.host.startup import configure_images

MODELS = Path(os.environ["VISION_MODELS"])


def load(model: str | Path, *arguments: str):
    """Return a model's processor, or the reason why it is text-only."""
    with tempfile.TemporaryDirectory() as folder:
        setup = configure_images(Start(str(MODELS / model), ("--enforce-eager", *arguments)), Path(folder))
    config = setup.config
    images = setup.processor or setup.text_only_reason
    options = config.model_config.multimodal_config
    assert options.language_model_only == isinstance(images, str) != config.model_config.supports_multimodal_inputs
    assert not (
        options.enable_mm_embeds or options.get_limit_per_prompt("video") or options.get_limit_per_prompt("audio")
    )
    return images


@unittest.skipUnless(VERSION == VLLM_CPU_VERSION, "only 0.32 has these limits")
class OldVersionTest(unittest.TestCase):
    def test_bidirectional_images_and_several_ranks_are_text_only(self) -> None:
        self.assertNotIsInstance(load("smolvlm"), str)
        # Gemma's code needs torchvision, which this environment lacks, so SmolVLM takes on its kind of attention.
        with mock.patch("vllm.config.ModelConfig.is_mm_prefix_lm", True):
            self.assertIn("can split them between steps", load("smolvlm"))
        self.assertIn("only with one rank", load("smolvlm", "-tp=2"))


@unittest.skipIf(VERSION == VLLM_CPU_VERSION, "its environment lacks torchvision")
class ImagesTest(unittest.TestCase):
    def test_the_real_processors_agree_on_extreme_sizes_and_make_few_pixels(self) -> None:
        models = [(folder.name,) for folder in MODELS.iterdir()]
        sizes = ((1, 1), (3, 3), (200, 1), (1, 200), (3, 600), (600, 3), (1920, 30), (330, 66_000), (4096, 4096))
        for arguments in (*models, ("gemma4", "--mm-processor-kwargs.max_soft_tokens=70")):
            images = load(*arguments)
            for size in sizes:
                with self.subTest(arguments=arguments, size=size):
                    assert images.process(PIL.Image.new("RGB", size))["pixel_values"].data.nbytes <= 13e6

    def test_the_operators_settings_reach_the_rule_and_the_fingerprint(self) -> None:
        for family, setting, changed in (
            ("qwen", "max_pixels=4000000", {"max_pixels": 4_000_000}),
            ("qwen2_5_vl", "max_pixels=4000000", {"max_pixels": 4_000_000}),
            ("qwen", "min_pixels=100000", {"min_pixels": 100_000}),
            ("qwen", "images_kwargs.size.longest_edge=500000", {"max_pixels": 500_000}),
            ("gemma4", "max_soft_tokens=70", {"max_cells": 70}),
            ("smolvlm", "size.longest_edge=64", {"longest_edge": 64}),
            ("smolvlm", "resample=2", {}),
        ):
            with self.subTest(setting):
                plain = load(family)
                other = load(family, f"--mm-processor-kwargs.{setting}")
                self.assertNotIsInstance(other, str)
                assert other.rule.settings == plain.rule.settings | changed and other.settings != plain.settings

    def test_the_fingerprint_covers_the_backend_but_no_path(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            moved = load(shutil.copytree(MODELS / "qwen", Path(folder, "model")))
        assert moved.settings == load("qwen").settings and "torchvision" in str(moved.settings)

    def test_a_text_only_model_says_why(self) -> None:
        for family, argument, reason in (
            ("qwen", "--language-model-only", "--language-model-only"),
            ("qwen", "--limit-mm-per-prompt.image=0", "image limit of 0"),
            ("gemma4", "--max-num-batched-tokens=280", "raise --max-num-batched-tokens to 282"),
            ("gemma4", "--long-prefill-token-threshold=100", "an image must fit one step"),
            ("smolvlm", "--mm-processor-kwargs.do_image_splitting=false", "disagree"),
        ):
            self.assertIn(reason, load(family, argument))
        with mock.patch.dict(FAMILIES, clear=True):
            self.assertIn("no rule for the images of qwen3_5", load("qwen"))
        with tempfile.TemporaryDirectory() as name:
            folder = shutil.copytree(MODELS / "qwen", Path(name, "model"))
            (folder / "processor_config.json").unlink()
            reason = load(folder)
            assert "cannot be processed" in reason and name not in reason
            save_file({"lm_head.weight": np.zeros(1)}, folder / "model.safetensors")
            self.assertIn("lack the vision encoder", load(folder))

    def test_a_model_whose_steps_cannot_end_between_images_is_text_only(self) -> None:
        with mock.patch("segue_worker.engines.vllm.host.internals.images.envs", VLLM_BATCH_INVARIANT=True):
            self.assertIn("unset VLLM_BATCH_INVARIANT", load("qwen"))
            self.assertNotIsInstance(load("gemma4"), str)
        with mock.patch("vllm.config.VllmConfig.num_prefill_lookahead_tokens", 3):
            self.assertIn("use one draft token", load("qwen"))

    def test_tokens_follow_from_the_size_and_names_from_the_tenant(self) -> None:
        images = load("qwen")
        tokens = []
        for number in range(100):
            image = Image("ab" * 17, 1000 + 9 * number, 1080)
            tokens += image.placeholder_ids(images.rule.tokens(image.width, image.height))
        jobs = [Submit(1, bytes([n]) * 32, TokenIds(tokens), len(tokens), 1, pinned_tokens=len(tokens)) for n in (0, 1)]
        with mock.patch.object(images, "_processor", None):
            (_, first, first_images), (_, second, second_images) = (images.expand(job, {}, 2048) for job in jobs)
        assert len(first) == 100 and first[0].identifier != second[0].identifier
        assert first_images.tenant == second_images.tenant  # A new root, as from a cache salt, earns no further turn.
        self.assertRaisesRegex(ValueError, "exceeds the encoder's 2000 tokens", images.expand, jobs[0], {}, 2000)


if __name__ == "__main__":
    unittest.main()
