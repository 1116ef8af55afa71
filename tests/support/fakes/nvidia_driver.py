"""Builds the library that imitates NVIDIA's driver."""

import shutil
import subprocess
from pathlib import Path

import pytest


def build_driver(folder: Path) -> Path:
    """Once a process has loaded this file, the name ``libcuda.so.1`` means it."""
    if not (compiler := shutil.which("gcc")):
        pytest.skip("gcc is missing")
    library, source = folder / "libcuda.so.1", Path(__file__).with_suffix(".c")
    subprocess.run([compiler, "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", library, source], check=True)
    return library
