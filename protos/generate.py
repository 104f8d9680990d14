"""Generate `libs/segue/contracts` from the proto files. With `--check`, exit with 1 if it is out of date instead.

protoc writes `from segue.v1 import ...`, but the code lives under `segue.contracts`, so those imports are rewritten.
"""

import filecmp
import re
import shutil
import sys
import tempfile
from pathlib import Path

import grpc_tools
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
PROTOS = ROOT / "protos"
CONTRACTS = ROOT / "libs" / "segue" / "contracts"
IMPORT = re.compile(r"^from segue\.v1 import", re.MULTILINE)


def generate(out: Path) -> Path:
    """Run protoc in the empty folder `out`, and return the folder with the contents of `segue.contracts`."""
    files = sorted(str(path.relative_to(PROTOS)) for path in PROTOS.rglob("*.proto"))
    include = Path(grpc_tools.__file__).parent / "_proto"
    status = protoc.main(
        [
            "protoc",
            f"-I{PROTOS}",
            f"-I{include}",
            f"--python_out={out}",
            f"--pyi_out={out}",
            f"--grpc_python_out={out}",
            *files,
        ]
    )
    if status != 0:
        raise SystemExit(f"protoc failed with status {status}")
    for path in sorted(out.rglob("*_pb2_grpc.py")):
        if "Servicer" not in path.read_text():  # protoc writes this module also for a file without a service.
            path.unlink()
    for path in sorted([*out.rglob("*.py"), *out.rglob("*.pyi")]):
        path.write_text(IMPORT.sub("from segue.contracts.v1 import", path.read_text()))
    for package in (out / "segue", out / "segue" / "v1"):
        (package / "__init__.py").write_text("")
    return out / "segue"


def differing_files(fresh: Path, current: Path) -> list[str]:
    """Return the relative paths of files that differ between the two trees or exist in only one."""
    names = {p.relative_to(fresh) for p in fresh.rglob("*.py*")}
    names |= {p.relative_to(current) for p in current.rglob("*.py*") if "__pycache__" not in p.parts}
    return sorted(
        str(name)
        for name in names
        if not (fresh / name).is_file()
        or not (current / name).is_file()
        or not filecmp.cmp(fresh / name, current / name, shallow=False)
    )


def main() -> int:
    with tempfile.TemporaryDirectory() as scratch:
        fresh = generate(Path(scratch))
        if "--check" not in sys.argv[1:]:
            shutil.rmtree(CONTRACTS, ignore_errors=True)
            shutil.copytree(fresh, CONTRACTS)
        differing = differing_files(fresh, CONTRACTS)
    if differing:
        print("These generated files are out of date; run `make protos`:", *differing, sep="\n  ")
    return 1 if differing else 0


if __name__ == "__main__":
    raise SystemExit(main())
