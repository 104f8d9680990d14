"""The CUDA overlay runs the vLLM engine, and its settings fit its memory and volumes."""

from pydantic import ByteSize, TypeAdapter

from k8s.check import ROOT, render
from k8s.rules import Rendering
from libs.service.settings import load
from services.worker.engines.vllm.factory import vllm_arguments
from services.worker.settings import WorkerSettings

WEIGHT_BYTES = 16 << 30
CHUNK_BYTES = 36 << 20


def size(quantity: str) -> int:
    return TypeAdapter(ByteSize).validate_python(quantity + "B")


def test_worker_has_room_for_an_8b_model() -> None:
    rendering = Rendering(render(ROOT / "k8s/overlays/cuda"))
    (config,) = rendering.of_kind("ConfigMap")
    settings = load(WorkerSettings, [], config["data"])
    assert (settings.engine, settings.device) == ("vllm", "cuda")
    assert not vllm_arguments(settings), "the base's sizes for a CPU must not reach vLLM"
    folder = settings.cache_dir / settings.model.replace("/", "--")
    assert config["data"]["SEGUE_INGRESS_MODELS"] == f"{settings.served_model_name}={folder}"

    (pod,) = rendering.selected({"app.kubernetes.io/name": "segue-worker"})
    (container,) = pod.containers
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    (shm,) = (volume["emptyDir"] for volume in pod.spec["volumes"] if volume["name"] == mounts["/dev/shm"])
    limits = container["resources"]["limits"]
    assert shm["medium"] == "Memory" and limits["nvidia.com/gpu"] == 1
    transfers = CHUNK_BYTES * (settings.upload_concurrency + 3 + 2 * (settings.fetch_concurrency + 1))
    buffers = settings.ram_bytes + transfers + size(shm["sizeLimit"])
    assert buffers + WEIGHT_BYTES <= size(limits["memory"])

    (chunks,) = pod.workload["spec"]["volumeClaimTemplates"]
    (models,) = rendering.of_kind("PersistentVolumeClaim")
    assert size(chunks["spec"]["resources"]["requests"]["storage"]) * 0.9 >= settings.chunk_dir_cap
    assert size(models["spec"]["resources"]["requests"]["storage"]) >= 2 * WEIGHT_BYTES
