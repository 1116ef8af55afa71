"""A cluster before and after its first roster, behind a board that can lie."""

import shutil
import time

import pytest

from keyquorum.cluster.files.keyfiles import unlock
from keyquorum_core.attestation.development import DevelopmentVendor
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import PASSPHRASE, Scene
from tests.support.samples.snapshots import built_once
from tests.support.vendor import known_rsa_keys

MEMBERS = {"per": "operator", "alice": "owner", "gpu-1": "worker"} | dict.fromkeys(
    ("ch-1", "de-1", "is-1"), "custodian"
)


@built_once
def _call_and_found(root):
    """Folders after the telephone calls (``called``), and after the first signatures (``founded``)."""
    with known_rsa_keys():
        vendor = DevelopmentVendor.create(now=int(time.time()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DevelopmentVendor, "create", lambda now: vendor)
        patch.setattr("keyquorum_runtime.system.process.harden", lambda: None)
        with Scene(root / "founded").serving() as scene:
            scene.join("operator", "olga", "--first")
            scene.coordinator("trust", scene.request("olga").words)
            for name, role in MEMBERS.items():
                assert "operators is needed" in scene.join(role, name)
                JoiningStore(scene.root / name).trust(scene.request("olga"))
            shutil.copytree(scene.root, root / "called")
            scene.agree()
            scene.deliver("ch-1")


@pytest.fixture(scope="module")
def made():
    return _call_and_found()


@pytest.fixture
def called(made, tmp_path):
    with Scene(shutil.copytree(made / "called", tmp_path / "scene")).serving() as scene:
        yield scene


@pytest.fixture
def founded(made, tmp_path):
    with Scene(shutil.copytree(made / "founded", tmp_path / "scene")).serving() as scene:
        yield scene


def key_of(scene, name):
    return unlock(scene.root / name / f"{name}.key.json", "operator", name, PASSPHRASE).identity
