"""Generate `libs/contracts` from the proto files. With `--check`, exit with 1 if it is out of date instead.

protoc writes `from segue.v1 import ...`, but the code lives under `libs.contracts`, so those imports are rewritten.
"""

import filecmp
import re
import sys
import tempfile
from pathlib import Path

import grpc_tools
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
PROTOS = ROOT / "protos"
CONTRACTS = ROOT / "libs" / "contracts"
IMPORT = re.compile(r"^from segue\.v1 import", re.MULTILINE)


def generate(out: Path) -> None:
    """Write the generated packages under `out`."""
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
    for path in sorted([*out.rglob("*.py"), *out.rglob("*.pyi")]):
        path.write_text(IMPORT.sub("from libs.contracts.segue.v1 import", path.read_text()))
    for package in (out, out / "segue", out / "segue" / "v1"):
        (package / "__init__.py").write_text("")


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
    if "--check" in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as scratch:
            generate(Path(scratch))
            differing = differing_files(Path(scratch), CONTRACTS)
        if differing:
            print("These generated files are out of date; run `make protos`:", *differing, sep="\n  ")
            return 1
        return 0
    CONTRACTS.mkdir(parents=True, exist_ok=True)
    generate(CONTRACTS)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
