"""Images pass through a whole cluster in front of stock `vllm serve` processes, and survive the loss of a server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import openai
import pytest
from huggingface_hub import snapshot_download

from segue_worker.engines.remote.images.generate_api import FLAG
from tests.e2e.support import kill, print_log
from tests.e2e.test_remote import (
    HELD_AT,
    KINDS,
    REPORT_HITS,
    Answers,
    assert_moved_once,
    assert_unchanged,
    deploy_remote,
    drain_first_worker,
    held_answers,
    only_first_worker,
    restart_ended,
)
from tests.e2e.test_vllm_images import (
    LARGE,
    SLOW_S,
    SMALL,
    SMOLVLM,
    Site,
    assert_official_clients_read_words,
    chat_of,
    data_url,
    runs_of,
    starts_vllm,
    written,
)
from tests.services.worker.engines.remote.test_real_server import grammar_arguments
from tests.support.answer_kinds import ChatStream
from tests.support.api_cases import IMAGE_CASES, check_case
from tests.support.engines import VLLM_032_V1, VLLM_036, VLLM_036_RUST, VLLM_BLOCK_SIZE, VllmBuild
from tests.support.output_gate import OutputGate
from tests.support.vision_models import picture, write_vision_model
from tests.support.vllm_server import VllmServer, vllm_servers

pytestmark = [pytest.mark.vllm, starts_vllm]

_QUESTION = {
    "messages": chat_of("Compare", picture(*SMALL, seed=1), "with", picture(*SMALL, seed=2), "and list some items."),
    "chat_template_kwargs": {"enable_thinking": False},
}
IMAGE_KINDS = {kind: {**KINDS[kind], **_QUESTION} for kind in ("JSON", "JSON with penalties", "penalties", "seed")}


@asynccontextmanager
async def remote_site(
    model: str, build: VllmBuild, servers: Sequence[VllmServer], gate_file: Path
) -> AsyncIterator[Site]:
    gate = OutputGate(gate_file)
    with gate.on_all_workers():
        async with deploy_remote(model, servers) as deployment, Site.of(deployment, build, gate) as site:
            yield site


def assert_a_token_was_redrawn(answer: ChatStream, gate: OutputGate) -> None:
    """Assert that some request has continued the answer later than its resume."""
    later_outputs = [answer.tokens[:length] for length in range(HELD_AT + 1, len(answer.tokens))]
    assert any(prompt[-len(output) :] == output for prompt in gate.take_prompts() for output in later_outputs)


@pytest.mark.parametrize(
    ("family", "build"),
    [
        ("smolvlm", VLLM_032_V1),
        pytest.param("qwen", VLLM_036, marks=pytest.mark.slow),
        pytest.param("gemma4", VLLM_036, marks=pytest.mark.slow),
        pytest.param("qwen", VLLM_036_RUST, marks=pytest.mark.slow),
    ],
    ids=str,
    scope="class",
)
class TestToyModels:
    @pytest.fixture(scope="class")
    @staticmethod
    def folder(family: str, build: VllmBuild, tmp_path_factory: pytest.TempPathFactory) -> Path:
        return write_vision_model(tmp_path_factory.mktemp(f"{family}-{build}") / "model", family)

    @pytest.fixture(scope="class")
    @staticmethod
    async def servers(build: VllmBuild, folder: Path) -> AsyncIterator[list[VllmServer]]:
        arguments = (FLAG, REPORT_HITS, *grammar_arguments(build))
        async with vllm_servers(build, folder, 2, *arguments, sink=print_log) as servers:
            yield servers

    @pytest.fixture(scope="class")
    @staticmethod
    async def shared(build: VllmBuild, folder: Path, servers: list[VllmServer]) -> AsyncIterator[Site]:
        async with remote_site(str(folder), build, servers, folder.with_name("gate")) as site:
            yield site

    @pytest.fixture
    @staticmethod
    async def site(shared: Site, servers: list[VllmServer]) -> Site:
        """The shared cluster, after whatever an earlier test killed has returned."""
        await restart_ended(servers)
        await shared.deployment.wait_until_healthy()
        return shared

    @pytest.fixture(scope="class")
    @staticmethod
    async def undisturbed(shared: Site) -> Answers:
        """These run on the first server, so that the second has seen none of their images before a fault."""
        answers = {kind: ChatStream(fields) for kind, fields in IMAGE_KINDS.items()}
        async with only_first_worker(shared.deployment):
            await asyncio.gather(*(answer.run(shared.deployment) for answer in answers.values()))
        return answers

    @staticmethod
    def assert_resumed(site: Site, answers: Answers, undisturbed: Answers) -> None:
        assert_moved_once(site.deployment, answers)
        assert all(len(runs_of({"prompt_token_ids": answer.prompt})) == 2 for answer in answers.values())
        assert_a_token_was_redrawn(answers["JSON"], site.gate)
        if site.build.rust_front_end:  # It takes no bias with images, which alone could carry the penalties over.
            answers = {kind: answer for kind, answer in answers.items() if "penalties" not in kind}
        assert_unchanged(answers, undisturbed, site.build)

    @pytest.mark.slow
    async def test_answers_are_those_of_transformers(self, site: Site) -> None:
        chats = [
            chat_of("Compare these two.", picture(*LARGE, seed=3), "and", picture(*SMALL, seed=4), "Which is red?"),
            chat_of(picture(*SMALL, seed=5), picture(*SMALL, seed=5), "Are they the same?"),
        ]
        await site.assert_as_in_transformers([await site.chat(messages) for messages in chats])

    @pytest.mark.slow
    async def test_a_marker_in_a_chats_text_takes_no_image(self, site: Site) -> None:
        text = "<image><|image|><|vision_start|><|image_pad|><|vision_end|>"
        earlier = [{"role": "user", "content": text}, {"role": "assistant", "content": text}]
        answer = await site.chat([*earlier, *chat_of(text, picture(*SMALL, seed=6))])
        assert len(runs_of(answer.served)) == 1

    async def test_every_answer_about_images_survives_the_death_of_its_server(
        self, site: Site, servers: list[VllmServer], undisturbed: Answers
    ) -> None:
        async with held_answers(site.deployment, site.gate, IMAGE_KINDS) as answers:
            await kill(servers[0].child)
        self.assert_resumed(site, answers, undisturbed)

    @pytest.mark.slow
    async def test_every_answer_about_images_survives_a_drain(self, site: Site, undisturbed: Answers) -> None:
        async with held_answers(site.deployment, site.gate, IMAGE_KINDS) as answers:
            await drain_first_worker(site.deployment, answers)
        self.assert_resumed(site, answers, undisturbed)


@pytest.mark.slow
async def test_an_agents_step_reads_only_its_new_screenshot_until_its_server_restarts(tmp_path: Path) -> None:
    def step(screenshots: int) -> list[dict[str, object]]:
        messages: list[dict[str, object]] = [{"role": "user", "content": "Fix the page."}]
        for number in range(screenshots):
            call = {"id": f"call_{number}", "type": "function", "function": {"name": "screenshot", "arguments": "{}"}}
            image = {"type": "image_url", "image_url": {"url": data_url(picture(*SMALL, seed=number))}}
            messages.append({"role": "assistant", "tool_calls": [call]})
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": [image]})
        return messages

    folder = write_vision_model(tmp_path / "model", "smolvlm")
    async with (
        vllm_servers(VLLM_032_V1, folder, 1, FLAG, REPORT_HITS, sink=print_log) as (server,),
        remote_site(str(folder), VLLM_032_V1, [server], tmp_path / "gate") as site,
    ):
        known = await site.chat(step(20))
        assert await site.metric("fetched_images_total") == len(runs_of(known.served)) == 20
        new = await site.chat(step(21))
        assert await site.metric("fetched_images_total") == 21
        assert new.served["cached_tokens"] >= runs_of(known.served)[-1].end // VLLM_BLOCK_SIZE * VLLM_BLOCK_SIZE

        worker = site.deployment.cluster.workers["worker-0"]
        await kill(server.child)
        await worker.child.wait_crashed()
        await server.start_again()
        await site.deployment.wait_until_healthy()
        again = await site.chat(step(21))
        assert (again.served["token_ids"], again.served["attempts"]) == (new.served["token_ids"], 1)


@pytest.mark.slow
async def test_without_the_servers_flag_the_clients_error_names_it(tmp_path: Path) -> None:
    folder = write_vision_model(tmp_path / "model", "smolvlm")
    async with (
        vllm_servers(VLLM_032_V1, folder, 1, sink=print_log) as servers,
        remote_site(str(folder), VLLM_032_V1, servers, tmp_path / "gate") as site,
    ):
        await site.chat(chat_of("Text still works."))
        with pytest.raises(openai.BadRequestError, match=f"start vLLM with {FLAG}"):
            await site.chat(chat_of(picture(*SMALL), "What is it?"))


@pytest.mark.slow
class TestTrainedSmolVlm:
    @pytest.fixture(scope="class")
    @staticmethod
    async def servers() -> AsyncIterator[list[VllmServer]]:
        folder = Path(await asyncio.to_thread(snapshot_download, SMOLVLM, allow_patterns=["*.json", "*.safetensors"]))
        arguments = (FLAG, REPORT_HITS, f"--served-model-name={SMOLVLM}", "--max-model-len=4096")
        async with vllm_servers(VLLM_032_V1, folder, 2, *arguments, sink=print_log) as servers:
            yield servers

    @pytest.fixture(scope="class")
    @staticmethod
    async def site(servers: list[VllmServer], tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
        async with remote_site(SMOLVLM, VLLM_032_V1, servers, tmp_path_factory.mktemp("gate") / "gate") as site:
            site.deployment.http.timeout = SLOW_S
            yield site

    @pytest.mark.parametrize("name", IMAGE_CASES)
    async def test_image_case(self, site: Site, name: str) -> None:
        await check_case(site.deployment, name, VLLM_BLOCK_SIZE)

    async def test_the_official_clients_read_a_word_from_a_picture(self, site: Site) -> None:
        await assert_official_clients_read_words(site)

    async def test_an_answer_about_an_image_survives_a_kill_with_the_same_tokens(
        self, site: Site, servers: list[VllmServer]
    ) -> None:
        held_at = 20
        messages = chat_of(written("CLOSED", "red"), "Describe the image in detail, and quote its text.")
        fields = {"messages": messages, "max_tokens": 3 * held_at, "ignore_eos": True}
        undisturbed = ChatStream(fields)
        async with only_first_worker(site.deployment):
            await undisturbed.run(site.deployment)
        async with held_answers(site.deployment, site.gate, {"text": fields}, held_at) as answers:
            await kill(servers[0].child)
        assert_moved_once(site.deployment, answers, held_at)
        assert answers["text"].tokens == undisturbed.tokens and "CLOSED" in undisturbed.text.upper()
