"""Small wheels and images for tests, and a worker that runs job folders without a cluster."""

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
from dataclasses import replace
from functools import cache
from pathlib import Path

from keyquorum.jobs.folder import read_folder
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.worker import Worker


def wheel(folder, name, files, *, version="1.0", requires=()):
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


def tar(entries):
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


def link(target):
    return {"type": tarfile.SYMTYPE, "linkname": str(target)}


@cache
def shell_layer():
    """This machine's sh and cat, with their libraries."""
    programs = ["/bin/sh", "/bin/cat"]
    listed = subprocess.check_output(["/usr/bin/ldd", *programs], text=True)
    return tar({path[1:]: Path(path).read_bytes() for path in sorted({*programs, *re.findall(r"(/\S+) \(", listed)})})


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def image_config(layers, architecture=None, **run):
    architecture = architecture or {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    rootfs = {"type": "layers", "diff_ids": [digest(layer) for layer in layers]}
    return json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs, "config": run}).encode()


def docker_archive(layers, config=None):
    names = [f"{number}/layer.tar" for number in range(len(layers))]
    listing = json.dumps([{"Config": "c.json", "RepoTags": None, "Layers": names}]).encode()
    return tar(
        {"manifest.json": listing, "c.json": config or image_config(layers), **dict(zip(names, layers, strict=True))}
    )


def oci_layout(layers, architectures):
    """The files of a layout as buildx makes it: an index in the index, with an attestation and an absent platform."""
    files = {}

    def blob(value):
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        files["blobs/" + digest(data).replace(":", "/")] = data
        return {"digest": digest(data), "size": len(data)}

    stored = [blob(gzip.compress(layer, 1)) for layer in layers]
    images = [blob({"config": blob(image_config(layers, each)), "layers": stored}) for each in architectures]
    images += [{**blob({"config": blob({}), "layers": []}), "platform": {"os": "unknown"}}, {"digest": digest(b"")}]
    files["index.json"] = json.dumps({"manifests": [blob({"manifests": images})]}).encode()
    return files


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else textwrap.dedent(content).encode())
    return folder


class Bench:
    """A real worker, with the client's real reading of folders, around a ``FakeCluster``."""

    def __init__(self, cluster, root, scratch, **changes):
        self.cluster, self.scratch = cluster, scratch
        self.config = replace(load_config(cluster.worker_dir(root, scratch=scratch)), **changes)
        self.worker = Worker(self.config)

    async def run(self, folder, **options):
        found, files = read_folder(folder), {}
        for file in found.files:
            with file.open() as opened:
                files[file.name] = opened.read()
        settings = found.settings
        entrypoint = settings.entrypoint or ("python", "main.py")
        job = self.cluster.submit(files, entrypoint, settings.resources, options=replace(settings.options, **options))
        job.end = await self.worker.one(job.id)
        return job
