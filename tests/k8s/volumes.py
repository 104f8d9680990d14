"""The contents of a pod's volumes."""

from __future__ import annotations

from collections.abc import Mapping

from k8s.rules import Object, Rendering
from segue.secrets.definitions import Secret


def volume_files(rendering: Rendering, secrets: Mapping[str, Secret], volume: Object) -> dict[str, bytes]:
    """Return the files of a Secret or ConfigMap volume, by relative path. Other volumes start empty."""
    if source := volume.get("secret"):
        data = secrets[source["secretName"]]
    elif source := volume.get("configMap"):
        data = {key: text.encode() for key, text in rendering.find("ConfigMap", source["name"])["data"].items()}
    else:
        return {}
    return {item["path"]: data[item["key"]] for item in source.get("items", [])} or data
