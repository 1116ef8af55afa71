"""Small wheels and images for tests and benchmarks."""

import gzip
import hashlib
import io
import json
import platform
import re
import subprocess
import tarfile
import textwrap
import zipfile
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any


def wheel(
    folder: Path, name: str, files: Mapping[str, str | bytes], *, version: str = "1.0", requires: Sequence[str] = ()
) -> Path:
    info = f"{name}-{version}.dist-info"
    needs = "".join(f"Requires-Dist: {each}\n" for each in requires)
    files = {
        **files,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": "",
    }
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for member, text in files.items():
            archive.writestr(zipfile.ZipInfo(member), text)
    return path


def pyproject(name: str, more: str = "") -> str:
    """A package that uv builds by itself, without a network. ``more`` continues the table ``[project]``."""
    backend = '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n'
    return f'{backend}[project]\nname = "{name}"\nversion = "1"\nrequires-python = ">=3.13"\n{more}'


def tar(entries: Mapping[str, Any]) -> bytes:
    """A value is a file's bytes, or the attributes of a header with optional ``data``."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, value in entries.items():
            attributes = {"data": value} if isinstance(value, bytes) else dict(value)
            data, info = attributes.pop("data", b""), tarfile.TarInfo(name)
            for attribute, setting in {"size": len(data), "mode": 0o755, **attributes}.items():
                setattr(info, attribute, setting)
            archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


def link(target: object) -> dict[str, object]:
    return {"type": tarfile.SYMTYPE, "linkname": str(target)}


@cache
def shell_layer() -> bytes:
    """This machine's sh and cat, with their libraries."""
    programs = ["/bin/sh", "/bin/cat"]
    listed = subprocess.check_output(["/usr/bin/ldd", *programs], text=True)
    return tar({path[1:]: Path(path).read_bytes() for path in sorted({*programs, *re.findall(r"(/\S+) \(", listed)})})


def digest(data: bytes) -> str:
    return "sha256:" + hashlib.sha256(data).hexdigest()


def image_config(layers: Sequence[bytes], architecture: str = "", **run: object) -> bytes:
    architecture = architecture or {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    rootfs = {"type": "layers", "diff_ids": [digest(layer) for layer in layers]}
    return json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs, "config": run}).encode()


def docker_archive(layers: Sequence[bytes], config: bytes = b"") -> bytes:
    names = [f"{number}/layer.tar" for number in range(len(layers))]
    listing = json.dumps([{"Config": "c.json", "RepoTags": None, "Layers": names}]).encode()
    return tar(
        {"manifest.json": listing, "c.json": config or image_config(layers), **dict(zip(names, layers, strict=True))}
    )


def oci_layout(layers: Sequence[bytes], architectures: Sequence[str]) -> dict[str, bytes]:
    """The files of a layout as buildx makes it: an index in the index, with an attestation and an absent platform."""
    files = {}

    def blob(value: object) -> dict[str, object]:
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        files["blobs/" + digest(data).replace(":", "/")] = data
        return {"digest": digest(data), "size": len(data)}

    stored = [blob(gzip.compress(layer, 1)) for layer in layers]
    images = [blob({"config": blob(image_config(layers, each)), "layers": stored}) for each in architectures]
    images += [{**blob({"config": blob({}), "layers": []}), "platform": {"os": "unknown"}}, {"digest": digest(b"")}]
    files["index.json"] = json.dumps({"manifests": [blob({"manifests": images})]}).encode()
    return files


def registry_manifest(stored: Sequence[bytes], config: bytes) -> bytes:
    """The manifest of an image whose layers a registry stores in this form."""
    kind = "application/vnd.oci.image.layer.v1.tar+gzip"
    layers = [{"mediaType": kind, "digest": digest(layer), "size": len(layer)} for layer in stored]
    return json.dumps({"config": {"digest": digest(config)}, "layers": layers}).encode()


def write(folder: Path, files: Mapping[str, str | bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else textwrap.dedent(content).encode())
    return folder
