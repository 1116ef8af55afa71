"""Promise: after any sequence of changes, losses and passing time, the status agrees with real attempts.

Neither the coordinator nor a minority of custodians can make it say otherwise.
"""

import asyncio
import hashlib
import json
import os
import random
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest

from keyquorum_core.attestation.inventory import HardwareId
from keyquorum_core.attestation.roots import AMD_ROOTS
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_custodian.dry_runs.expiries import ends
from keyquorum_custodian.dry_runs.stored_subjects import read_stored
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_protos.v1 import outlook_pb2 as pb
from keyquorum_runtime.readiness.findings import readiness_findings
from keyquorum_runtime.readiness.subjects import split_handles
from keyquorum_runtime.readiness.verdicts import CustodianVerdict, ReleaseDryRun
from tests.support.fakes.fake_issuer import Issuer
from tests.support.keys.status import world
from tests.support.scenes.outlook import CLASSIFICATIONS, DAY, KEY
from tests.support.scenes.releases_made import release_count
from tests.support.vendor import MEASUREMENT, development_chip, inventory_json, reference_json

__all__ = ["world"]
pytestmark = pytest.mark.slow

SEEDS = range(40 if os.environ.get("KEYQUORUM_RELEASE_CHECK") else 2)
VECTORS = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/outlook.json").read_text())["vectors"]
CHIP = HardwareId("sev-snp", development_chip().chip_id.hex())
FORBID = '@id("own") forbid (principal{}, action == Action::"release", resource) when {{ {} }};'


def reference(**image):
    body = reference_json()
    body["sev-snp"]["images"][0] |= image
    return body


