"""Helm and `kubectl apply` both bring up the evaluation preset, with its real model."""

from __future__ import annotations

import pytest
from openai import AuthenticationError

from segue_cli.embedded.polling import poll
from tests.cluster.installation import TIMEOUT_S, Cluster, Installation, wait_for_model

pytestmark = pytest.mark.timeout(3_600)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


async def test_both_ways_to_install_serve_with_their_own_secrets(cluster: Cluster) -> None:
    async with cluster.installation() as segue:
        await segue.install({})
        await check_serving(segue)
        first_ca = (await segue.secret("segue-operator-tls"))["ca.crt"]

    async with cluster.installation() as segue:
        await segue.apply()
        await check_serving(segue)
        assert (await segue.secret("segue-operator-tls"))["ca.crt"] != first_ca
        await check_second_run_of_the_job(segue)
        await check_confinement_and_clean_exits(segue)


async def check_serving(segue: Installation) -> None:
    request = {"model": MODEL, "messages": [{"role": "user", "content": "What is the capital of France?"}]}
    async with segue.client() as client:
        await wait_for_model(client, MODEL)
        answer = await client.chat.completions.create(**request, temperature=0, max_tokens=16)
        assert "Paris" in answer.choices[0].message.content
        with pytest.raises(AuthenticationError):
            await client.with_options(api_key="wrong").chat.completions.create(**request)
    assert not [name for name, status in (await segue.containers()).items() if status["restartCount"]]


async def check_second_run_of_the_job(segue: Installation) -> None:
    async def versions() -> set[str]:
        columns = "--output=custom-columns=:.metadata.name,:.metadata.resourceVersion"
        return set((await segue.kubectl("get", "secrets", columns)).splitlines())

    before = await versions()
    pods = set(await segue.pods())
    await segue.kubectl("delete", "secret", "segue-viewer-tls")
    await segue.kubectl("delete", "job", "--selector=app.kubernetes.io/name=segue-secrets")
    await segue.apply()
    await segue.kubectl("wait", "job", "--all", "--for=condition=Complete", f"--timeout={TIMEOUT_S}s")
    assert [line.split()[0] for line in await versions() - before] == ["segue-viewer-tls"]
    assert set(await segue.pods()) == pods


async def check_confinement_and_clean_exits(segue: Installation) -> None:
    order = ("ingress", "router", "worker", "catalog", "setup", "minio", "etcd")
    for pod, name in sorted(await segue.containers(), key=lambda container: order.index(container[1])):
        shell = ("exec", pod, f"--container={name}", "--", "sh", "-c")
        status = await segue.kubectl(*shell, "cat /proc/1/status; grep ' / ' /proc/1/mounts")
        # Not root, no capabilities, no escalation, a seccomp filter, and a read-only root file system.
        for expected in ("Uid:\t65532\t65532", f"CapBnd:\t{0:016}", "NoNewPrivs:\t1", "Seccomp:\t2", " ro,"):
            assert expected in status, name

        # Unlike a deleted pod, a restarted container leaves its exit code and its log. The delay lets `exec` return.
        await segue.kubectl(*shell, "(sleep 5; kill 1) > /dev/null 2>&1 &")
        async for _ in poll(f"{name} restarts", TIMEOUT_S, interval_s=1):
            container = (await segue.containers())[pod, name]
            if container["restartCount"]:
                break
        assert container["lastState"]["terminated"]["exitCode"] == 0, name
        assert "Traceback" not in await segue.kubectl("logs", pod, f"--container={name}", "--previous"), name
