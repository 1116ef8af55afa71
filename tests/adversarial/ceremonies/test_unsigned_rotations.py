"""A rotation without signatures on its statements gives a coordinator nothing, and a liar is still named."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from keyquorum_coordinator.ceremonies.manager import Ceremonies
from keyquorum_core.ceremony import make as ceremony
from keyquorum_core.ceremony.make import COMMITMENTS_TYPE, PARTS_TYPE, Commitments, PartsHeader
from keyquorum_core.ceremony.parts import CEREMONY_KEY_TYPE, CeremonyKey, open_parts, parts_header, seal_parts
from keyquorum_core.ceremony.states import Kind, Step
from keyquorum_core.crypto import outer_kem
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import open_envelope, peek_payload, sign_many
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.offload import at_once, on_the_spot
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.ceremonies import Make, free_epoch, refused
from tests.support.custodian import build_committee, new_roster
from tests.support.data_sets import FIVE
from tests.support.direct import DirectFanout, end_of
from tests.support.faults.ceremony_lies import cells
from tests.support.faults.ceremony_twins import LIAR, Behaviour, Phase, Twin, links_with
from tests.support.scenes.ceremony_kinds import coordinator_database

ME, OTHER = "ch-1", "no-1"


@pytest.fixture
def older(tmp_path):
    committee = build_committee(tmp_path / "committee")
    committee.open_all()
    committee.generate()
    yield committee
    committee.close()


@pytest.fixture
def committee(older):
    older.close()
    new_roster(older, oldest_release=RELEASE)
    older.open_all()
    return older


@pytest.fixture
def older_five(tmp_path):
    committee = build_committee(tmp_path / "five", FIVE, {"at_least": 3})
    committee.open_all()
    committee.generate()
    yield committee
    committee.close()


@pytest.fixture
def five(older_five):
    older_five.close()
    new_roster(older_five, oldest_release=RELEASE)
    older_five.open_all()
    return older_five


class Unsigned(Make):
    """Asks for every step without signatures."""

    def take(self, name, step, *arguments, unsigned=True):
        steps = self.committee.open(name).ceremonies.steps(on_the_spot)
        return at_once(getattr(steps, step)(*arguments, unsigned=unsigned))

    def propose_one(self, name):
        self.keys[name] = self.take(name, "propose", self.envelope).statement

    def share_one(self, name):
        self.shared[name] = self.take(name, "share", self.id, list(self.keys.values()))

    def deliver_one(self, name):
        self.commitments[name] = self.take(name, "deliver", self.id, self.headers, self.parts(name))

    def confirm_one(self, name):
        self.signed[name] = self.take(name, "confirm", self.id, list(self.commitments.values()))


def bare(payload_type, statement):
    return sign_many((), payload_type, statement.to_payload())


def header_in(envelope):
    return PartsHeader.parse(peek_payload(envelope, PARTS_TYPE, "header"))


def key_in(envelope):
    return CeremonyKey.parse(peek_payload(envelope, CEREMONY_KEY_TYPE, "key"))


def commitments_in(envelope):
    return Commitments.parse(peek_payload(envelope, COMMITMENTS_TYPE, "commitments"))


def needs_signatures(call, *arguments):
    error = refused(Reason.SIGNATURE_MISSING, call, *arguments)
    assert not any(name in str(error.as_dict()) for name in (ME, OTHER, LIAR))


def test_only_the_certificate_is_signed_and_the_same_statements_are_signed_on_request(committee):
    quick = Unsigned.rotate(committee, "key-1").confirm()
    unsigned = [*quick.keys.values(), *quick.headers, *quick.commitments.values()]
    assert [json.loads(each)["signatures"] for each in unsigned] == [[]] * 9
    again = Make(committee, quick.plan).confirm()
    for name in committee.ids:
        identity = committee.roster.custodian(name).identity
        for payload_type, first, second in (
            (CEREMONY_KEY_TYPE, quick.keys[name], again.keys[name]),
            (PARTS_TYPE, quick.shared[name].header, again.shared[name].header),
            (COMMITMENTS_TYPE, quick.commitments[name], again.commitments[name]),
        ):
            assert open_envelope(second, payload_type, identity, "it") == peek_payload(first, payload_type, "it")
    assert again.certificate == quick.certificate


def test_two_coordinators_can_ask_with_and_without_signatures(committee):
    signed = Make.rotate(committee, "key-1").share()
    signed.deliver_one(ME)
    assert Unsigned(committee, signed.plan).confirm().certificate == signed.confirm().certificate


def test_a_coordinator_that_opens_all_parts_and_seals_them_again_gets_no_certificate(committee):
    make = Unsigned.rotate(committee, "key-1").propose()
    plan, real = make.plan, {name: key_in(each) for name, each in make.keys.items()}
    mine = RecipientKey.generate(), RecipientKey.generate(), RecipientKey.generate()
    secret = dict(zip(committee.ids, mine, strict=True))
    views = {
        name: {each: key if each == name else replace(key, hpke=secret[each].public) for each, key in real.items()}
        for name in committee.ids
    }
    known: dict[str, dict[int, bytes]] = {}
    for name, view in views.items():
        shared = make.shared[name] = make.take(
            name, "share", make.id, [bare(CEREMONY_KEY_TYPE, k) for k in view.values()]
        )
        known[name] = {}
        for part in shared.parts:
            known[name] |= open_parts(plan, header_in(shared.header), name, part.to, part, secret[part.to])
    for name, view in views.items():
        sealed = {each: seal_parts(plan, each, known[each], view) for each in committee.ids if each != name}
        headers = [bare(PARTS_TYPE, parts_header(plan, each, view, blobs)) for each, blobs in sealed.items()]
        parts = [part for blobs in sealed.values() for part in blobs if part.to == name]
        make.commitments[name] = make.take(name, "deliver", make.id, [*headers, make.shared[name].header], parts)
    # All holders of a seed got the same parts. They still have different seeds, so no certificate fits them all.
    mine, theirs = (commitments_in(make.commitments[name]).commitments for name in (ME, OTHER))
    (index,) = mine.keys() & theirs.keys()
    assert mine[index] != theirs[index]
    needs_signatures(make.confirm_one, ME)
    # Nor does it get a signed header that would make this custodian look like a liar.
    invented = [bare(CEREMONY_KEY_TYPE, each) for each in views[ME].values()]
    refused(Reason.SIGNATURE_MISSING, committee.open(ME).ceremonies.share, make.id, invented)
    refused(Reason.CEREMONY, Make(committee, plan).share)


def alone(make, name):
    """Takes one custodian through a ceremony whose other participants are invented. Returns what it has signed."""
    plan, quorum = make.plan, make.plan.quorum
    make.propose_one(name)
    others = [each for each in quorum.ids if each != name]
    view = {each: CeremonyKey(plan.digest, each, RecipientKey.generate().public) for each in others}
    view[name] = key_in(make.keys[name])
    own = make.take(name, "share", make.id, [bare(CEREMONY_KEY_TYPE, each) for each in view.values()]).header
    sealed = {each: seal_parts(plan, each, ceremony.new_parts(quorum, each), view) for each in others}
    headers = [bare(PARTS_TYPE, parts_header(plan, each, view, blobs)) for each, blobs in sealed.items()]
    parts = [part for blobs in sealed.values() for part in blobs if part.to == name]
    said = commitments_in(make.take(name, "deliver", make.id, [*headers, own], parts))
    values = dict.fromkeys(range(quorum.seed_count), bytes(32)) | dict(said.commitments)
    stated = [
        replace(said, custodian=each, commitments={index: values[index] for index in quorum.indices_of(each)})
        for each in quorum.ids
    ]
    return make.take(name, "confirm", make.id, [bare(COMMITMENTS_TYPE, each) for each in stated])


def test_seeds_from_invented_participants_never_become_active(five):
    make = Unsigned.rotate(five, "key-1", present=[name for name in five.ids if name != ME])
    lonely = alone(Unsigned(five, make.plan), ME)
    whole = make.confirm().certificate
    activate = five.open(ME).ceremonies.activate
    refused(Reason.CEREMONY, activate, make.id, whole)
    with pytest.raises(KeyquorumError):
        activate(make.id, lonely)
    assert five.open(ME).keystore.epoch("key-1", 2) is None


def test_commitments_to_unsigned_headers_are_not_signed(committee):
    make = Unsigned.rotate(committee, "key-1").deliver()
    refused(Reason.SIGNATURE_MISSING, committee.open(ME).ceremonies.deliver, make.id, make.headers, make.parts(ME))


def test_a_custodian_s_own_statements_cannot_be_replaced(committee):
    make = Unsigned.rotate(committee, "key-1").propose()
    other_key = replace(key_in(make.keys[ME]), hpke=RecipientKey.generate().public)
    keys = {**make.keys, ME: bare(CEREMONY_KEY_TYPE, other_key)}
    needs_signatures(make.take, ME, "share", make.id, list(keys.values()))

    make.share()
    header = header_in(make.shared[ME].header)
    changed = bare(PARTS_TYPE, replace(header, recipients=dict.fromkeys(header.recipients, "0" * 64)))
    headers = [changed if name == ME else make.shared[name].header for name in make.present]
    needs_signatures(make.take, ME, "deliver", make.id, headers, make.parts(ME))

    stated = [commitments_in(each) for each in make.deliver().commitments.values()]
    others = [bare(COMMITMENTS_TYPE, replace(each, headers=dict.fromkeys(each.headers, "0" * 64))) for each in stated]
    needs_signatures(make.take, ME, "confirm", make.id, others)
    assert make.confirm().certificate


def test_a_request_without_signatures_has_one_form(committee):
    make = Unsigned.rotate(committee, "key-1").propose()
    needs_signatures(make.take, ME, "share", make.id, list({**make.keys, OTHER: make.keys[OTHER] + b" "}.values()))


def test_a_plan_that_skips_a_number_needs_signatures(committee):
    make = Unsigned.rotate(committee, "key-1", epoch=3).deliver()
    needs_signatures(make.confirm_one, ME)
    assert committee.open(ME).keystore.signed_epoch("key-1") == 1
    assert Make(committee, make.plan).confirm().certificate


@pytest.mark.parametrize("roster", ["older", "committee"])
def test_seeds_that_do_not_depend_on_the_headers_always_need_signatures(request, roster):
    committee = request.getfixturevalue(roster)
    make = Unsigned.rotate(committee, "key-1") if roster == "older" else Unsigned(committee, committee.plan("key-2"))
    keys = [bare(CEREMONY_KEY_TYPE, key_in(each)) for each in make.propose().keys.values()]
    refused(Reason.SIGNATURE_MISSING, make.take, ME, "share", make.id, keys)
    assert make.confirm().certificate


def test_all_seeds_are_derived_as_one_is(committee):
    quorum, identifier, bound = committee.quorum, "00" * 16, ceremony.headers_digest({ME: "01" * 32})
    before, parts = ceremony.new_parts(quorum, ME), ceremony.new_parts(quorum, ME)
    assert ceremony.derive_seeds(quorum, identifier, ME, {ME: parts}, [ME], before, bound) == {
        index: ceremony.seed(identifier, index, {ME: part}, before[index], bound) for index, part in parts.items()
    }


@pytest.mark.parametrize("step", [Step.PROPOSE, Step.SHARE, Step.DELIVER, Step.CONFIRM])
async def test_a_custodian_that_lies_is_named(committee, tmp_path, step):
    phase, database = Phase(Kind.ROTATE, step), coordinator_database(committee, tmp_path / "coordinator.db")
    try:
        for name, (behaviour, lie) in cells(phase).items():
            if behaviour in (Behaviour.SILENT, Behaviour.LATE):
                continue
            make = Make.rotate(committee, "key-1", epoch=free_epoch(committee, "key-1"))
            fanout = DirectFanout(committee, links_with(Twin(committee, make.plan, phase, lie)))
            with pytest.raises(KeyquorumError) as caught:
                await end_of(Ceremonies(database, fanout), make.envelope)
            error = caught.value
            assert LIAR in error.message, (name, error)
            assert "needs the signatures" not in error.message, name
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
    monkeypatch.setattr("keyquorum_coordinator.ceremonies.driver._RETRIES", ())
    make, database = Make.rotate(five, "key-1"), coordinator_database(five, tmp_path / "coordinator.db")

    class Link(links_with(Twin(five, make.plan, Phase(Kind.ROTATE, Step.PROPOSE), lie))):
        async def call(self, method, request):
            """The liar's real custodian would refuse the false key, and so give the liar away."""
            return pb.ShareResponse() if (self.id, method) == (LIAR, "Share") else await super().call(method, request)

    fanout = DirectFanout(five, Link)
    del fanout.links[OTHER]
    try:
        with pytest.raises(KeyquorumError) as caught:
            await end_of(Ceremonies(database, fanout), make.envelope)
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
        return await end_of(Ceremonies(database, fanout), make.envelope)
    finally:
        database.close()


