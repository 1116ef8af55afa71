"""Targets for what a job brings with it: job.toml, lock files, secrets and images, and the GPU driver's description."""

import hashlib
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path

from keyquorum.jobs.folders.attachments.image import read_image
from keyquorum.jobs.folders.attachments.packages import locked_requirements
from keyquorum.jobs.folders.attachments.pip_sources import PipSources
from keyquorum.jobs.folders.attachments.registry import image_from
from keyquorum.jobs.folders.attachments.uv_project import installs_something
from keyquorum.jobs.folders.settings import read_settings
from keyquorum.jobs.outcomes.diagnosis import crash_in
from keyquorum_core.datasets.software import SoftwareItem, SoftwareItems, read_block_list, write_block_list
from keyquorum_core.job.attachments import PRIVATE, SOFTWARE, ImageConfig, Secret, read_secrets, write_secrets
from keyquorum_core.job.manifest import Subject, parse
from keyquorum_core.job.private import reveal
from keyquorum_gpu_worker.jobs.environment.driver import parse_driver
from keyquorum_runtime.web.public_software import wheel_links
from tests.fuzz.target import Target
from tests.support.samples import signed_vectors
from tests.support.software import docker_archive, image_config, oci_layout, registry_manifest, tar, write

SETTINGS = b'entrypoint = "a b"\npython = "3.12"\nenv.A = 1\nsecrets.B.file = "b"\negress.allow = ["a.example:1"]'
LOCK = b'[[package]]\nname = "a"\nversion = "1"\ngroups = ["main"]\nfiles = [{ hash = "sha256:00" }]'
PIP_CONFIG = b"global.index-url='https://a:b@c.example/'\n:env:.find-links='/a\\n/b'\ndownload.no-index='1'"
CDI = b"kind: nvidia.com/gpu\ncontainerEdits: {env: [A=1], mounts: [], hooks: [{args: ['a::b']}]}"

ITEMS = (
    SoftwareItem(f"{SOFTWARE}a-1/py3-none-any.whl", 5, bytes(64)),
    SoftwareItem(f"{SOFTWARE}layer-000.000", 5, source="https://registry.example", repository="a/b"),
)


def _registry_image(data):
    """The registry answers each request for a manifest with ``data``."""
    return image_from(lambda kind, _: data if kind == "manifests" else image_config([b"layer"]), ("", "", ""), "x86_64")


def _as_file(name, read):
    def parse(data):
        with tempfile.TemporaryDirectory() as folder:
            return read(write(Path(folder), {name: data}))

    return parse


def _pip_settings(data):
    return PipSources.parse(data.decode(errors="replace")).uv_environment({}, Path())


def _private_part(data):
    """The manifest names whatever part it gets, as that of a hostile owner would."""
    return reveal(replace(_private_manifest(), subjects=(Subject(PRIVATE, hashlib.sha256(data).hexdigest()),)), data)


@cache
def _private_manifest():
    return replace(parse(_private_vectors()[0]["payload"]), provenance=())


def _private_vectors():
    return [each for each in signed_vectors.load("manifest-private")["vectors"] if "private" in each]


CRASH = b"""Fatal Python error: Segmentation fault

Current thread 0x00007f (most recent call first):
  File "/work/main.py", line 3 in step
"""

JOB_ENVIRONMENT = (
    Target("private-part", _private_part, lambda: [each["private"] for each in _private_vectors()]),
    Target("job-toml", _as_file("job.toml", read_settings), lambda: [SETTINGS]),
    Target("lock-file", lambda data: locked_requirements(data, "lock"), lambda: [LOCK]),
    Target("pyproject", _as_file("pyproject.toml", installs_something), lambda: [b"[project]\n[build-system]\n"]),
    Target("crash-report", crash_in, lambda: [CRASH]),
    Target("pip-config", _pip_settings, lambda: [PIP_CONFIG]),
    Target("job-secrets", lambda data: read_secrets(data, ["A"]), lambda: [write_secrets({"A": Secret(b"1", True)})]),
    Target("image-config", ImageConfig.parse, lambda: [image_config([b""], Env=["A=1"], Cmd=["sh"], WorkingDir="/")]),
    Target(
        "image-archive",
        _as_file("image", lambda folder: read_image(folder / "image", "x86_64")),
        lambda: [docker_archive([b"layer"]), tar(oci_layout([b"layer"], ["amd64"]))],
    ),
    Target("software-items", SoftwareItems.parse, lambda: [SoftwareItems(ITEMS).payload()]),
    Target("block-list", read_block_list, lambda: [write_block_list({bytes(32): 4096, b"a" * 32: 8192})]),
    Target("index-page", wheel_links, lambda: [b'<!DOCTYPE html><a href="../a.whl#sha256=%s">a</a>' % (b"0" * 64)]),
    Target("registry-image", _registry_image, lambda: [registry_manifest([b"layer"], image_config([b"layer"]))]),
    Target("cdi", lambda data: parse_driver(data, "cdi"), lambda: [CDI]),
)