class Chance:
    """One random event at a time. Most documents reach only some custodians."""

    def __init__(self, world, seed):
        self.world, self.random = world, random.Random(seed)  # noqa: S311
        self.events = [getattr(self, name) for name in sorted(vars(Chance)) if name.startswith("event_")]

    def some(self):
        names = sorted(self.world.nodes)
        return self.random.sample(names, self.random.randint(1, len(names)))

    def thing(self, *kinds):
        return self.random.choice([each for each in self.world.things if each.subject.kind in kinds])

    def seconds(self):
        return self.random.choice([3600, 2 * DAY, 9 * DAY, 40 * DAY])

    def event_time(self):
        self.world.wait(self.world.clock.now + self.random.choice([60, 3601, DAY // 2, 3 * DAY]))

    def event_next_stop(self):
        """Nothing stops before its date, and nothing works at its date."""
        world = self.world
        dates = {name: each.stops_at for name, each in world.status().items() if each.works}
        if dates and (first := min(dates.values())) < world.clock.now + 15 * DAY:
            world.wait(first - 1)
            assert {name for name, each in world.status().items() if each.works} >= dates.keys()
            world.wait(first)
            # When no quorum serves any more, no one states the key and the classifications.
            status = world.status()
            assert dates.keys() - {name for name, each in status.items() if each.works} == {
                name for name, at in dates.items() if at == first
            }

    def event_loss_or_return(self):
        world = self.world
        if missing := set(world.committee.ids) - world.nodes.keys():
            world.start(missing.pop())
        else:
            world.stop(self.some()[0])

    def event_policy(self):
        now = int(self.world.clock.now)
        more = self.random.choice(
            [
                "",
                FORBID.format("", 'resource.classification == "personal"'),
                FORBID.format(" is Worker", 'principal.provider == "example-cloud"'),
                FORBID.format(" is Worker", "principal.development"),
                FORBID.format(" is Worker", '!principal.images.contains("worker")'),
                FORBID.format("", f"context.now >= {now + self.seconds()}"),
            ]
        )
        self.world.give_policy(self.some(), more, self.seconds())

    def event_reference_values(self):
        image = self.random.choice([{}, {"until": int(self.world.clock.now) + self.seconds()}, {"name": "other"}])
        self.world.give(self.some(), "reference-values", reference(**image), self.seconds() + DAY)

    def event_inventory(self):
        self.world.give(self.some(), "inventory", inventory_json(), self.seconds())

    def event_revocation(self):
        world = self.world
        target = self.random.choice(
            [
                ("owner", world.hospital.identity.public.fingerprint),
                ("owner", (world.heir or world.hospital).identity.public.fingerprint),
                ("hardware", str(CHIP)),
                ("measurement", f"sev-snp:{MEASUREMENT.hex()}"),
                ("job", self.thing("service").subject.id),
            ]
        )
        world.revoke(self.some(), *target, lift=world.revoked.get(target, False))

    def event_transfer(self):
        world = self.world
        if len(world.nodes) == 3 and not (world.committee.folder / "bob.pub.json").exists():
            world.transfer()

    def event_owner(self):
        name, owner = self.some()[0], self.random.choice(["alice", "hospital"])
        files = [self.world.committee.directory(name) / "owners" / f"{each}.json" for each in ("alice", "hospital")]
        if all(each.exists() for each in files) and owner == "hospital":
            files[1].unlink()
        else:
            self.world.admit(name, "hospital")

    def event_quarantine(self):
        quarantine, now = self.world.nodes[self.some()[0]].quarantine, int(self.world.clock.now)
        if quarantine.in_force:
            quarantine.lift(quarantine.entries()[-1].number, "repaired", now)
        else:
            quarantine.put(reason=Reason.MEASUREMENT, message="it changed", now=now, hardware=[CHIP])

    def event_new_grant(self):
        limits = self.random.choice([{}, {"runs": 2}, {"images": ("worker",)}])
        self.world.add_grant(self.thing("data"), self.seconds(), **limits)

    def event_new_service(self):
        granted = self.random.choice([None, self.thing("grant")])
        granted = None if granted and granted.grant.runs else granted
        self.world.add_service(granted, self.seconds(), self.random.choice(CLASSIFICATIONS))

    def event_withdrawal(self):
        self.world.withdraw(self.thing("grant", "service"))

    def event_rotation(self):
        world = self.world
        if len(world.nodes) == 3:
            world.give_policy(world.nodes)
            world.rotate()


def require_agreement(world, story):
    status, quorum = world.status(), world.committee.quorum
    real = {each.subject.id: world.attempt(each) for each in world.things}
    real |= {name: world.attempt_job(name) for name in CLASSIFICATIONS}
    for name, served in real.items():
        # Without a quorum that has a policy in date, no one states a classification.
        said = status.get(name)
        assert (said is not None and said.works) == quorum.is_qualified(served), (story, served, said)
        if said is not None and said.works:
            assert set(said.serving) == served, (story, said)
            rests = combinations(served, len(served) - said.losses)
            assert all(map(quorum.is_qualified, rests)), (story, said)
            counts_runs = any(x.subject.id == name and x.grant and x.grant.runs for x in world.things)
            assert said.losses == (0 if counts_runs else len(served) - 2), (story, said)
    assert (KEY in status and status[KEY].works) == any(quorum.is_qualified(real[x]) for x in CLASSIFICATIONS), story


@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
def test_the_status_agrees_with_real_attempts(world, seed):
    chance, story = Chance(world, seed), []
    world.add_data("personal")
    world.add_service(world.add_grant(world.add_data(), 10 * DAY), 12 * DAY)
    assert all(each.works for each in world.status().values())
    events = [*chance.events, *chance.random.choices(chance.events, k=2), chance.event_next_stop]
    for event in chance.random.sample(events, len(events)):
        story.append(event.__name__)
        event()
        require_agreement(world, story)


def test_each_kind_of_end_has_its_date_and_its_cause(world):
    start, everyone = world.clock.now, world.committee.ids
    data = world.add_data()
    grant = world.add_grant(data, 9 * DAY)
    service = world.add_service(grant, 12 * DAY)

    def stops(thing):
        found = world.status()[thing.subject.id]
        return (found.stops_at - start) / DAY, found.stops_because

    assert stops(data) == (300, "the policy document expires")
    assert stops(grant) == (9, "the grant expires")
    assert stops(service) == (9, f"grant {grant.grant.id[:8]} expires")
    world.give(["ch-1"], "reference-values", reference(until=start + 5 * DAY - 1))
    assert stops(service)[0] == 9  # the other two are a quorum
    world.give(["is-1"], "reference-values", reference(until=start + 6 * DAY - 1))
    assert stops(service) == (6, "the grace period of image worker expires")
    world.give_policy(everyone, FORBID.format(" is Worker", f"context.now >= {start + 3 * DAY}"))
    assert (stops(grant)[0], stops(data)[0]) == (3, 300)
    world.stop("no-1")
    days, because = stops(data)
    assert (round(days, 3), because) == (1, "too few custodians or witnesses have cosigned the ledger")


def test_a_status_releases_and_counts_nothing(world):
    grant = world.add_grant(world.add_data(), runs=1)
    world.add_service()
    assert all(each.works for _ in range(2) for each in world.status().values())
    assert [release_count(each.keystore) for each in world.nodes.values()] == [0, 0, 0]
    assert len(world.attempt(grant)) == 3
    used = world.status()[grant.subject.id]
    assert (used.state, world.attempt(grant)) == ("ended", set())
    assert not list(readiness_findings([used], world.clock.now)), "a grant that was used up needs no attention"
    revoked = replace(used, refusals=used.refusals | {"ch-1": "REVOKED: the grant is revoked"})
    assert [each.critical for each in readiness_findings([revoked], world.clock.now)] == [False]


def test_a_machine_in_another_region_serves_no_service(world):
    service, moved = world.add_service(), inventory_json()
    moved["machines"][0]["region"] = "DE"
    world.give(["ch-1", "is-1"], "inventory", moved)
    found = world.status()[service.subject.id]
    assert (found.state, found.serving, world.attempt(service)) == ("fails", ("no-1",), {"no-1"})
    assert "no machine in its regions" in found.cause
    assert [each.critical for each in readiness_findings([found], world.clock.now)] == [True]


@pytest.mark.quick
def test_an_owner_over_its_quota_is_refused_until_the_hour_has_passed(world):
    data = world.add_data()
    assert world.status()[data.subject.id].works
    for node in world.nodes.values():
        for _ in range(1000):
            node.gate.checks.own.quota.count("hospital", world.clock.now)
    status = world.status()
    assert "QUOTA" in status[data.subject.id].cause
    assert (status[data.subject.id].needs_owner, is_red(world, status)) == (True, False)
    world.wait(world.clock.now + 3600)
    assert world.status()[data.subject.id].works


def is_red(world, status):
    return any(each.critical for each in readiness_findings(list(status.values()), world.clock.now))


def only(classification):
    return f'@id("one") permit (principal, action, resource) when {{ resource.classification == "{classification}" }};'


def test_a_key_fails_if_the_policies_leave_it_no_job(world):
    def require_red(cause):
        status = world.status()
        assert (status[KEY].state, is_red(world, status)) == ("fails", True)
        assert cause in status[KEY].cause
        require_agreement(world, cause)

    everyone, release = world.committee.ids, 'action == Action::"release"'
    world.give_policy(everyone, policy='@id("none") forbid (principal, action, resource);')
    require_red("permits no classification")
    world.give_policy(everyone, FORBID.format("", "true"))
    require_red("own")
    for name, classification in zip(everyone, ("internal", "personal", "other"), strict=True):
        world.give_policy([name], policy=only(classification).replace("action", release))
    require_red("does not name it")
    world.give_policy(everyone, FORBID.format(" is Worker", "principal.development"))
    require_red("own")
    with_real_hardware = reference()
    with_real_hardware["sev-snp"]["roots"] = [root for root, product in AMD_ROOTS.items() if product == "Milan"]
    world.give(everyone, "reference-values", with_real_hardware)
    assert world.status()[KEY].works, "only evidence shows whether a machine is real"


def test_the_coordinators_rules_count_for_all_that_it_must_admit(world):
    data, service = world.add_data("personal"), world.add_service()

    def failing(refusals):
        status = world.status(refuses_classifications=refusals)
        assert status[service.subject.id].works
        return {name for name, each in status.items() if not each.works}, is_red(world, status)

    assert failing({"*": ""}) == (set(), False)
    assert failing({"*": "", "personal": "POLICY: no"}) == ({"personal"}, False)
    assert failing({"internal": ""}) == ({"personal"}, False)
    assert failing({"other": ""}) == ({KEY, data.subject.id, *CLASSIFICATIONS}, True)


def test_the_calendar_has_the_issuers_and_a_transfer_that_waits(world):
    node, now = world.nodes["ch-1"], world.clock.now
    world.give(["ch-1"], "issuers", {"github": Issuer().entry()}, 5 * DAY)
    world.announce_transfer()
    issuers, transfer = ends(node)[:2]
    assert (issuers.at, issuers.then) == (now + 5 * DAY, "workloads get no keys")
    assert (transfer.kind, transfer.at, "transfer of hospital" in transfer.what) == ("waiting", now + 7 * DAY, True)
    world.wait(transfer.at - 1)
    assert not node.waiting.offers()
    world.wait(transfer.at)
    assert node.waiting.offers()


@pytest.mark.parametrize("revoked", ["hospital", "heir", "alice"])
def test_the_status_agrees_after_a_transfer_and_a_revocation(world, revoked):
    data = world.add_data()
    world.add_service(world.add_grant(data))
    world.transfer()
    world.add_grant(data)
    assert world.heir is not None
    assert all(each.works for each in world.status().values())
    world.revoke(world.nodes, "owner", getattr(world, revoked).identity.public.fingerprint)
    require_agreement(world, revoked)


@pytest.mark.quick
def test_a_service_under_a_retired_epoch_outlasts_its_ledger(world):
    """No custodian has answered these services, and the new ledger lacks their first leaves."""
    early, retired = world.add_service(), world.to
    world.rotate()
    world.epoch, newest, world.to = 1, world.to, retired
    in_grace = world.add_service()
    world.wait(world.clock.now + DAY // 4)
    late = world.add_service()
    world.epoch, world.to = 2, newest
    world.rotate()
    assert [world.status()[each.subject.id].works for each in (early, in_grace, late)] == [True, True, False]
    world.continue_ledger()
    for forgotten in (False, True):
        if forgotten:  # as at a custodian that came after the continuation
            for name in world.committee.ids:
                with (keystore := world.nodes[name].keystore).transaction():
                    keystore.change("DELETE FROM closed_epochs")
                world.stop(name)
                world.start(name)
        assert [len(world.attempt(each)) for each in (early, in_grace, late)] == [3, 0, 0]
        require_agreement(world, forgotten)
        assert "service update" in world.status()[in_grace.subject.id].next_step


def lie(world, answers, name, change):
    """The answers, after this custodian has changed its outlook and signed that."""
    question, envelopes, attached = answers
    identity = world.nodes[name].keystore.identity()
    statement = LedgerStatement.verify(envelopes[name], identity.public)
    outlook = pb.Outlook.FromString(attached[statement.outlook])
    change(outlook)
    digest = hashlib.sha256(data := outlook.SerializeToString()).hexdigest()
    return question, envelopes | {name: replace(statement, outlook=digest).sign(identity)}, attached | {digest: data}


def say(**verdict):
    def change(outlook):
        for each in outlook.verdicts:
            each.CopyFrom(pb.Verdict(**verdict))

    return change


@pytest.mark.quick
def test_the_coordinator_cannot_replay_forge_or_hide_a_verdict(world):
    service = world.add_service()
    name, before = service.subject.id, world.answers()
    world.withdraw(service)
    question, envelopes, attached = after = world.answers()
    assert (world.status(before)[name].state, world.status(after)[name].state) == ("works", "ended")
    assert not world.status((question, before[1], before[2]))[name].works
    earlier = LedgerStatement.verify(before[1]["ch-1"], world.nodes["ch-1"].keystore.identity().public).outlook
    outlooks = {LedgerStatement.peek(each).outlook for each in envelopes.values()}
    assert not world.status((question, envelopes, attached | dict.fromkeys(outlooks, before[2][earlier])))[name].works
    assert world.status(after, claimed=[])[name].state == "ended"


def test_the_coordinator_cannot_give_a_subject_the_verdict_of_another(world):
    broken, sound = world.add_service(), world.add_service()
    world.withdraw(broken)
    broken.envelope = sound.envelope
    found = world.status()
    assert (found[broken.subject.id].state, found[sound.subject.id].state) == ("fails", "works")


def test_one_custodian_can_neither_invent_nor_excuse_nor_postpone(world):
    sound, broken = world.add_data(), world.add_data("personal")
    world.give_policy(world.nodes, FORBID.format("", 'resource.classification == "personal"'), 3 * DAY)
    answers = world.answers()

    def invent(outlook):
        outlook.subjects[-2] = pb.Subject(kind="service", id="invented").SerializeToString()

    def confuse(outlook):
        outlook.needs[:] = [pb.Needs(epochs=[7]).SerializeToString()] * len(outlook.needs)

    def truncate(outlook):
        del outlook.verdicts[:]

    for change in (invent, confuse, truncate, say(until=1 << 60), say(reason="REVOKED", intended=True)):
        found = world.status(lie(world, answers, "ch-1", change))
        assert "invented" not in found
        assert (found[sound.subject.id].stops_at, found[broken.subject.id].state) == (
            world.clock.now + 3 * DAY,
            "fails",
        )


def test_a_custodian_judges_only_signed_documents_and_says_what_it_owes(world):
    documents = world.add_grant(world.add_data()).documents
    verdicts = VerdictCache(world.nodes["ch-1"])
    verdicts.keep({documents.handle: read_stored(documents)})

    def pending(**how):
        return pb.Outlook.FromString(asyncio.run(verdicts.outlook([documents.handle, bytes(16)], **how))).pending

    assert (pending(seconds=0), pending(seconds=600)) == (2, 1)
    documents.grants[0] = world.things[1].grant.sign(world.alice.identity)
    assert read_stored(documents) is None
    with pytest.raises(MalformedError):
        split_handles(bytes(17))


@pytest.mark.parametrize("vector", VECTORS, ids=lambda each: each["name"])
def test_vectors(vector):
    data = bytes.fromhex(vector["outlook_hex"])
    if vector["expect"] != "ok":
        with pytest.raises(MalformedError):
            ReleaseDryRun.parse(data)
        return
    needs, verdict = ReleaseDryRun.parse(data).said[pb.Subject(**vector["subject"]).SerializeToString()]
    assert needs == pb.Needs(**vector["needs"]).SerializeToString()
    assert list(pb.Outlook.FromString(data).verdicts) == [said := pb.Verdict(**vector["verdict"])]
    assert (bool(verdict.refusal), verdict.intended, verdict.until) == (bool(said.reason), said.intended, said.until)


def test_a_custodian_with_a_revoked_policy_is_not_called_missing():
    assert (
        "replace the revoked"
        in CustodianVerdict.of_absent("REVOKED: the operators revoked this policy: test").next_step
    )
    assert "Bring the missing" in CustodianVerdict.of_absent("no statement").next_step
