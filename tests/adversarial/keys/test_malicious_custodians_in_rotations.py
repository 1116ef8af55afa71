"""Every statement of a rotation needs its signatures, so a liar is named."""

from __future__ import annotations

import pytest

from keyquorum_core.ceremony import make as ceremony
from keyquorum_core.ceremony.make import COMMITMENTS_TYPE, PARTS_TYPE
from keyquorum_core.ceremony.parts import CEREMONY_KEY_TYPE
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.crypto import outer_kem
from keyquorum_core.crypto.signing import open_envelope, peek_payload, sign_many
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.server.calls.services import CeremoniesService
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.ceremonies import ceremony_engine
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import Make, free_epoch, refused
from tests.support.data_sets import FIVE
from tests.support.direct import DirectFanout, end_of
from tests.support.faults.ceremony_lies import cells
from tests.support.faults.ceremony_twins import LIAR, Behaviour, Phase, Twin, links_with
from tests.support.scenes.ceremony_kinds import coordinator_database

pytestmark = pytest.mark.slow

ME, OTHER = "ch-1", "no-1"


@pytest.fixture
def committee(tmp_path):
    committee = committee_with_key(tmp_path / "committee")
    yield committee
    committee.close()


@pytest.fixture
def five(tmp_path):
    committee = committee_with_key(tmp_path / "five", FIVE, {"at_least": 3})
    yield committee
    committee.close()


def bare(envelope, payload_type):
    return sign_many((), payload_type, peek_payload(envelope, payload_type, "a statement"))


async def test_a_coordinator_cannot_waive_the_signatures(committee):
    make, service = Make.rotate(committee, "key-1"), CeremoniesService(committee.open(ME))

    async def is_refused(step, **members):
        request = getattr(pb, f"{step}Request")(ceremony_id=make.id, **members)
        with pytest.raises(RefusedError) as caught:
            await getattr(service, step)(request, None)
        assert caught.value.reason is Reason.SIGNATURE_MISSING

    answer = await service.Propose(pb.ProposeRequest(plan=make.envelope, ceremony_keys=True), None)
    assert open_envelope(answer.statement, CEREMONY_KEY_TYPE, committee.roster.custodian(ME).identity, "the key")
    await is_refused("Share", keys=[bare(each, CEREMONY_KEY_TYPE) for each in make.propose().keys.values()])
    await is_refused("Deliver", headers=[bare(each, PARTS_TYPE) for each in make.share().headers])
    stated = make.deliver().commitments.values()
    await is_refused("Confirm", commitments=[bare(each, COMMITMENTS_TYPE) for each in stated])
    assert make.confirm().certificate


def test_new_signatures_do_not_make_another_request(committee):
    make = Make.rotate(committee, "key-1").share()
    payload = peek_payload(make.keys[OTHER], CEREMONY_KEY_TYPE, "the key")
    keys = make.keys | {OTHER: sign_many([committee.open(OTHER).identity], CEREMONY_KEY_TYPE, payload)}
    assert keys != make.keys
    assert committee.open(ME).ceremonies.share(make.id, list(keys.values())) == make.shared[ME]


@pytest.mark.quick
def test_a_rotation_that_began_without_signatures_gives_way_to_a_new_one(committee, monkeypatch):
    with monkeypatch.context() as release_3:
        release_3.setattr(CeremonyContext, "sign", lambda _, *statement: sign_many((), *statement))
        begun = Make.rotate(committee, "key-1").propose()
    assert refused(Reason.STATE, begun.propose_one, ME).next_step == "Rotate the key again."
    begun.cancel()
    assert Make.rotate(committee, "key-1").confirm().plan.epoch == begun.plan.epoch


def test_all_seeds_are_derived_as_one_is(committee):
    quorum, identifier, bound = committee.quorum, "00" * 16, ceremony.headers_digest({ME: "01" * 32})
    before, parts = ceremony.new_parts(quorum, ME), ceremony.new_parts(quorum, ME)
    assert ceremony.derive_seeds(quorum, identifier, ME, {ME: parts}, [ME], before, bound) == {
        index: ceremony.seed(identifier, index, {ME: part}, before[index], bound) for index, part in parts.items()
    }


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", [CeremonyStep.PROPOSE, CeremonyStep.SHARE, CeremonyStep.DELIVER, CeremonyStep.CONFIRM])
async def test_a_custodian_that_lies_is_named(committee, tmp_path, step):
    phase, database = Phase(CeremonyKind.ROTATE, step), coordinator_database(committee, tmp_path / "coordinator.db")
    try:
        for name, (behaviour, lie) in cells(phase).items():
            if behaviour in (Behaviour.SILENT, Behaviour.LATE):
                continue
            make = Make.rotate(committee, "key-1", epoch=free_epoch(committee, "key-1"))
            fanout = DirectFanout(committee, links_with(Twin(committee, make.plan, phase, lie)))
            with pytest.raises(KeyquorumError) as caught:
                await end_of(ceremony_engine(committee, database, fanout), make.envelope)
            error = caught.value
            assert LIAR in error.message, (name, error)
    finally:
        database.close()


