"""A custodian catches up over documents that it has skipped, and its review shows the real difference."""

from unittest.mock import Mock

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.operator.policy_files import leave_document
from tests.support.logs.documents import cluster
from tests.support.restores.custodians import ME, bring_back, copy_disk, reset_disk
from tests.support.restores.skipped_documents import X, Y, body, world
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter

__all__ = ["cluster", "world"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["away", "disk", "backup"])
def test_a_custodian_that_skips_a_lift_catches_up(world, tmp_path, how):
    c = world.committee
    enter(c, world.order("revocations", body(X)))
    saved = restoring.back_up(c, ME) if how == "backup" else copy_disk(c, tmp_path / "disk")
    world.passes(5000)
    world.node = c.nodes[next(each for each in c.ids if each != ME)]
    names = [each for each in c.ids if each != ME] if how == "away" else None
    enter(c, world.order("revocations", body(lifted=[X])), names=names, cosigners=names)
    for _ in range(3):
        enter(c, last := world.order("revocations", body(Y)), names=names, cosigners=names)
    if how == "backup":
        bring_back(world, saved)
        nonce, _ = world.node.restoration.challenge()
        world.node.restoration.vouch(nonce, restoring.all_say(c, ME, nonce), [last])
        assert not world.node.restore_state.restored
        return
    if how == "disk":
        reset_disk(c, saved)
    world.passes(5000)
    assert world.asks(world.hospital) == "ok"


def test_the_review_does_not_compare_with_a_refused_file(cluster):
    cluster.enter(first := cluster.policy("medical"))
    cluster.review.choose("review")
    lax = cluster.policy(after=first)
    cluster.review.file("policy").write_bytes(sign_bulletin(peek_bulletin(lax), [Identity.generate()]))
    cluster.enter(lax)
    assert cluster.ask("medical") is Reason.POLICY
    ((document, lines),) = cluster.review.waiting()
    assert any("medical" in each for each in lines)
    cluster.review.approve(document)
    cluster.node.ledger_documents.update()
    assert cluster.ask("medical") is None


def test_an_undecided_change_does_not_hide_the_decided_one_from_the_review(cluster):
    cluster.enter(first := cluster.policy("medical"))
    cluster.review.choose("review")
    cluster.enter(second := cluster.policy(after=first))
    cluster.enter(cluster.policy("other", after=second), decided=False)
    ((document, _),) = cluster.review.waiting()
    cluster.review.approve(document)
    cluster.node.ledger_documents.update()
    assert cluster.ask("medical") is None
    assert len(cluster.review.waiting()) == 1


def test_a_review_ends(cluster):
    cluster.review.choose("review")
    cluster.enter(first := cluster.policy(issued_at=int(cluster.clock()) + 5000))
    cluster.enter(cluster.policy("other", after=first), decided=False)
    seen = []
    for _ in range(6):
        for document, _ in cluster.review.waiting():
            seen.append(document.version)
            cluster.review.approve(document)
        cluster.node.ledger_documents.update()
    assert len(seen) <= 2, seen


def test_the_review_of_a_stopped_custodian_compares_with_the_installed_file(cluster, monkeypatch):
    monkeypatch.setattr("keyquorum_custodian.operator.policy_files.time", Mock(time=cluster.clock))
    cluster.enter(first := cluster.policy())
    cluster.review.choose("review")
    strict = cluster.policy("medical", after=first)
    cluster.enter(cluster.policy("other", after=first))
    cluster.committee.close()
    leave_document(cluster.committee.directory(ME), strict)
    ((_, lines),) = cluster.review.waiting()
    assert any("medical" in each for each in lines)
