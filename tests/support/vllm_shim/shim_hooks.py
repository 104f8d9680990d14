"""Patch a module as soon as it is imported. Importing vLLM any earlier would slow down each helper process."""

import sys
from collections import defaultdict
from importlib.machinery import PathFinder

_patches = defaultdict(list)


def after_import(name):
    """Return a decorator that has its function called with the module `name`, right after that is imported."""

    def register(patch):
        _patches[name].append(patch)
        return patch

    return register


class _PatchingFinder:
    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path, target) if name in _patches else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            for patch in _patches[name]:
                patch(module)

        spec.loader.exec_module = execute_and_patch
        return spec


sys.meta_path.insert(0, _PatchingFinder())
