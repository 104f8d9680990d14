"""The embedded overlay's pods, run from freshly built images. The tests share the pods, and the last one stops them."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from k8s.check import ROOT, render
from k8s.rules import Rendering
from segue_cli.secrets.folder import load_or_create
from tests.images.builds import PODMAN, build_images, run
from tests.images.node import Node

pytestmark = pytest.mark.timeout(3_600)

PROGRAMS = ("buildah", "podman", "crun", "slirp4netns", "debootstrap", "ip")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIB = 1 << 20


@pytest.fixture(scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"unsupported here: the image tests need root and {', '.join(PROGRAMS)}")
    build_images()
    folder = tmp_path_factory.mktemp("pods")
    print(f"The pods' logs and volumes are in {folder}")
    node = Node(Rendering(render(ROOT / "k8s/overlays/embedded")), load_or_create(folder / "secrets"), folder)
    async with node.running():
        yield node


async def chat(node: Node, text: str, key: str | None = None) -> httpx.Response:
    (ingress,) = node.named("ingress")
    url = f"http://{ingress.pod.address}:{ingress.port('http')}/v1/chat/completions"
    body = {"model": MODEL, "messages": [{"role": "user", "content": text}], "temperature": 0, "max_tokens": 16}
    async with httpx.AsyncClient(trust_env=False, timeout=900) as http:
        return await http.post(url, json=body, headers={"Authorization": f"Bearer {key}"} if key else {})


async def answer(node: Node, text: str) -> dict[str, Any]:
    response = await chat(node, text, (node.folder / "secrets/api-key").read_text())
    assert response.is_success, response.text
    return response.json()


def quantity_bytes(quantity: str) -> int:
    return int(quantity[:-2]) * {"Mi": MIB, "Gi": 1024 * MIB}[quantity[-2:]]


def size_bytes(folder: Path) -> int:
    return int(run("du", "--summarize", "--block-size=1", folder).split()[0])


async def test_every_container_passes_its_probes(node: Node) -> None:
    for container in node.containers:
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            assert await container.passes(kind), f"{container.name}: {kind}"


def test_every_container_is_confined(node: Node) -> None:
    for container in node.containers:
        status = dict(line.split(":", 1) for line in (container.proc / "1/status").read_text().splitlines())
        assert status["Uid"].split() == ["65532"] * 4, container.name
        assert (int(status["CapBnd"], 16), int(status["NoNewPrivs"]), int(status["Seccomp"])) == (0, 1, 2)
        assert os.statvfs(container.proc.parent).f_flag & os.ST_RDONLY, container.name


def test_worker_image_has_no_cuda_libraries(node: Node) -> None:
    packages = run(*PODMAN, "exec", node.named("worker")[0].name, "pip", "list", "--format=freeze").split()
    assert any(package.startswith("torch==") for package in packages)
    assert not [package for package in packages if package.startswith("nvidia")]


async def test_chat_needs_the_api_key(node: Node) -> None:
    question = "What is the capital of France?"
    assert (await chat(node, question)).status_code == 401
    assert (await chat(node, question, "wrong")).status_code == 401
    assert "Paris" in (await answer(node, question))["choices"][0]["message"]["content"]


async def test_long_prompt_outlives_its_worker_through_minio(node: Node, soak: bool) -> None:
    # The larger size is nearly the model's whole context, and fills the KV cache for the memory check below.
    words = 8_000 if soak else 1_200
    prompt = "Count these words:" + " one two three four" * (words // 4)
    first = await answer(node, prompt)
    assert first["segue"]["computed_tokens"] >= words
    (worker,) = (container for container in node.named("worker") if container.pod.name == first["segue"]["worker"])
    await worker.child.stop()

    second = await answer(node, prompt)
    assert second["segue"]["worker"] != worker.pod.name
    assert second["segue"]["restored_by_tier"]["object"]["tokens"] > words - 256
    assert second["choices"] == first["choices"]


async def test_containers_exit_cleanly_and_stayed_within_their_limits(node: Node) -> None:
    print()
    for name in ("ingress", "router", "worker", "catalog", "setup", "minio", "etcd"):
        for container in node.named(name):
            await container.child.stop()
            limit = container.manifest["resources"]["limits"]["memory"]
            print(f"{container.name}: peak RSS {container.peak_rss_bytes // MIB} MiB of {limit}")

    for container in node.containers:
        assert container.child.exit_code == 0, container.name
        assert "Traceback" not in node.log_path(container.name).read_text(), container.name
        limit = container.manifest["resources"]["limits"]["memory"]
        assert 0 < container.peak_rss_bytes < quantity_bytes(limit), container.name
    for pod in node.pods:
        for volume in pod.template.spec["volumes"]:
            if "emptyDir" in volume:
                limit = volume["emptyDir"]["sizeLimit"]
                assert size_bytes(pod.folder / volume["name"]) < quantity_bytes(limit), pod.name
