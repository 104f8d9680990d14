"""The manifests, the worker and `segue up` agree on the default model and on where its files are."""

import yaml

from cli.embedded.models import DEFAULT_MODEL
from services.worker.settings import WorkerSettings
from tests.support.paths import REPO_ROOT

BASE = REPO_ROOT / "k8s" / "base"


def test_ingress_reads_the_model_that_workers_download() -> None:
    lines = (BASE / "settings.env").read_text().splitlines()
    env = dict(line.split("=", 1) for line in lines if line.startswith("SEGUE_"))
    assert env["SEGUE_WORKER_MODEL"] == env["SEGUE_WORKER_SERVED_MODEL_NAME"] == WorkerSettings().model == DEFAULT_MODEL
    volume = env["SEGUE_WORKER_CACHE_DIR"]
    assert env["SEGUE_INGRESS_MODELS"] == f"{DEFAULT_MODEL}={volume}/{DEFAULT_MODEL.replace('/', '--')}"
    worker, ingress = (
        next(yaml.safe_load_all((BASE / name).read_text()))["spec"]["template"]["spec"]
        for name in ("worker.yaml", "ingress.yaml")
    )
    assert {"name": "HF_HOME", "value": f"{volume}/huggingface"} in worker["containers"][0]["env"]
    for container in (*worker["containers"], *ingress["containers"], *ingress["initContainers"]):
        assert ("models", volume) in [(mount["name"], mount["mountPath"]) for mount in container["volumeMounts"]]
