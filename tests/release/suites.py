"""The six suites of a release, in the order in which `make test-release` first runs them.

The runs on the newest dependencies (`make test-newest`, `make test-vllm-newest`) are weekly warnings, and do not decide
a release. Nor do the targets of the single services, because the suites include their tests and start their images.
"""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from typing import Literal

_Need = Literal["gpu", "root", "nodes", "cluster"]


@dataclass(frozen=True)
class Step:
    """One command of a suite.

    Attributes:
        name: Identifies the step on the command line, in the table, in the record and in the names of its files.
        command: Runs in the repository's root.
        needs: The hardware or privilege without which the step cannot run.
    """

    name: str
    command: tuple[str, ...]
    needs: _Need | None = None

    def obstacle(self, context: str) -> str:
        """Return why the step cannot run on this machine with this kubectl context, or nothing if it can."""
        if self.needs == "gpu" and subprocess.call("nvidia-smi --list-gpus 2>&1 | grep -q ^GPU", shell=True):
            return "no GPU"
        if self.needs == "root" and os.geteuid() != 0:
            return "needs root"
        if self.needs == "nodes":
            from tests.cluster.nodes.__main__ import obstacles  # This takes a second, and few runs need it.

            return next((f"lacks {obstacle}" for obstacle in obstacles()), "")
        if self.needs == "cluster" and not context:
            return "no access to a Kubernetes cluster (CONTEXT)"
        return ""


def _make(target: str, needs: _Need | None = None) -> Step:
    return Step(target, ("make", target), needs)


SUITES = {
    "ci": [Step("ci", ("bash", ".ci/run"))],
    "vllm": [_make("test-vllm"), _make("test-paper-gpu")],
    "compat": [_make("test-clients"), _make("test-agents"), _make("test-seaweedfs"), _make("test-sglang")],
    "k8s": [_make("test-images", needs="root"), _make("test-nodes", needs="nodes"), _make("test-k8s", needs="cluster")],
    "soak": [
        _make("test-long"),
        _make("demo"),
        Step("chaos-native", ("make", "chaos")),
        Step("chaos-vllm", ("make", "chaos", "ENGINE=vllm")),
        Step("chaos-remote", ("make", "chaos", "ENGINE=remote")),
        Step("soak-native", ("make", "soak")),
    ],
    "gpu": [_make("test-gpu", needs="gpu")],
}

STEPS = {step.name: step for steps in SUITES.values() for step in steps}
