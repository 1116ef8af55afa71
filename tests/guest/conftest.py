"""Real builds and boots of the guest image. They take minutes, so only `make guest-test` runs them."""

import os
import tempfile
from pathlib import Path

import pytest

from deploy.guest.build import build
from deploy.guest.emulator import require_programs
from deploy.guest.nvidia import PINNED_SHA256, Installer
from deploy.guest.packages import Archive
from deploy.guest.trial import trial
from deploy.images.role_files import ROOT


@pytest.fixture(scope="session")
def archive():
    return Archive(ROOT / "build/guest-cache")


@pytest.fixture(scope="session")
def built(archive):
    build(ROOT / "build/guest", archive)
    return ROOT / "build/guest"


@pytest.fixture(scope="session")
def built_nvidia(archive):
    if not os.environ.get("NVIDIA_DRIVER"):
        pytest.skip("needs NVIDIA's installer: run `make guest-test NVIDIA_DRIVER=FILE`")
    driver = Installer(Path(os.environ["NVIDIA_DRIVER"]), os.environ.get("NVIDIA_SHA256") or PINNED_SHA256)
    build(ROOT / "build/guest-nvidia", archive, driver=driver)
    return ROOT / "build/guest-nvidia"


@pytest.fixture(scope="session")
def cluster(built):
    """Custodians with the key "demo", who accept the image on one enrolled TPM."""
    require_programs()
    with tempfile.TemporaryDirectory() as folder, trial(Path(folder), built) as made:  # a short path, for sockets
        with made.boot(made.volume(enrol=True)) as machine:
            made.client.key_create("demo")
            made.pcrs = made.accept_image(made.enrol(machine))
        yield made
