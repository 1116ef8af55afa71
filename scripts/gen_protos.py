"""Generates the protobuf and gRPC stubs next to the .proto files. ``--check`` fails if they are not current.

The stubs accept the lowest versions of protobuf and grpcio that protos/pyproject.toml declares, and refuse older ones.
"""

from __future__ import annotations

import argparse
import filecmp
import re
import subprocess
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

from google.rpc import status_pb2

ROOT = Path(__file__).resolve().parent.parent / "protos"
PACKAGE = "keyquorum_protos/v1"


def generate(out: Path) -> None:
    """Writes all stubs to ``out``. Raises :class:`subprocess.CalledProcessError` if protoc fails."""
    sources = sorted(str(p.relative_to(ROOT)) for p in (ROOT / PACKAGE).glob("*.proto"))
    wellknown = files("grpc_tools") / "_proto"
    googleapis = Path(str(status_pb2.__file__)).parent.parent.parent
    subprocess.run(
        [
            sys.executable, "-m", "grpc_tools.protoc",
            f"-I{ROOT}", f"-I{wellknown}", f"-I{googleapis}",
            f"--python_out={out}", f"--grpc_python_out={out}",
            f"--mypy_out={out}", f"--mypy_grpc_out={out}",
            f"--plugin=protoc-gen-mypy={Path(sys.executable).parent / 'protoc-gen-mypy'}",
            f"--plugin=protoc-gen-mypy_grpc={Path(sys.executable).parent / 'protoc-gen-mypy_grpc'}",
            *sources,
        ],
        cwd=ROOT,
        check=True,
    )  # fmt: skip
    _require_declared_grpcio(out)


def _require_declared_grpcio(out: Path) -> None:
    """The generator demands only its own version of grpcio, which would connect without post-quantum TLS."""
    [lowest] = re.findall(r'"grpcio>=(\d+\.\d+)"', (ROOT / "pyproject.toml").read_text())
    for stub in (out / PACKAGE).glob("*_pb2_grpc.py"):
        before, after = re.split(r"GRPC_GENERATED_VERSION = '.*'", stub.read_text())
        stub.write_text(f"{before}GRPC_GENERATED_VERSION = '{lowest}.0'{after}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only compare with the committed stubs")
    arguments = parser.parse_args()
    if not arguments.check:
        generate(ROOT)
        return 0
    with tempfile.TemporaryDirectory() as scratch:
        generate(Path(scratch))
        fresh = {p.name for p in (Path(scratch) / PACKAGE).iterdir()}
        committed = {p.name for p in (ROOT / PACKAGE).glob("*_pb2*")}
        stale = sorted(fresh ^ committed)
        for name in sorted(fresh & committed):
            if not filecmp.cmp(Path(scratch) / PACKAGE / name, ROOT / PACKAGE / name, shallow=False):
                stale.append(name)
    if stale:
        print(f"generated stubs are not current: {', '.join(stale)}. Run `make protos` and commit.", file=sys.stderr)
        return 1
    print("generated stubs are current")
    return 0


if __name__ == "__main__":
    sys.exit(main())
