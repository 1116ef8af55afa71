"""Targets for what a job brings with it: job.toml, lock files, secrets and images, and the GPU driver's description."""

import hashlib
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path

from keyquorum.jobs.folders.attachments.image import read_image
from keyquorum.jobs.folders.attachments.packages import locked_requirements
from keyquorum.jobs.folders.attachments.pip_sources import PipSources
from keyquorum.jobs.folders.settings import read_settings
from keyquorum_core.job.attachments import PRIVATE, ImageConfig, Secret, read_secrets, write_secrets
from keyquorum_core.job.manifest import Subject, parse
from keyquorum_core.job.private import reveal
from keyquorum_gpu_worker.jobs.environment.driver import parse_driver
from tests.fuzz.target import Target
from tests.support.samples import signed_vectors
from tests.support.software import docker_archive, image_config, oci_layout, tar, write

SETTINGS = b'entrypoint = "a b"\npython = "3.12"\nenv.A = 1\nsecrets.B.file = "b"\negress.allow = ["a.example:1"]'
LOCK = b'[[package]]\nname = "a"\nversion = "1"\ngroups = ["main"]\nfiles = [{ hash = "sha256:00" }]'
PIP_CONFIG = b"global.index-url='https://a:b@c.example/'\n:env:.find-links='/a\\n/b'\ndownload.no-index='1'"
CDI = b"kind: nvidia.com/gpu\ncontainerEdits: {env: [A=1], mounts: [], hooks: [{args: ['a::b']}]}"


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


JOB_ENVIRONMENT = (
    Target("private-part", _private_part, lambda: [each["private"] for each in _private_vectors()]),
    Target("job-toml", _as_file("job.toml", read_settings), lambda: [SETTINGS]),
    Target("lock-file", lambda data: locked_requirements(data, "lock"), lambda: [LOCK]),
    Target("pip-config", _pip_settings, lambda: [PIP_CONFIG]),
    Target("job-secrets", lambda data: read_secrets(data, ["A"]), lambda: [write_secrets({"A": Secret(b"1", True)})]),
    Target("image-config", ImageConfig.parse, lambda: [image_config([b""], Env=["A=1"], Cmd=["sh"], WorkingDir="/")]),
    Target(
        "image-archive",
        _as_file("image", lambda folder: read_image(folder / "image", "x86_64")),
        lambda: [docker_archive([b"layer"]), tar(oci_layout([b"layer"], ["amd64"]))],
    ),
    Target("cdi", lambda data: parse_driver(data, "cdi"), lambda: [CDI]),
)
