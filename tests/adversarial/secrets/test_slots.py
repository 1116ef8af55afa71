"""Promise: a small ciphertext opens again whoever lied, only with its own labels, and as long as its owner wants."""

import itertools
from dataclasses import replace

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.owners import Notice, kept
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice, slots_file
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release import answers as answers_module
from keyquorum_core.release.protocol import ReleaseEntry, share_info, sign_answer
from keyquorum_core.release.slot_answers import SlotAnswers
from keyquorum_core.release.slots import new_slots, require_room, split
from keyquorum_custodian.trust.data_notices import dependents
from tests.support import policies
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make
from tests.support.ceremonies import refused as stopped
from tests.support.jobs.releases import oldest
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.gate import refused
from tests.support.scenes.promises import open_committee
from tests.support.scenes.slots import logged, slot_request

pytestmark = pytest.mark.slow

DAY = 86400


def decided(folder, size):
    with open_committee(folder, size, KeyPolicy(rotate_after_seconds=3600)) as (committee, _):
        yield committee


@pytest.fixture
def three(tmp_path):
    yield from decided(tmp_path, 3)


@pytest.fixture(scope="module")
def five(tmp_path_factory):
    yield from decided(tmp_path_factory.mktemp("five"), 5)


@pytest.fixture(autouse=True)
def without_proofs(monkeypatch):
    """The recipient's check of the ledger has tests of its own."""
    monkeypatch.setattr(answers_module, "check_shown", lambda *given: None)


def collect(committee, request, names=None, wanted=(), liars=(), lie=lambda share: share[:-1] + bytes([share[-1] ^ 1])):
    """The answers of these custodians. By default, each liar changes one bit for the last slot."""
    asked, recipient = logged(committee, request), committee.owner.recipient
    answers = SlotAnswers(request, committee.roster, committee.quorum, recipient, clock=committee.clock, wanted=wanted)
    answers.ask()
    answers.take_entry(asked.leaf, b"")
    for name in committee.ids if names is None else names:
        node, leaf = committee.nodes[name], ReleaseEntry.parse(asked.leaf).hash()
        answer, window = node.gate.release(asked), node.windows.current()
        if name in liars:
            info = share_info(leaf, name, recipient.public)
            sealed = seal(recipient.public, lie(recipient.open(answer.sealed, info)), info)
            answer = sign_answer(
                window.answer_key, answers.binding.subject, leaf, name, "key-1", 1, window.number, sealed
            )
        answers.take(answer, window.statement)
    return answers


def new_keys(committee, request, **how):
    answers = collect(committee, request, **how)
    return answers.new_keys(answers.combination(confirmed=False))


def test_new_slots_need_everyone_and_then_open_whoever_lies(five):
    request = slot_request(five, 3)
    assert new_keys(five, request, names=five.ids[:4]) is None
    assert new_keys(five, request, liars=five.ids[:1]) is None
    keys = new_keys(five, request)
    made = {key.header: key.encrypt(bytes(12), b"secret", b"") for key in keys}
    reading = slot_request(five, new_data=False, slots=b"".join(request.slot_ids()))
    for liars in itertools.combinations(five.ids, 2):
        answers = collect(five, reading, wanted=made, liars=liars)
        found = answers.wanted_keys(answers.combination(confirmed=True))
        assert [found[header].decrypt(each, b"") for header, each in made.items()] == [b"secret"] * 3
    assert collect(five, reading, five.ids[:3], made).combination(confirmed=True) is not None
    # With only a quorum, a lie is not noticed as such, but it gives no key.
    waiting = collect(five, reading, five.ids[:3], made, five.ids[:1], lambda share: bytes(len(share)))
    assert waiting.combination(confirmed=True) is None
    assert collect(five, reading, wanted=made, liars=five.ids[:1], lie=lambda share: share[1:]).blamed == five.ids[:1]


