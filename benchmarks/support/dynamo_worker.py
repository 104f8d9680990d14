"""Run Dynamo's vLLM worker on the CPU build of vLLM. Dynamo's interpreter runs this file by its path.

The worker imports two functions that this environment lacks. One resizes images and the other starts the processes of
embedding models, so generating text calls neither. They are replaced with None, and nothing else is changed.
"""

import runpy
import sys
from importlib import import_module
from types import ModuleType

_IMAGE_MODULE = "transformers.models.qwen2_vl.image_processing_qwen2_vl"  # It needs torchvision.

if __name__ == "__main__":
    sys.modules[_IMAGE_MODULE] = ModuleType(_IMAGE_MODULE)
    vars(sys.modules[_IMAGE_MODULE])["smart_resize"] = None
    vars(import_module("vllm.v1.engine.utils")).setdefault("get_engine_zmq_addresses", None)
    runpy.run_module("dynamo.vllm", run_name="__main__")