def in_the_name_of_an_absent_one(twin, answer):
    return twin.proposes(answer, custodian=OTHER)


def of_a_suite_that_no_one_has(twin, answer):
    name = b"MLKEM768_X25519+FrodoKEM-976-AES"
    return twin.proposes(answer, hpke=len(name).to_bytes(2, "big") + name + bytes(100))


@pytest.mark.parametrize("lie", [in_the_name_of_an_absent_one, of_a_suite_that_no_one_has])
async def test_a_wrong_key_does_not_make_others_look_unavailable(five, tmp_path, monkeypatch, lie):
    monkeypatch.setattr(outer_kem, "_load_oqs", lambda: None)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver._RETRIES", 0)
    make, database = Make.rotate(five, "key-1"), coordinator_database(five, tmp_path / "coordinator.db")

    class Link(links_with(Twin(five, make.plan, Phase(CeremonyKind.ROTATE, CeremonyStep.PROPOSE), lie))):
        async def call(self, method, request):
            """The liar's real custodian would refuse the false key, and so give the liar away."""
            return pb.ShareResponse() if (self.id, method) == (LIAR, "Share") else await super().call(method, request)

    fanout = DirectFanout(five, Link)
    del fanout.links[OTHER]
    try:
        with pytest.raises(KeyquorumError) as caught:
            await end_of(ceremony_engine(five, database, fanout), make.envelope)
    finally:
        database.close()
    assert caught.value.details["custodian"] == LIAR, caught.value.message


async def rotation_with(committee, tmp_path, link, away=()):
    """``link`` gets the plan. Returns the last report."""
    make = Make.rotate(committee, "key-1", epoch=free_epoch(committee, "key-1"))
    database = coordinator_database(committee, tmp_path / f"{make.id}.db")
    fanout = DirectFanout(committee, link(make.plan))
    for name in away:
        del fanout.links[name]
    try:
        return await end_of(ceremony_engine(committee, database, fanout), make.envelope)
    finally:
        database.close()


def saying_it_went_by(committee, group):
    def lie(twin, answer):
        return pb.ProposeResponse(statement=answer.statement, ceremony_keys=True, went_by=group)

    return lambda plan: links_with(Twin(committee, plan, Phase(CeremonyKind.ROTATE, CeremonyStep.PROPOSE), lie))


async def test_a_custodian_that_invents_the_participants_is_named(five, tmp_path):
    for group, away in (
        ([*five.ids, "stranger"], ()),
        ([LIAR], ()),
        ([name for name in five.ids if name != LIAR], ()),
        (five.ids, [OTHER]),
    ):
        with pytest.raises(KeyquorumError) as caught:
            await rotation_with(five, tmp_path, saying_it_went_by(five, group), away)
        assert caught.value.details["custodian"] == LIAR, caught.value.message


async def test_a_custodian_on_whose_word_another_is_left_out_is_named(five, tmp_path):
    others = [name for name in five.ids if name != OTHER]
    done = await rotation_with(five, tmp_path, saying_it_went_by(five, others))
    assert f"{LIAR} said that the ceremony had begun without {OTHER}" in done.note


async def test_one_custodians_word_does_not_set_anothers_refusal_aside(five, tmp_path):
    def link(plan):
        class Link(saying_it_went_by(five, [name for name in five.ids if name != OTHER])(plan)):
            async def call(self, method, request):
                if (self.id, method) == (OTHER, "Propose"):
                    raise RefusedError(Reason.POLICY, "no rotations")
                return await super().call(method, request)

        return Link

    with pytest.raises(KeyquorumError) as caught:
        await rotation_with(five, tmp_path, link)
    assert (caught.value.reason, caught.value.details["custodian"]) == (Reason.POLICY, OTHER)


async def test_a_smaller_group_in_a_continued_rotation_is_named_as_the_cause(five, tmp_path):
    def link(plan):
        Make(five, plan).share()
        return saying_it_went_by(five, [name for name in five.ids if name != OTHER])(plan)

    with pytest.raises(KeyquorumError) as caught:
        await rotation_with(five, tmp_path, link)
    assert LIAR in caught.value.message
    assert "which does not fit" in caught.value.message
