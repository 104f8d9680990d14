"""Every preset, against a real kube-apiserver and controller-manager."""

from __future__ import annotations

from pathlib import Path

import pytest

from k8s.render import PRESETS, render
from segue_cli.embedded.polling import poll
from tests.k8s.control_plane import ControlPlane
from tests.k8s.rendering import Rendering

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

# This changes every pod, including the Job's, and adds the kinds of worker that no preset has.
UPGRADE = {
    "images": {"tag": "next", "pullSecrets": [{"name": "registry"}]},
    "ingress": {"service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "spotNodeLabels": {"spot": "true"},
    "worker": {"stockVllm": {"image": ""}},
    "models": {
        "stock": {
            "source": "/model",
            "stockVllm": {"image": "vllm", "offloadGiB": 1},
            "args": "A=1 vllm serve /model --chat-template examples/a.jinja",
        },
        "persistent".ljust(33, "x"): {"source": "tiny", "disk": {"persistent": True}, "spot": "never"},
        "1": {"source": "tiny", "disk": {"storageClass": "nvme"}, "spot": "required"},
        "template": {"source": "tiny", "chatTemplate": "{{ messages }}\n", "maxSkew": 8},
    },
}


@pytest.mark.parametrize("name", PRESETS)
async def test_preset_creates_its_pods_and_can_be_upgraded(plane: ControlPlane, name: str, tmp_path: Path) -> None:
    versions = [render(name, values, namespace=name) for values in (None, UPGRADE)]
    kinds = {(manifest["apiVersion"], manifest["kind"]) for manifest in Rendering(versions[0]).objects}
    for api_version, kind in kinds:
        if "." in api_version and ".k8s.io/" not in api_version:
            plane.define(api_version, kind)
    async for _ in poll("the server knows every kind", interval_s=0.5):
        if {kind for _, kind in kinds} <= set(plane.kubectl("api-resources").split()):
            break

    for text in versions:
        (tmp_path / "segue.yaml").write_text(text)
        plane.kubectl("apply", f"--filename={tmp_path}")
        templates = Rendering(text).pods
        assert len(templates) >= 4
        async for _ in poll("every workload has its pods", interval_s=1):
            labels = [pod["metadata"]["labels"].items() for pod in plane.get(name, "pods")]
            if all(
                sum(template.labels.items() <= each for each in labels) >= template.workload["spec"].get("replicas", 1)
                for template in templates
            ):
                break
    with pytest.raises(AssertionError, match='forbidden: violates PodSecurity "restricted'):
        plane.kubectl("run", "unrestricted", "--image=none", f"--namespace={name}")
