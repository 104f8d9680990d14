"""Thin images, which have the real ones' user, variables and entry points, but none of their files.

Building the real images and unpacking them on every node would take longer than the tests. Instead, each node mounts
the machine's /usr, its Python and this checkout into every container, read-only.
"""

from __future__ import annotations

import hashlib
import io
import json
import platform
import re
import shutil
import sys
import tarfile
from pathlib import Path

from k8s.render import VERSION
from tests.cluster.nodes.isolation import run
from tests.k8s.rendering import Object
from tests.support.engines import VLLM_PYTHON
from tests.support.paths import REPO_ROOT

PAUSE_IMAGE = "localhost/pause:1"
"""The image of the container that holds a pod's namespaces."""
VLLM_IMAGE = "localhost/vllm-cpu:1"
"""Stands for vLLM's own image. Its `vllm` is the build for CPUs."""

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_VARIABLES = {
    "HOME": "/tmp",
    "LOGNAME": "segue",
    "PYTHONUNBUFFERED": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
    "PYTHONSAFEPATH": "1",
    "SEGUE_LOG_FORMAT": "json",
}


def container_mounts() -> list[Object]:
    """Return the OCI mounts that every container gets."""
    stores = (_program("etcd").parent, _program("minio").parent)
    paths = {"/usr", "/etc/ld.so.cache", "/etc/ssl/certs", *map(str, (REPO_ROOT, *stores))}
    paths |= _folders_of(sys.executable) | _folders_of(VLLM_PYTHON)
    return [{"destination": path, "source": path, "type": "bind", "options": ["bind", "ro"]} for path in sorted(paths)]


def write_images(archive: Path) -> None:
    """Write all images into one archive, in the format of `docker save`."""
    entry_points = {
        **{f"segue-{name}": ["python", "-m", f"segue_{name}"] for name in ("ingress", "router", "catalog", "worker")},
        "segue-worker-cuda": ["python", "-m", "segue_worker"],
        "segue-etcd": [str(_program("etcd"))],
        "segue-minio": [str(_program("minio"))],
    }
    images = {f"{name}:{VERSION}": (entry_point, _empty_layer()) for name, entry_point in entry_points.items()}
    images[PAUSE_IMAGE] = ([str(_program("sleep")), "infinity"], _layer_with(_program("sleep")))
    images[VLLM_IMAGE] = (["vllm", "serve"], _empty_layer())
    variables = _VARIABLES | {"PATH": f"{sys.prefix}/bin:/usr/bin"}
    runtime = {"User": "65532:65532", "WorkingDir": "/tmp", "Env": [f"{k}={v}" for k, v in variables.items()]}
    # Like the original, it names no user and has none of Segue's variables.
    vllm_runtime = {"WorkingDir": "/tmp", "Env": [f"PATH={Path(VLLM_PYTHON).parent}:/usr/bin"]}

    manifest = []
    with tarfile.open(archive, "w") as tar:
        for index, (name, (entry_point, layer)) in enumerate(images.items()):
            config = {
                "architecture": _ARCHITECTURES[platform.machine()],
                "os": "linux",
                "config": (vllm_runtime if name == VLLM_IMAGE else runtime) | {"Entrypoint": entry_point},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
            }
            _add(tar, f"{index}.json", json.dumps(config).encode())
            _add(tar, f"{index}.tar", layer)
            manifest.append({"Config": f"{index}.json", "RepoTags": [name], "Layers": [f"{index}.tar"]})
        _add(tar, "manifest.json", json.dumps(manifest).encode())


def _folders_of(python: str) -> set[str]:
    """Return the folders that an interpreter needs. Its base and its packages may be outside the checkout."""
    script = "import sys; print(sys.base_prefix, sys.prefix, *sys.path, sep='\\n')"
    base, *others = run(python, "-I", "-c", script).splitlines()
    return {base, *(str(Path(path).resolve()) for path in (base, *others) if Path(path).is_dir())}


def _program(name: str) -> Path:
    return Path(shutil.which(name)).resolve()


def _empty_layer() -> bytes:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        _add(tar, "tmp", type=tarfile.DIRTYPE, mode=0o1777)
        for name in ("bin", "lib", "lib64"):
            _add(tar, name, type=tarfile.SYMTYPE, linkname=f"usr/{name}")
    return layer.getvalue()


def _layer_with(program: Path) -> bytes:
    """Return a layer with a program and its libraries. A pod's pause container gets no mounts."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for path in (str(program), *re.findall(r"(/\S+) \(0x", run("ldd", program))):
            _add(tar, path.lstrip("/"), Path(path).read_bytes())
    return layer.getvalue()


def _add(tar: tarfile.TarFile, name: str, content: bytes = b"", **fields: object) -> None:
    member = tarfile.TarInfo(name)
    for field, value in {"size": len(content), "mode": 0o755, **fields}.items():
        setattr(member, field, value)
    tar.addfile(member, io.BytesIO(content))