def test_liars_that_swap_two_columns_keep_no_ciphertext_closed(five):
    request, quorum = slot_request(five, 1), five.quorum
    (key,) = new_keys(five, request)
    reading = slot_request(five, new_data=False, slots=b"".join(request.slot_ids()))
    columns = {index: each for own in collect(five, reading)._columns.values() for index, each in own.items()}
    for liars in itertools.combinations(five.ids, 2):
        shared = [columns[index] for index in columns if set(liars) <= set(quorum.holders(index))]
        for one, other in itertools.pairwise(shared):

            def swap(share, one=one, other=other):
                return other.join(each.replace(other, one) for each in share.split(one))

            answers = collect(five, reading, wanted=[key.header], liars=liars, lie=swap)
            assert key.header in answers.wanted_keys(answers.combination(confirmed=False))


def test_a_rule_that_confirms_no_key_needs_all_custodians(tmp_path):
    names = [(f"ch-{each}", "CH") for each in range(1, 5)]
    committee = found_committee(tmp_path, names, {"at_least": 3}, clock=Clock())
    try:
        committee.open_all()
        committee.generate()
        assert new_keys(committee, slot_request(committee), names=committee.ids[:3]) is None
        assert len(new_keys(committee, slot_request(committee))) == 2
    finally:
        committee.close()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("change", [{"classification": "public"}, {"export_control": "EAR99"}, {"name": "other"}])
def test_other_labels_give_another_key(five, change):
    request = slot_request(five, 1)
    (own,), (other,) = (new_keys(five, replace(request, **each)) for each in ({}, change))
    assert own.key_check != other.key_check


def test_a_request_for_new_data_gives_no_key_of_another_signer(five):
    request = slot_request(five)
    (first, _) = new_keys(five, request)
    again = new_keys(five, slot_request(five, slots=b"".join(request.slot_ids())))
    assert first.key_check not in [each.key_check for each in again]
    assert set(new_slots(Identity.generate().public, split(request.slots))).isdisjoint(request.slot_ids())


def test_a_refusal_keeps_its_reason_while_a_custodian_is_away(five):
    def failure(refusing):
        answers = collect(five, slot_request(five), names=())
        for name in five.ids[:refusing]:
            answers.take_refusal(name, RefusedError(Reason.REVOKED, "revoked"))
        return type(answers.failure()), answers.failure().reason

    assert failure(3) == (RefusedError, Reason.REVOKED)
    assert failure(2) == (UnavailableError, Reason.NO_QUORUM)


@pytest.mark.quick
def test_the_gate_refuses_a_false_count_a_data_set_and_too_many_slots(five):
    node, request = five.nodes["ch-1"], slot_request(five, 3)
    for count in (0, 1):
        refused(node, logged(five, request, slots=count), "leaf", Reason.LEAF)
    refused(node, replace(logged(five, request), data=(DataInput(b"header"),)), "slots", Reason.DIGEST)
    require_room(70, 468)
    with pytest.raises(MalformedError):
        require_room(70, 469)


def test_the_quota_counts_each_slot_also_after_a_restart_and_no_refusal(three):
    asked = logged(three, slot_request(three, 999))
    for _ in range(2):
        three.nodes["ch-1"].gate.release(asked)
    three.close()
    three.open_all()
    show(three)
    error = refused(three.nodes["ch-1"], logged(three, slot_request(three, 2)), "quota", Reason.QUOTA)
    assert 3500 < error.retry_after <= 3600
    refused(three.nodes["ch-1"], logged(three, slot_request(three, 1, epoch=9)), "key", Reason.EPOCH)
    three.nodes["ch-1"].gate.release(logged(three, slot_request(three, 1)))


@pytest.mark.parametrize(("count", "allowed"), [(2, True), (3, False)])
def test_a_policy_can_limit_the_slots_of_a_request(five, count, allowed):
    engine = policies.engine('@id("few") permit (principal, action, resource is Job) when { resource.slots <= 2 };')
    asked = replace(policies.release(), resource=JobFacts.of(slot_request(five, count)).entity)
    assert engine.decide(asked).permitted is allowed


