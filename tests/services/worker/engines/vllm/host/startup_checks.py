"""Checks of the host's start-up that load no model. They use unittest, as vLLM's interpreter lacks pytest."""

import contextlib
import io
import json
import os
import shutil
import socket
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from huggingface_hub import constants as hub
from vllm.v1.core.sched.scheduler import Scheduler

from segue import portability
from segue_worker.engines.vllm.host import server, startup  # noqa: F401 - `server` imports all that the host uses
from segue_worker.engines.vllm.host.arguments import REQUIRED
from segue_worker.engines.vllm.host.connector import _RankServer, transfer_config
from segue_worker.engines.vllm.host.internals.config import check_assigned_names, create_config, prepare_process
from segue_worker.engines.vllm.host.internals.names import overrides, patch
from segue_worker.engines.vllm.host.protocol import Channel, HostStartError, Start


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


def write_model(folder: Path, config: dict) -> None:
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "own.py").write_text(OWN_CODE)


def check(config: dict, *arguments: str, may_run_code: bool = False):
    """Return the config of a model that has code but no weights, after the host's checks.

    The hub's cache has a model with the same code as owner/name, and as name.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        commit = "a" * 40
        write_model(folder / "model", config)
        for repository in (folder / "models--owner--name", folder / "models--name"):
            write_model(repository / "snapshots" / commit, LLAMA | OWN_CONFIG | {"model_type": "own"})
            (repository / "refs").mkdir()
            (repository / "refs" / "main").write_text(commit)
        with (
            mock.patch("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(folder / "modules")),
            mock.patch.multiple(hub, HF_HUB_CACHE=name, HF_HUB_OFFLINE=True),
            mock.patch.dict(os.environ),
            mock.patch("vllm.transformers_utils.repo_utils.time"),  # vLLM waits 2 s before it repeats a failure.
        ):
            start = Start(str(folder / "model"), ("--enforce-eager", *arguments), may_run_code=may_run_code)
            return startup.configure(start, folder)


class StartupTest(unittest.TestCase):
    def test_code_runs_only_from_the_operators_folder_and_only_if_it_is_needed(self) -> None:
        trust = "--trust-remote-code"
        own = LLAMA | OWN_CONFIG | {"model_type": "own"}
        assert not check(LLAMA | OWN_CONFIG, trust, may_run_code=True).model_config.trust_remote_code
        elsewhere = own | {"auto_map": {"AutoConfig": "owner/name--own.OwnConfig"}}
        draft = '--speculative-config={"model": "owner/name", "num_speculative_tokens": 1}'
        for config, *arguments, may_run_code in (
            (own, trust, False),
            (own, True),
            (elsewhere, trust, True),
            (own | {"auto_map": {"AutoConfig": "name--own.OwnConfig"}}, trust, True),
            (own, trust, draft, True),
            (LLAMA, trust, "--hf-config-path=owner/name", True),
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

    def test_a_secret_in_a_config_file_is_not_repeated(self) -> None:
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            print("api-key: secret", file=file, flush=True)
            with self.assertRaisesRegex(HostStartError, "has no --api-key") as raised:
                check(LLAMA, "--config", file.name)
        assert "secret" not in str(raised.exception)

    def test_a_config_cannot_make_vllm_load_other_weights(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            target = Path(folder, "target")
            write_model(target, LLAMA)
            replaced = str(target), str(target), None
            with mock.patch("vllm.engine.arg_utils.maybe_override_with_speculators", return_value=replaced):
                self.assertRaisesRegex(HostStartError, f"this is a draft model: serve {target}", check, LLAMA)

    def test_chunked_attention_is_refused_without_the_weights(self) -> None:
        llama4 = {"model_type": "llama4_text", "architectures": ["Llama4ForCausalLM"]}
        self.assertRaisesRegex(HostStartError, "chunked local attention", check, llama4)
        check(llama4, "--disable-hybrid-kv-cache-manager")

    def test_an_option_for_servers_that_only_prefill_is_refused(self) -> None:
        options = {"method": "ngram", "num_speculative_tokens": 1, "prefill_skip_draft_verification": True}
        with self.assertRaisesRegex(Exception, "prefill_skip_draft_verification"):  # 0.32 does not know the option.
            check(LLAMA, f"--speculative-config={json.dumps(options)}")

    @unittest.skipUnless(shutil.which("numactl"), "unsupported here: numactl is not installed")
    def test_the_host_is_bound_as_vllm_would_bind_its_engine_core(self) -> None:
        cores = os.sched_getaffinity(0)
        policy = portability.memory_policy()
        self.addCleanup(os.sched_setaffinity, 0, cores)
        self.addCleanup(portability.set_memory_policy, policy)
        os.sched_setaffinity(0, {min(cores)})  # This makes a binding visible on a machine with one node.

        def binding_after(*arguments: str):
            with mock.patch.dict(os.environ, VLLM_WORKER_MULTIPROC_METHOD="spawn"):
                prepare_process(check(LLAMA, *arguments))
            return os.sched_getaffinity(0), Path("/proc/thread-self/numa_maps").read_text().split()[1]

        assert binding_after() == binding_after("--no-numa-bind") == ({min(cores)}, "default")
        node_cores = {int(path.name[3:]) for path in Path("/sys/devices/system/node/node0").glob("cpu[0-9]*")}
        assert binding_after("--numa-bind", "--numa-bind-nodes", "0") == (node_cores & cores, "bind:0")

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

    def test_a_rank_whose_host_has_exited_logs_nothing(self) -> None:
        connection, host = socket.socketpair()
        host.close()
        with connection, contextlib.redirect_stderr(io.StringIO()) as log:
            _RankServer(Channel(connection), mock.Mock(description=None)).start()
        assert log.getvalue() == ""


if __name__ == "__main__":
    unittest.main()
