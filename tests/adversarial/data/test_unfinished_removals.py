"""No undecided removal frees a name, and no ticket, renewal or continuation gets around a withdrawal."""

import shutil
import time

import pytest

from keyquorum_coordinator.api.certificates import Callers
from keyquorum_coordinator.board.store import Board
from keyquorum_coordinator.cli.init import issue_certificate
from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from tests.support import ceremonies
from tests.support.boards import certificates as members
from tests.support.boards.by_hand import fresh
from tests.support.boards.certificates import certified
from tests.support.boards.founded import founded, scene
from tests.support.logs.documents import cluster
from tests.support.rights.removals import owners, replaced
from tests.support.scenes import transfers
from tests.support.scenes.transitions import continue_log, vouch

__all__ = ["cluster", "founded", "owners", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removal", ["undecided", "lost", "decided"])
def test_only_a_decided_removal_frees_a_name_for_a_transfer(owners, removal):
    owners.joins(fresh(owners))
    owners.announce(fresh(owners), by_operators=True, name="dora")
    if removal != "decided":
        owners.miss_decisions()
    owners.lists()
    if removal == "lost":
        owners.continues(*list(owners.committee.ledger.contents)[:-1])
    owners.deliver()
    assert owners.offers() == []
    owners.passes(transfers.PERIOD)
    assert len(owners.offers()) == (3 if removal == "decided" else 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["running", "restored", "new", "lost"])
def test_an_unused_ticket_ends_whatever_the_board_remembers(scene, tmp_path, state):
    backup = shutil.copy(scene.board.memory.path, tmp_path)
    scene.join("owner", "carol")
    members.agree(scene, owners={name: scene.request(name).words for name in ("alice", "carol")})
    items, after = scene.board.memory.items(), scene
    if state == "restored":
        shutil.copy(backup, scene.board.memory.path)
    elif state == "new":
        after = members.new_board(scene, tmp_path)
    elif state == "lost":
        scene.board.memory.path.unlink()
    issued = replaced(after, "carol", tmp_path / "out")
    if state == "lost":
        shutil.copy(backup, scene.board.memory.path)
    board = scene.board if state == "running" else Board(after.board.config)
    board.learn(*items)
    assert members.is_admitted(after, issued)
    assert not members.is_admitted(after, certified(board, scene, "carol"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("late", [0, 5])
def test_no_renewal_during_a_withdrawal_outlasts_it(scene, tmp_path, late):
    config, now = scene.board.config, int(time.time())

    def issued(at, replace):
        issue_certificate(config.directory, "owner", "erin", tmp_path / str(at), now=at, replace=replace)
        return AuthenticatedPeer("demo", "owner", "erin", (tmp_path / str(at) / "erin-cert.pem").read_bytes())

    def renewed(peer):
        return AuthenticatedPeer("demo", "owner", "erin", Callers(config, lambda: now + late).renew(peer))

    stolen = renewed(renewed(issued(now - 100, False)))
    assert members.is_admitted(scene, renewed(issued(now, True)))
    assert not members.is_admitted(scene, stolen)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("read", ["half", "the committed changes"])
def test_a_revoked_policy_permits_no_erasure_in_a_refused_continuation(cluster, read):
    committee = cluster.committee
    cluster.enter(policy := cluster.policy("medical"))
    body = cluster.body_revoking("a" * 64)
    body["revoked"].append({"target": "policy", "subject": peek_bulletin(policy).digest, "reason": "test", "at": 1})
    cluster.enter(cluster.change("revocations", body), decided=False)

    def consent():
        erasure = ceremonies.Destroy(committee, "key-1", 1)
        ceremonies.approve(committee, "ch-1", erasure.envelope)
        erasure.propose_one("ch-1")

    with pytest.raises(RefusedError, match="revoked"):
        cluster.node.gate.checks.require_policy()
    shown = list(committee.ledger.contents)[: -2 if read == "half" else -1]
    continue_log(committee, committee.ledger.checkpoint().checkpoint, shown)
    assert vouch(committee, ["ch-1"])
    with pytest.raises(KeyquorumError, match="does not continue"):
        consent()


def test_an_upgraded_board_keeps_its_certificates_under_a_renewed_authority(scene, tmp_path):
    first = members.mallory(scene)
    shutil.rmtree(scene.root / "main/certified")
    Board(scene.board.config)
    scene.coordinator("renew-authority")
    after = members.new_board(scene, tmp_path)
    after.board.learn(scene.board.listed.envelope, scene.request("mallory").encode())
    assert certified(after.board, scene, "mallory").certificate == first.certificate
    assert members.is_admitted(after, first)
