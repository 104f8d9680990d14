"""Lets echo workers take images, and logs an ingress's work on them. Python imports this if it is in PYTHONPATH.

The folder named by IMAGE_HOOKS_FOLDER holds `rule.json`, the workers' `ImageRule`. An ingress appends a line to the
file `events` there: `decode` whenever it decodes an image's base64, and `upload` for each file that it sends.
"""

from __future__ import annotations

import json
import os
import sys
from functools import partial
from pathlib import Path


def _give_rule(folder: Path) -> None:
    from segue.image_rules import ImageRule
    from segue_worker.engines.base import EngineInfo
    from segue_worker.engines.echo import engine

    rule = ImageRule(**json.loads((folder / "rule.json").read_text()))
    vars(engine)["EngineInfo"] = partial(EngineInfo, images=rule)


def _log_events(folder: Path) -> None:
    from segue.contracts.v1.images_pb2 import KeepImagesRequest
    from segue_ingress.images.decoding import read_file
    from segue_ingress.images.store import ImageScope, ImageStore
    from segue_ingress.inference import image_intake as intake

    events = (folder / "events").open("a", buffering=1)
    keep = ImageStore.keep

    def logged_read_file(text: str) -> bytes:
        events.write("decode\n")
        return read_file(text)

    async def logged_keep(
        self: ImageStore, scope: ImageScope, request: KeepImagesRequest, timeout_s: float
    ) -> set[str]:
        events.writelines("upload\n" for image in request.images if image.data)
        return await keep(self, scope, request, timeout_s)

    vars(intake)["read_file"] = logged_read_file
    ImageStore.keep = logged_keep  # type: ignore[method-assign]


if "benchmarks.support.storing_worker" in sys.orig_argv:
    _give_rule(Path(os.environ["IMAGE_HOOKS_FOLDER"]))
elif "segue_ingress" in sys.orig_argv:
    _log_events(Path(os.environ["IMAGE_HOOKS_FOLDER"]))