@pytest.mark.quick
def test_a_higher_limit_counts_at_once_and_a_lower_one_when_it_is_decided(three):
    node, few = three.nodes["ch-1"], ["ch-1", "no-1"]
    enter(three, oldest(three, 2), cosigners=few)
    assert "no longer allows" in str(refused(node, logged(three, slot_request(three)), "slots", Reason.EPOCH))
    node.gate.release(logged(three, slot_request(three, name="other")))
    show(three)
    asked = logged(three, slot_request(three, new_data=False))
    enter(three, oldest(three, 1), cosigners=few)
    refused(node, asked, "slots", Reason.EPOCH)
    show(three)
    node.gate.release(asked)


def notice(committee, change, *, everything=False, ahead=0):
    committee.clock.now += 1
    owner, files = committee.owner, () if everything else (slots_file(committee.owner.name, "secrets"),)
    number = int((committee.clock() + ahead) * 1000)
    said = DataNotice(committee.cluster, "key-1", 1, owner.name, number, change, files)
    return owners_change(
        committee, owner.identity, Notice(owner=owner.name, identity=owner.identity.public, notice=said)
    )


def is_kept(committee):
    (found,) = {bool(dependents(node.keystore, "key-1", 1)) for node in committee.nodes.values()}
    return found


def wait(committee, days):
    committee.clock.now += days * DAY
    show(committee)
    return [each for node in committee.nodes.values() for each in node.waiting.offers()]


def test_a_thief_cannot_release_an_epoch_at_once(three):
    enter(three, notice(three, REGISTER), notice(three, DEREGISTER, everything=True), notice(three, DEREGISTER))
    assert "gives up small secrets under key key-1 epoch 1" in three.nodes["ch-1"].waiting.warnings()[0]
    assert (wait(three, 6), is_kept(three)) == ([], True)
    withheld = wait(three, 2)
    enter(three, notice(three, REGISTER), *withheld)
    assert (len(withheld), is_kept(three)) == (3, True)

    enter(three, notice(three, DEREGISTER))
    first, *others = wait(three, 8)
    enter(three, first)
    assert is_kept(three)
    enter(three, *others)
    assert not is_kept(three)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ledger_ahead", [0, 999 * DAY])
def test_a_date_in_the_future_cannot_make_a_released_epoch_look_kept(three, ledger_ahead):
    """A cipher registers an epoch only if the mark says that it is not kept."""
    owner = three.owner
    mark = kept(owner.identity.public, owner.name, "key-1", 1, slots_file(owner.name, "secrets"))

    def looks_kept():
        return three.nodes["ch-1"].changes.committed(mark).value.endswith(f"/{REGISTER}")

    enter(three, notice(three, REGISTER))
    three.ledger.enter(notice(three, REGISTER, ahead=999 * DAY), at=int(three.clock()) + ledger_ahead)
    show(three)
    three.clock.now += 600
    enter(three, notice(three, DEREGISTER))
    enter(three, *wait(three, 8))
    assert (is_kept(three), looks_kept()) == (False, False)
    enter(three, notice(three, REGISTER))
    assert (is_kept(three), looks_kept()) == (True, not ledger_ahead)


@pytest.mark.quick
def test_a_scheduled_rotation_waits_for_everyone_while_slots_are_used(tmp_path):
    for five in decided(tmp_path, 5):
        five.clock.now += 3600

        def rotation(ordered_by, committee=five):
            return Make.rotate(committee, "key-1", ordered_by=ordered_by, present=committee.ids[:4])

        rotation(OrderedBy.POLICY).share().cancel()
        enter(five, notice(five, REGISTER))
        scheduled = rotation(OrderedBy.POLICY)
        assert "waits for" in str(stopped(Reason.STATE, scheduled.share))
        scheduled.cancel()
        rotation(OrderedBy.OPERATORS).share().cancel()
        Make.rotate(five, "key-1", ordered_by=OrderedBy.POLICY).share()
