"""Promise: after a custodian's keys were renewed and a key was rotated, a copy of its old folder is worthless for the
new epoch."""

from __future__ import annotations

import shutil

import pytest

from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest, open_gift
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.manifest import job_id, payload, sign_manifest, subject
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.job_binding import JobBinding
from tests.support.bed.committee import commit_roster
from tests.support.ceremonies import Make, Rebuild, approve, derived, refused
from tests.support.renewing import copied, open_copy, renew
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow


def fetch(committee, clock, thief, target, epoch=2):
    """The thief asks for the seeds of an epoch in the custodian's name, by a repair that no operator ordered. The
    coordinator helps, and the real custodian hears nothing. Returns the seeds, and why co-holders refused."""
    repair = Rebuild(committee, "key-1", epoch, target, ordered_by=OrderedBy.POLICY)
    key, stolen, errors = RecipientKey.generate(), {}, set()
    wanted = RebuildRequest(repair.plan.digest, target, key.public, int(clock()))
    asked = sign(thief.keystore.identity(), REBUILD_REQUEST_TYPE, wanted.to_payload())
    for name in repair.previous_owners:
        try:
            approve(committee, name, repair.envelope, repair.certificate)  # the admin sees the real keys
            repair.propose_one(name)
            _, sealed = committee.nodes[name].ceremonies.give(repair.id, asked)
        except KeyquorumError as error:
            errors.add(error.reason)
        else:
            stolen |= open_gift(repair.plan, SealedPart(name, target, sealed), key)
    return stolen, errors


def seeds(node, epoch):
    return node.keystore.seeds(node.keystore.epoch("key-1", epoch))


def steal(committee, name, folder):
    return open_copy(committee, copied(committee, name, folder))


@pytest.mark.parametrize("size", [3, 5])
def test_a_copy_fetches_the_seeds_of_later_epochs_only_until_the_keys_are_renewed(tmp_path, size):
    with open_committee(tmp_path / "all", size) as (committee, clock):
        thief = steal(committee, "no-1", tmp_path / "copy")
        Make.rotate(committee, "key-1").activate()
        stolen, errors = fetch(committee, clock, thief, "no-1")
        assert (stolen, errors) == (seeds(committee.nodes["no-1"], 2), set()), "new seeds alone heal nothing"
        renew(committee, "no-1")
        commit_roster(committee)
        Make.rotate(committee, "key-1").activate()
        assert fetch(committee, clock, thief, "no-1", epoch=3) == ({}, {Reason.SIGNATURE})
        assert fetch(committee, clock, thief, "no-1", epoch=2) == ({}, {Reason.CEREMONY})
        replacement = Rebuild(committee, "key-1", 2, "no-1", kind=CeremonyKind.REPLACE)
        refused(Reason.APPROVAL, replacement.propose_one, "ch-1")
        assert derived(committee, 3) not in (derived(committee, 1), derived(committee, 2))
        thief.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("size", "victims", "owned"), [(3, ("no-1", "is-1"), "ch-1"), (5, ("no-1", "is-1"), "ch-1")])
def test_custodians_copied_one_after_the_other_are_never_a_quorum_together(tmp_path, size, victims, owned):
    """Each custodian is renewed before the next is copied.

    Finally the thief controls another custodian. It has now had enough custodians for a quorum, but never at the same
    time.
    """
    with open_committee(tmp_path / "all", size) as (committee, clock):
        thieves = []
        for name in victims:
            thieves.append(steal(committee, name, tmp_path / name))
            renew(committee, name)
            commit_roster(committee)
            Make.rotate(committee, "key-1").activate()
        newest = len(victims) + 1
        known = seeds(committee.nodes[owned], newest)
        for thief, name in zip(thieves, victims, strict=True):
            stolen, errors = fetch(committee, clock, thief, name, epoch=newest)
            assert (stolen, errors) == ({}, {Reason.SIGNATURE})
            old = {value for row in thief.keystore.epochs("key-1") for value in thief.keystore.seeds(row).values()}
            assert not old & set(seeds(committee.nodes[name], newest).values())
            thief.close()
        assert len(known) < committee.quorum.seed_count, "some seeds are in nobody's hands but honest custodians'"
        assert derived(committee, newest)


def test_a_copy_that_answers_and_cosigns_counts_for_nobody_who_has_the_new_roster(tmp_path):
    """The coordinator asks the copy instead of the custodian. It answers with the right seeds of the old epoch, in
    windows that it signs with the old identity."""
    with open_committee(tmp_path / "all") as (committee, clock):
        thief = steal(committee, "no-1", tmp_path / "copy")
        before = committee.roster
        renew(committee, "no-1")
        commit_roster(committee)
        wanted = committee.manifest()
        request = committee.owner_request(sign_manifest(wanted, committee.owner.identity))
        committee.ledger.bring(thief.witness)  # it still trusts the log
        answer, window = thief.gate.release(request), thief.windows.current().statement
        binding = JobBinding(job_id(payload(wanted)), subject(payload(wanted)), "key-1", 1)
        for roster, counts in ((before, ["no-1"]), (committee.roster, [])):
            answers = Answers(binding, roster, committee.quorum, committee.owner.recipient, "owner", clock=clock)
            answers.take_entry(request.leaf, committee.ledger.shown(request.leaf))
            answers.take(answer, window)
            assert answers.answered == counts
        assert answers.rejected["no-1"].reason is Reason.SIGNATURE
        real = committee.nodes["no-1"]
        answers.take(real.gate.release(request), real.windows.current().statement)
        assert answers.answered == ["no-1"]

        checkpoint = committee.ledger.cosigned(by=["ch-1"])
        name = before.custodian("no-1").witness_key.name
        forged = checkpoint.with_signatures(*thief.keystore.cosigner(name).cosign(checkpoint.checkpoint, int(clock())))
        for roster in (before, committee.roster):
            trust = LogTrust(roster.log_key, roster.witnesses(), committee.quorum)
            if roster is before:
                assert set(trust.verify(forged.encode(), now=int(clock())).times) == {"ch-1", "no-1"}
            else:
                refused(Reason.NO_QUORUM, lambda trust=trust: trust.verify(forged.encode(), now=int(clock())))
        thief.close()


def test_a_copy_does_not_start_under_the_new_roster(tmp_path):
    with open_committee(tmp_path / "all") as (committee, _):
        copy = copied(committee, "no-1", tmp_path / "copy")
        renew(committee, "no-1")
        commit_roster(committee)
        shutil.copy(committee.folder / "roster.json", copy)
        error = refused(Reason.ROSTER, open_copy, committee, copy)
        assert "identity on disk is not the one in the roster" in error.message
