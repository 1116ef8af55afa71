"""Profiles and programs that run while the cluster changes."""

import shutil

import keyquorum.aio
from keyquorum.cli import run
from tests.support.bed.cluster import connect
from tests.support.custodian import PASSPHRASE


def follow(scene, path):
    assert run(["roster", "follow", str(scene.committee.folder / "roster.json"), f"--profile={path}"]) == 0


def program(scene):
    """A client whose files the scene does not change."""
    folder = scene.committee.folder
    shutil.copy(folder / "roster.json", folder / "pinned.json")
    (folder / "own.toml").write_text(connect(scene).profile.path.read_text().replace("roster.json", "pinned.json"))
    return keyquorum.aio.connect(folder / "own.toml", passphrase=PASSPHRASE)


def copy_profile(scene, client):
    folder = scene.committee.folder
    (folder / "copy").mkdir()
    shutil.copy(folder / "roster.json", folder / "copy")
    client.profile.path.write_text(connect(scene).profile.path.read_text().replace("roster.json", "copy/roster.json"))