def saying_it_went_by(committee, group):
    def lie(twin, answer):
        return pb.ProposeResponse(statement=answer.statement, ceremony_keys=True, went_by=group)

    return lambda plan: links_with(Twin(committee, plan, Phase(Kind.ROTATE, Step.PROPOSE), lie))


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


async def test_a_custodian_on_whose_word_another_is_left_out_is_named(older_five, tmp_path):
    others = [name for name in older_five.ids if name != OTHER]
    done = await rotation_with(older_five, tmp_path, saying_it_went_by(older_five, others))
    assert f"{LIAR} said that the ceremony had begun without {OTHER}" in done.note


async def test_a_smaller_group_in_the_pass_with_signatures_does_not_make_others_look_like_liars(five, tmp_path):
    class Link(links_with(None)):
        async def call(self, method, request):
            if (self.id, method) == (LIAR, "Deliver"):
                raise RefusedError(Reason.SIGNATURE_MISSING, "it wants signatures")
            answer = await super().call(method, request)
            if (self.id, method) == (LIAR, "Propose") and answer.went_by:
                answer.went_by.remove(OTHER)
            return answer

    with pytest.raises(KeyquorumError) as caught:
        await rotation_with(five, tmp_path, lambda plan: Link)
    assert caught.value.details["custodian"] == LIAR, caught.value.message
