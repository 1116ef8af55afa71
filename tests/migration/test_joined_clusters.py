"""The board of a cluster that was set up with a link takes no part in its migration."""

from dataclasses import replace

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_custodian.server import launch
from tests.support.boards.founded import founded, key_of, scene

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def older_roster(scene):
    return replace(peek_roster((scene.root / "ch-1/roster.json").read_bytes()), oldest_release="0.3")


def test_a_custodian_that_starts_too_early_installs_nothing_from_the_board(scene):
    file = scene.root / "ch-1/roster.json"
    file.write_bytes(older := sign_roster(older_roster(scene), [key_of(scene, name) for name in ("olga", "per")]))
    (owner := scene.root / "ch-1/owners/alice.json").unlink()
    launch._mend_roster(file.parent)
    assert (file.read_bytes(), owner.exists()) == (older, False)


def test_the_inbox_takes_no_successor_of_an_older_roster(scene, monkeypatch):
    older = older_roster(scene)
    successor = replace(older, version=2, previous=older.digest, first_roster=older.cluster_id, oldest_release="0.4")
    monkeypatch.setattr(Register, "roster", older)
    with pytest.raises(KeyquorumError) as caught:
        scene.inbox("olga").add(sign_roster(successor, [key_of(scene, "olga")]))
    assert "keyquorum-coordinator migrate" in caught.value.next_step
