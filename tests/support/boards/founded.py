"""A cluster with three operators that was set up with a link."""

import shutil

import pytest

from keyquorum.cluster.files.keyfiles import unlock
from keyquorum_core.changes.topics import Topic
from keyquorum_core.joining.documents import MEMBERS, Document
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import PASSPHRASE, Scene
from tests.support.samples.snapshots import built_once

DAY = 86400
OPERATORS = ("olga", "per", "quinn")


def agree(scene, second="per", owners=("alice", "mallory"), **declared):
    items = scene.apply(operators=scene.words(*OPERATORS), owners=scene.words(*owners), **declared)
    return [scene.inbox(second).sign(each.digest) for each in items]


def key_of(scene, name):
    return unlock(scene.root / name / f"{name}.key.json", "operator", name, PASSPHRASE).identity


def owners_at(scene, **options):
    with scene.custodian("ch-1", **options) as node:
        return sorted(node.owners.all().keys() - {"drill"})


@built_once
def _found(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("keyquorum_runtime.system.process.harden", lambda: None)
        with Scene(root / "called").serving() as scene:
            scene.join("operator", "olga", "--first")
            scene.coordinator("trust", scene.request("olga").words)
            roles = {"operator": OPERATORS[1:], "custodian": ("ch-1", "de-1", "is-1"), "owner": ("alice", "mallory")}
            for role, names in roles.items():
                for name in names:
                    scene.join(role, name)
                    JoiningStore(scene.root / name).trust(scene.request("olga"))
            scene.join("owner", "bob")
        with Scene(shutil.copytree(root / "called", root / "ledger")).serving() as scene:
            agree(scene, "quinn", classifications=["research", "medical"])
            scene.deliver("ch-1")


@pytest.fixture(scope="module")
def founded():
    return _found()


@pytest.fixture
def scene(founded, tmp_path):
    with Scene(shutil.copytree(founded / "ledger", tmp_path / "scene")).serving() as scene:
        yield scene


def stated_by(scene, monkeypatch):
    """Inboxes get the ledger's newest changes as ch-1 has judged them."""
    with scene.custodian("ch-1") as node:
        topics = Topic(MEMBERS), Topic("policy"), Topic("policy", "coordinator")
        found = [Document.peek(node.changes.newest(each).content) for each in topics]
    monkeypatch.setattr(
        "keyquorum.admin.proposals.inbox.newest_changes", lambda *_: {each.slot: each for each in found}
    )
