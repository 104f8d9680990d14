"""Generate everything that derives from the Helm chart.

`python -m k8s.render` updates the committed files: the chart's version, schema and table of vLLM's flags,
and each preset's manifests.
With `--release FOLDER --registry REGISTRY --tag TAG`, it writes a build's chart, presets and manifests instead.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from k8s.schema import values_schema
from k8s.vllm_flags import vllm_flags
from segue_cli.embedded.binaries import HELM, BinaryNotFoundError, find

CHART = Path(__file__).resolve().with_name("chart")
MANIFESTS = CHART.with_name("manifests")
PRESETS = {path.stem: path for path in sorted(CHART.glob("presets/*.yaml"))}
VERSION = tomllib.loads((CHART.parents[1] / "pyproject.toml").read_text())["project"]["version"]

_TIMEOUT_S = 300


class HelmError(RuntimeError):
    """Helm failed. The message is its output."""


def helm(*arguments: str | Path, values: object = None) -> str:
    """Run Helm and return its output, or raise HelmError. `values` override those of any values file."""
    command = [find(HELM), *arguments, *(["--values=-"] if values else [])]
    text = json.dumps(values, ensure_ascii=False)  # Helm reads it as YAML, which lacks JSON's surrogate pairs.
    result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=_TIMEOUT_S)
    if result.returncode:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout


def render(preset: str, values: object = None, *, namespace: str = "segue", chart: Path = CHART) -> str:
    """Return a preset's manifests, including the Namespace, for `kubectl apply`."""
    options = (f"--namespace={namespace}", f"--values={PRESETS[preset]}", "--set=createNamespace=true")
    text = helm("template", "segue", chart, *options, values=values)
    header = f"# Generated from the Helm chart's {preset} preset. To change it, render the chart with your values.\n"
    # Helm's versions differ in the blank lines that they leave between documents.
    return header + re.sub(r"\n+(?=---\n|\Z)", "\n", text)


def generated_files() -> Iterator[tuple[Path, str]]:
    """Yield each committed file that is generated, with its content. Later ones depend on the earlier ones on disk."""
    metadata = CHART / "Chart.yaml"
    yield metadata, re.sub(r"(?m)^(version|appVersion): .*", rf"\1: {VERSION}", metadata.read_text())
    yield CHART / "values.schema.json", json.dumps(values_schema(), indent=2) + "\n"
    yield CHART / "files/vllm-flags.json", json.dumps(vllm_flags(), indent=2, sort_keys=True) + "\n"
    for preset in PRESETS:
        yield MANIFESTS / f"{preset}.yaml", render(preset)


def write_release(folder: Path, registry: str, tag: str) -> None:
    """Write the packaged chart, and each preset's values and manifests. All pull images with `tag` from `registry`."""
    version = tag if tag.startswith(VERSION) else f"{VERSION}-{tag}"  # Helm needs a semantic version.
    with tempfile.TemporaryDirectory() as scratch:
        values = shutil.copytree(CHART, Path(scratch, "segue")) / "values.yaml"
        # A YAML library would drop the comments, which `helm show values` prints.
        values.write_text(values.read_text().replace('registry: ""', f"registry: {registry}"))
        helm("package", values.parent, f"--destination={folder}", f"--version={version}", f"--app-version={tag}")
    for preset, path in PRESETS.items():
        shutil.copy(path, folder / f"values-{preset}.yaml")
        (folder / f"segue-{preset}.yaml").write_text(render(preset, chart=folder / f"segue-{version}.tgz"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path, metavar="FOLDER")
    parser.add_argument("--registry")
    parser.add_argument("--tag", default=VERSION)
    options = parser.parse_args()
    if bool(options.release) != bool(options.registry):
        parser.error("--release and --registry need each other")
    try:
        if options.release:
            write_release(options.release, options.registry, options.tag)
        else:
            for path, text in generated_files():
                path.write_text(text)
    except (HelmError, BinaryNotFoundError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
