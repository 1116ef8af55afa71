"""Real custodians count the waiting period of a transfer, and judge its heir, while others try to take the name."""

import shutil
from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import (
    CipherValue,
    ListedService,
    Notice,
    ServiceValue,
    Withdrawal,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice, slots_file
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import Service, revocation_id
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_core.release.key_request import peek_request
from keyquorum_custodian.cli.owners import owner_add
from keyquorum_custodian.dry_runs.evaluation import Judge
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_custodian.trust.roster_files import install, read_next
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.data_sets import SECRET
from tests.support.rights.transfers import scene, template
from tests.support.scenes import gate
from tests.support.scenes.changes import acceptance, ask, enter, owners_change
from tests.support.scenes.restoring import wreck_and_restore
from tests.support.scenes.slots import logged, slot_request
from tests.support.scenes.transfers import PERIOD
from tests.support.scenes.transitions import (
    asked,
    continue_log,
    enter_offers,
    vouch,
    with_other_operators,
    withhold_decisions,
)
from tests.support.vendor import MEASUREMENT

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow


# -- the waiting period ------------------------------------------------------------------------------------------------


def test_each_custodian_counts_from_the_decision_and_across_restarts(scene):
    committee, content = scene.committee, scene.announce(entered=False)
    digest, two = name_of(content).digest, committee.ids[:2]
    enter(committee, content, acceptance(committee, scene.bob, content), names=two, cosigners=two)
    committee.clock.now += 50  # it is in a fork, which the public need not see
    assert scene.node.waiting.ends([digest]) == {digest: 0}
    scene.passes(0)
    due = START + 50 + PERIOD
    assert [each.waiting for each in ask(committee, changes=[digest]).valid.values()] == [{digest: due}] * 3
    assert "WAITING: the owner's transfer of hospital" in scene.node.ledger_warnings()[0]
    scene.passes(PERIOD - 1)
    scene.restart()
    assert (scene.offers(), scene.asks(scene.heir, scene.header)) == ([], Reason.SIGNATURE)
    scene.passes(1)
    first, second, _ = scene.offers()
    enter(committee, first)
    assert scene.asks(scene.hospital, scene.header) == "ok"
    enter(committee, second, names=two, cosigners=two)
    refused(Reason.LEDGER_UNWITNESSED, scene.node.control.identity, "hospital")
    scene.passes(0)
    assert (scene.asks(scene.heir, scene.header), scene.asks(scene.hospital)) == ("ok", Reason.SIGNATURE)
    assert (scene.offers(), scene.node.waiting.warnings()) == ([], [])


@pytest.mark.quick
@pytest.mark.parametrize("by_operators", [False, True])
def test_a_transfer_waits_until_the_heirs_acceptance_is_decided(scene, by_operators):
    committee, content = scene.committee, scene.announce(by_operators=by_operators, entered=False)
    enter(committee, content)
    assert "not accepted by the new owner yet" in scene.node.waiting.warnings()[0]
    scene.remove("hospital")
    scene.passes(2 * PERIOD)
    assert (scene.offers(), scene.asks(scene.heir, scene.recoverable)) == ([], Reason.UNKNOWN_OWNER)
    assert "not accepted by the new owner yet" in scene.node.waiting.warnings()[0]
    enter(committee, acceptance(committee, scene.bob, content), names=committee.ids[:2], cosigners=committee.ids[:2])
    assert scene.offers() == []
    scene.passes(0)
    offers = scene.offers()
    assert "accept" not in scene.node.waiting.warnings()[0]
    enter(committee, *offers)
    assert scene.asks(scene.heir, scene.recoverable) == "ok"


def test_an_owner_cannot_keep_its_grants_through_a_revocation_by_naming_an_unwitting_heir(scene):
    committee, grant, content = scene.committee, scene.listed(), scene.announce(entered=False)
    enter(committee, content, acceptance(committee, replace(scene.hospital, name="bob"), content))
    scene.passes(PERIOD)
    for node in committee.nodes.values():  # the ledger's rule holds without the custodians' own checks
        node.vouching.check_end = lambda change: None
    offers = scene.offers()
    enter(committee, *offers)
    assert (len(offers), scene.uses(grant)) == (3, "ok")
    enter(committee, scene.revocation(scene.hospital))
    assert scene.uses(grant) is Reason.REVOKED


def test_a_custodian_that_has_forgotten_counts_again_but_follows_the_others(scene, tmp_path):
    committee, folder = scene.committee, scene.committee.directory("ch-1")

    def reset():
        committee.close()
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "before", folder)
        committee.open("ch-1", shown=False)
        committee.open_all()
        scene.passes(0)

    committee.close()
    shutil.copytree(folder, tmp_path / "before")
    scene.restart()
    scene.announce()
    scene.passes(PERIOD)
    reset()
    assert (scene.node.waiting.offers(), len(scene.offers())) == ([], 2)
    enter(committee, *scene.offers())
    reset()
    assert scene.node.control.identity("hospital") == scene.bob.identity.public


@pytest.mark.parametrize("how", ["cancellation", "revocation"])
def test_what_custodians_signed_counts_for_nothing_after_a_cancellation(scene, how):
    scene.announce()
    scene.passes(PERIOD)
    kept = scene.offers()
    cancel = OwnerTransfer("hospital", scene.hospital.identity.public).change(scene.committee.roster, START)
    stop = (
        sign_bulletin(cancel, [scene.hospital.identity]) if how == "cancellation" else scene.revocation(scene.hospital)
    )
    enter(scene.committee, stop, *kept)
    assert (len(kept), scene.offers(), scene.asks(scene.heir, scene.header)) == (3, [], Reason.SIGNATURE)


@pytest.mark.quick
def test_a_custodian_does_not_end_a_period_while_it_is_cut_off_or_its_clock_went_back(scene):
    scene.announce()
    scene.committee.clock.now += 2 * 86400
    assert scene.offers() == []
    scene.passes(0)
    assert len(scene.offers()) == 3
    scene.committee.clock.now -= 3600
    assert scene.offers() == []


def test_a_revocation_by_hand_stops_a_transfer_that_the_coordinator_protects(scene):
    scene.announce()
    for node in scene.committee.nodes.values():
        node.bulletins.accept(scene.revocation(scene.bob))
    scene.passes(PERIOD)
    assert scene.offers() == []
    assert "does not agree: the operators revoked this owner" in scene.node.waiting.warnings()[0]


@pytest.mark.quick
def test_custodians_count_only_for_names_that_they_can_vouch_for(scene):
    stranger = replace(scene.hospital, identity=Identity.generate())
    scene.announce(stranger)
    scene.announce(replace(stranger, identity=Identity.generate()), by_operators=True)
    scene.announce(heir=replace(scene.bob, identity=Identity.generate()))
    scene.announce(scene.committee.owner, by_operators=True, name="nobody")
    scene.announce(scene.admit("drill", canary=True), name="drill")
    scene.passes(PERIOD)
    *shown, more = scene.node.waiting.warnings()
    assert (scene.offers(), len(shown), more) == ([], 4, "WAITING: 1 more changes")
    assert all("does not agree" in each for each in shown)


# -- the heir ----------------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_an_heir_gets_data_keys_and_grants_also_when_the_owner_is_removed_and_revoked(scene):
    grant = scene.listed()
    scene.announce()
    scene.remove("hospital")
    scene.passes(PERIOD)
    enter(scene.committee, *scene.offers(), scene.revocation(scene.hospital))
    assert (scene.asks(scene.heir, scene.header), scene.asks(scene.heir), scene.uses(grant)) == ("ok", "ok", "ok")
    assert scene.asks(scene.bob, scene.header) is Reason.UNKNOWN_OWNER
    rewrapped = make_header(scene.header.description, SECRET, scene.to, scene.bob.identity)
    forged = make_header(scene.header.description, SECRET, scene.to, Identity.generate())
    assert (scene.asks(scene.heir, rewrapped), scene.asks(scene.heir, forged)) == ("ok", Reason.DELEGATION)
    own = scene.listed(scene.bob)
    assert (scene.uses(own), scene.uses(grant)) == ("ok", Reason.REVOKED)
    stranger = Identity.generate()
    assert scene.uses(replace(Grant.peek(own), signer=stranger.public).sign(stranger)) is Reason.UNKNOWN_OWNER
    enter(scene.committee, scene.order("revocations", {"revoked": [
        {"target": "owner", "subject": each.identity.public.fingerprint, "reason": "stolen", "at": START}
        for each in (scene.hospital, scene.bob)
    ], "lifted": []}))  # fmt: skip
    assert (scene.uses(own), scene.asks(scene.heir)) == (Reason.REVOKED, Reason.REVOKED)


@pytest.mark.quick
def test_a_retired_identity_changes_nothing_and_what_it_could_backdate_ends(scene):
    grant = scene.listed(header=scene.recoverable, review_outputs=scene.hospital.recipient.public)
    assert (scene.uses(scene.old_grant), scene.uses(grant, scene.recoverable)) == ("ok", "ok")
    scene.transfer()
    assert (scene.uses(scene.old_grant), scene.uses(grant, scene.recoverable)) == (Reason.REVOKED, Reason.GRANT)
    assert scene.uses(scene.listed()) is Reason.GRANT
    refused(Reason.UNKNOWN_OWNER, scene.node.control.person, "hospital")


def test_a_revoked_owner_cannot_end_its_grants_for_good(scene):
    grant = scene.listed()
    ends = Withdrawal(owner="hospital", identity=scene.hospital.identity.public, ends=(Grant.peek(grant).id,))
    withdrawal = owners_change(scene.committee, scene.hospital.identity, ends)
    enter(scene.committee, scene.revocation(scene.hospital), withdrawal)
    assert (scene.uses(grant), scene.node.changes.index_of(name_of(withdrawal).digest)) == (Reason.REVOKED, None)


@pytest.mark.quick
def test_a_name_follows_its_heirs_heir_and_no_later_owner_of_the_heirs_name(scene):
    carol = scene.admit("carol")
    scene.transfer()
    scene.transfer(scene.bob, carol, name="bob")
    assert scene.asks(replace(carol, name="hospital"), scene.header) == "ok"
    assert scene.asks(scene.heir, scene.header) is Reason.SIGNATURE
    assert scene.asks(replace(scene.admit("carol"), name="hospital")) is Reason.UNKNOWN_OWNER


@pytest.mark.quick
def test_only_a_listed_service_outlasts_its_owner(scene):
    committee, alice = scene.committee, scene.committee.owner

    def service(listed):
        named = Service(name="model", machines=({"sev-snp.measurement": MEASUREMENT.hex()},), listed=listed)
        header = scene.sealed(alice, name="service", layout="job", classification="internal")
        return gate.signed(committee, options=JobOptions(service=named, egress=("*",), sealed_key=header.encoded))

    def runs(envelope, egress=("*",)):
        return scene.outcome(committee.worker_request(scene.evidence, envelope, scene.signing, egress=egress))

    running, unlisted, job = service(True), service(False), gate.signed(committee)
    entry = ListedService(revocation_id(peek_request(running).binding().subject), START + 9999)
    value = ServiceValue(owner="alice", identity=alice.identity.public, name="model", services=(entry,))
    enter(committee, owners_change(committee, alice.identity, value))
    assert (runs(running), runs(unlisted), runs(job, ())) == ("ok", "ok", "ok")
    scene.transfer(alice, name="alice")
    scene.remove("alice")
    assert (runs(running), runs(unlisted), runs(job, ())) == ("ok", Reason.REVOKED, Reason.SIGNATURE)
    scene.remove("bob")
    assert runs(running) is Reason.UNKNOWN_OWNER


# -- the operators -----------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_operators_pass_on_only_what_a_keys_policy_allowed_before(scene):
    stolen = scene.listed(header=scene.recoverable)
    enter(scene.committee, scene.revocation(scene.hospital))
    scene.transfer(by_operators=True)
    heir = scene.heir
    assert (scene.asks(heir, scene.recoverable), scene.asks(heir, key_id="key-2")) == ("ok", "ok")
    assert (scene.asks(heir, scene.header), scene.asks(heir)) == (Reason.POLICY, Reason.POLICY)
    assert (scene.uses(scene.listed(scene.bob)), scene.uses(stolen, scene.recoverable)) == (
        Reason.POLICY,
        Reason.REVOKED,
    )
    assert scene.uses(scene.listed(scene.bob, scene.recoverable), scene.recoverable) == "ok"
    scene.generate("key-3")
    assert scene.asks(heir, key_id="key-3") == "ok"
    carol = scene.admit("carol")
    scene.transfer(scene.bob, carol, name="bob")  # the heir's own signature does not widen what it has got
    carol = replace(carol, name="hospital")
    assert (scene.asks(carol, scene.header), scene.asks(carol)) == (Reason.POLICY, Reason.POLICY)


def test_the_list_of_members_gives_a_name_but_not_its_keys(scene):
    for node in scene.committee.nodes.values():
        DocumentReview(node.config).choose("automatic")

    def admitted(request):
        enter(scene.committee, scene.order("members", {"owner dora": request}))
        return scene.admit("dora", request)

    assert scene.asks(admitted("aa" * 32)) == "ok"
    enter(scene.committee, scene.order("members", {}))
    later = admitted("bb" * 32)
    assert (scene.asks(later), scene.asks(later, key_id="key-2")) == (Reason.POLICY, Reason.POLICY)
    scene.generate("key-3")
    assert scene.asks(later, key_id="key-3") == "ok"
    scene.transfer(later, name="dora")
    assert (scene.asks(replace(scene.bob, name="dora")), scene.asks(scene.bob)) == (Reason.POLICY, "ok")


def test_an_identity_that_had_the_name_once_gets_no_keys_of_another_holder(scene):
    dora, theirs = scene.member("aa"), scene.member("bb")
    scene.member("aa", dora)
    scene.generate("key-3")
    assert (scene.asks(dora), scene.asks(dora, key_id="key-3")) == ("ok", "ok")
    assert scene.asks(scene.member("bb", theirs), key_id="key-3") is Reason.POLICY


def test_the_first_holder_of_a_name_gets_no_keys_of_a_later_one(scene):
    stolen, dora = scene.member("aa"), scene.member("bb")
    scene.generate("key-3")
    assert scene.asks(dora, key_id="key-3") == "ok"
    assert scene.asks(scene.member("aa", stolen), key_id="key-3") is Reason.POLICY


@pytest.mark.quick
def test_an_old_transfer_does_not_take_the_name_from_its_next_holder(scene):
    scene.announce(scene.member("aa"), name="dora")
    scene.passes(PERIOD)
    kept, dora = scene.offers(), scene.member("bb")
    assert len(kept) == 3
    scene.generate("key-3")
    enter(scene.committee, *kept)
    assert scene.asks(replace(scene.bob, name="dora"), key_id="key-3") is Reason.SIGNATURE
    assert scene.asks(dora, key_id="key-3") == "ok"


@pytest.mark.quick
def test_operators_cannot_take_a_name_through_an_identity_that_never_had_it(scene):
    scene.remove("hospital")  # only until the custodians count. The hospital could not cancel this transfer
    scene.announce(replace(scene.hospital, identity=Identity.generate()), by_operators=True)
    scene.admit("hospital", identity=scene.hospital.identity)
    scene.passes(PERIOD)
    assert scene.offers() == []


def test_an_owners_next_identity_keeps_its_keys_and_a_third_one_gets_none(scene):
    following = replace(scene.hospital, name="dora", identity=Identity.generate())
    scene.transfer(scene.member("aa"), following, name="dora")
    assert scene.asks(scene.member("bb", following)) == "ok"
    third = scene.member("cc")
    assert (scene.asks(third), scene.asks(third, key_id="key-2")) == (Reason.POLICY, Reason.POLICY)


def test_a_transfer_gives_recoverable_keys_only_to_its_heir(scene):
    lost, dora = scene.member("aa"), scene.member("bb")
    scene.transfer(lost, dora, by_operators=True, name="dora")
    assert scene.asks(dora, key_id="key-2") == "ok"
    assert scene.asks(scene.member("cc"), key_id="key-2") is Reason.POLICY


def test_a_new_identity_keeps_its_own_keys_when_operators_pass_on_the_old_ones(scene):
    lost, dora = scene.member("aa"), scene.member("bb")
    scene.generate("key-3")
    scene.transfer(lost, dora, by_operators=True, name="dora")
    assert (scene.asks(dora, key_id="key-3"), scene.asks(dora)) == ("ok", Reason.POLICY)


def test_strangers_changes_do_not_hide_the_warning_about_a_real_transfer(scene):
    for _ in range(4):
        scene.announce(replace(scene.hospital, identity=Identity.generate()), name="nobody")
    scene.announce()
    assert "the owner's transfer of hospital" in scene.node.waiting.warnings()[0]


@pytest.mark.quick
def test_a_new_identity_that_an_admin_adds_opens_no_earlier_data_set(scene):
    later = scene.admit("hospital")
    assert (scene.asks(later), scene.asks(later, scene.header)) == ("ok", Reason.UNKNOWN_OWNER)
    scene.transfer(heir=later, by_operators=True)
    assert (scene.asks(later, scene.recoverable), scene.asks(later, scene.header)) == ("ok", Reason.POLICY)


def test_the_oldest_epoch_of_small_secrets_outlasts_a_transfer(scene):
    def limit(keys, epoch, owner="hospital"):
        value = CipherValue(owner=owner, identity=keys.identity.public, key_id="key-1", name="secrets", oldest=epoch)
        enter(scene.committee, owners_change(scene.committee, keys.identity, value))

    def heir_decrypts():
        signed = slot_request(scene.committee, owner=scene.heir, new_data=False)
        return scene.outcome(logged(scene.committee, signed, scene.heir.identity))

    limit(scene.hospital, 2)
    scene.transfer()
    limit(scene.bob, 1, "bob")
    assert heir_decrypts() is Reason.EPOCH
    limit(scene.bob, 1)
    assert heir_decrypts() == "ok"


@pytest.mark.parametrize("limits", [(2, None), (2, 1), (1, 2)])
def test_a_second_recovery_lifts_no_oldest_epoch(scene, limits):
    def limit(keys, epoch):
        about = {"owner": "hospital", "identity": keys.identity.public, "key_id": "key-1", "name": "secrets"}
        enter(scene.committee, owners_change(scene.committee, keys.identity, CipherValue(**about, oldest=epoch)))

    def heir_decrypts():
        signed = slot_request(scene.committee, owner=heir, new_data=False)
        return scene.outcome(logged(scene.committee, signed, heir.identity))

    *lost, heir = scene.hospital, scene.admit("hospital"), scene.admit("hospital")
    for keys, epoch in zip(lost, limits, strict=True):
        if epoch:
            limit(keys, epoch)
        scene.transfer(keys, heir, by_operators=True)
    assert heir_decrypts() is Reason.EPOCH
    limit(heir, 1)
    assert heir_decrypts() == "ok"


def test_an_heir_that_has_lost_a_name_gets_no_say_by_joining_the_new_heir(scene):
    carol, bob = scene.admit("carol"), scene.bob.identity
    scene.transfer()
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), carol, by_operators=True)
    scene.transfer(scene.admit("bob", identity=bob), carol, name="bob")
    control = scene.node.control
    assert control.identity("bob") == control.identity("hospital") == carol.identity.public
    assert not control.has_held("hospital", bob.public)
    assert bob.public not in control.earlier("hospital")
    assert scene.hospital.identity.public in control.earlier("hospital")


def test_a_second_recovery_for_another_heir_leaves_the_first_chain_no_say(scene):
    carol, erin = scene.admit("carol"), scene.admit("erin")
    scene.transfer()
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), carol, by_operators=True)
    scene.transfer(scene.admit("bob", identity=scene.bob.identity), erin, name="bob")
    assert scene.node.control.identity("hospital") == carol.identity.public
    assert scene.node.control.is_retired(scene.bob.identity.public)
    assert not scene.node.control.has_held("hospital", scene.bob.identity.public)


def tell(scene, change, signer, named):
    now, files = int(scene.committee.clock()), (slots_file("hospital", "secrets"),)
    said = DataNotice("demo", "key-1", 1, "hospital", now * 1000, change, files)
    value = Notice(owner="hospital", identity=named.public, notice=said)
    enter(scene.committee, value.signed(signer, scene.committee.roster, now))


def test_revoking_an_heir_stops_its_release_of_small_secrets(scene):
    committee, heir = scene.committee, scene.bob.identity
    scene.transfer()
    tell(scene, REGISTER, heir, heir)
    scene.passes(1)
    tell(scene, DEREGISTER, heir, scene.hospital.identity)  # the thief of the heir's key names the retired identity
    enter(committee, scene.revocation(scene.bob))
    scene.passes(PERIOD)
    enter(committee, *scene.offers())
    assert [each.owner for each in dependents(scene.node.keystore, "key-1", 1)] == ["hospital"]


# -- an owner that joins again, and a new log --------------------------------------------------------------------------


def test_an_owner_that_joins_again_keeps_its_keys_and_can_pass_them_on(scene):
    dora = replace(scene.hospital, name="dora", identity=Identity.generate())
    scene.joins(dora)
    assert scene.asks(dora) == "ok"
    scene.joins(dora)
    assert scene.asks(dora) == "ok"
    scene.transfer(dora, name="dora")
    scene.remove("dora")
    assert scene.asks(replace(scene.bob, name="dora")) == "ok"


@pytest.mark.quick
def test_a_new_custodian_learns_earlier_requests_from_the_board(scene):
    dora, other = (replace(scene.hospital, name="dora", identity=Identity.generate()) for _ in range(2))
    first = scene.joins(dora)
    shutil.rmtree(scene.committee.directory("ch-1") / "requests")
    second = scene.joins(dora)
    assert scene.asks(dora) is Reason.POLICY
    third = scene.joins(dora, first, second)
    assert scene.asks(dora) == "ok"
    scene.joins(other, first, second, third)
    assert scene.asks(other) is Reason.POLICY


def test_a_restored_custodian_knows_that_an_owner_has_joined_again(scene):
    dora = replace(scene.hospital, name="dora", identity=Identity.generate())
    first, second = scene.joins(dora), scene.joins(dora)
    wreck_and_restore(scene.committee, "ch-1")
    noted = RequestIdentities(scene.committee.directory("ch-1"))
    assert {noted.of(first.digest), noted.of(second.digest)} == {dora.identity.public.fingerprint}


def test_an_admin_gives_an_owner_the_keys_of_requests_that_the_board_has_lost(scene, tmp_path):
    dora, other = (replace(scene.hospital, name="dora", identity=Identity.generate()) for _ in range(2))
    folder, file = scene.committee.directory("ch-1"), tmp_path / "dora.pub.json"
    scene.joins(dora)
    shutil.rmtree(folder / "requests")
    file.write_bytes(scene.joins(dora).parts["public"])
    assert scene.asks(dora) is Reason.POLICY
    owner_add(file, folder)
    assert scene.asks(dora) == "ok"
    scene.joins(dora)
    assert scene.asks(dora) == "ok"
    scene.joins(other)
    assert (scene.asks(other), scene.asks(dora)) == (Reason.POLICY, Reason.SIGNATURE)


@pytest.mark.parametrize("last", ["owner", "stranger"])
def test_a_list_of_members_takes_no_keys_from_an_owner_that_was_added_by_hand(scene, last):
    dora = scene.admit("dora")
    stranger = replace(dora, identity=Identity.generate())
    scene.joins(stranger)  # custodians keep their file, but the ledger has a first holder now
    scene.generate("key-3")
    assert (scene.asks(dora), scene.asks(dora, key_id="key-3")) == ("ok", "ok")
    scene.joins(dora)  # no one signs a request, so operators can make this one too
    if last == "stranger":
        scene.joins(stranger)
    keys, expected = (dora, "ok") if last == "owner" else (stranger, Reason.POLICY)
    assert (scene.asks(keys), scene.asks(keys, key_id="key-3")) == (expected, expected)


def test_an_honest_continuation_changes_no_ones_keys(scene):
    scene.member("aa")
    dora = scene.member("bb")
    scene.transfer(by_operators=True)
    scene.generate("key-3")
    scene.continues()
    for keys in (dora, scene.heir):
        assert (scene.asks(keys), scene.asks(keys, key_id="key-3")) == (Reason.POLICY, "ok")
    scene.transfer(dora, name="dora")
    assert scene.asks(replace(scene.bob, name="dora"), key_id="key-3") == "ok"


def test_the_status_knows_that_an_heir_counts_only_while_the_members_have_it(scene):
    scene.transfer(heir=scene.member("aa"))
    assert "members" in Judge(scene.node)._of_members(["hospital"])[1]


def test_a_new_log_cannot_end_a_waiting_period_before_the_revocation_that_cancelled_it(scene):
    """The revocation is in force, but not decided. The coordinator has kept back what the custodians offered."""
    committee, old = scene.committee, scene.committee.ledger
    scene.announce()
    scene.passes(PERIOD)
    held, revocation = scene.offers(), scene.revocation(scene.hospital)
    old.enter(revocation)
    for node in committee.nodes.values():
        node.witness.update(old.update(node.witness.size))
    digest, last = name_of(revocation).digest, old.checkpoint().checkpoint
    assert ask(committee, changes=[digest]).confirmation(digest, restricts=True).outcome == "in force"
    assert scene.node.changes.index_of(digest) >= scene.node.changes.committed_size
    *first, revoked = old.contents
    for each in held:
        old.enter(each)
    continue_log(committee, last, [*first, *(each for each in old.contents if each > revoked), revoked])
    refusals = vouch(committee)
    scene.node = committee.nodes["ch-1"]
    assert scene.asks(scene.heir, scene.header) != "ok", "the thief's heir gets the data"
    assert set(refusals) == set(committee.ids)
    assert any("another order" in each for each in asked(scene.node, "continuation")[0].difference)


def complete_with_two_words(scene):
    """Returns the leaves of the changes before the words, and those of the words."""
    scene.announce()
    scene.passes(PERIOD)
    withhold_decisions(scene.committee)
    enter(scene.committee, *scene.offers()[:2])
    assert scene.asks(scene.heir, scene.header) == Reason.LEDGER_UNWITNESSED
    *before, first, last = scene.committee.ledger.contents
    return before, first, last


def test_a_retired_identity_stays_retired_if_a_new_log_has_only_the_last_word(scene):
    """That word is valid in both logs, but completes the transfer only in the old one."""
    before, _, last = complete_with_two_words(scene)
    scene.continues(*before, last)
    assert scene.asks(scene.hospital, scene.header) != "ok"
    assert scene.asks(scene.heir, scene.header) != "ok"
    enter_offers(scene.committee, "ch-1")
    scene.passes(0)
    assert scene.asks(scene.heir, scene.header) == "ok"
    assert not any("new ledger lacks" in each for each in scene.node.warnings())


def test_a_kept_transfer_gives_the_heir_nothing_if_its_last_word_enters_again(scene):
    committee, old = scene.committee, scene.committee.ledger
    before, _, last = complete_with_two_words(scene)
    scene.continues(*before)
    cancel = OwnerTransfer("hospital", scene.hospital.identity.public).change(committee.roster, int(committee.clock()))
    enter(committee, old.contents[last], sign_bulletin(cancel, [scene.hospital.identity]))
    assert scene.asks(scene.heir, scene.header) != "ok"


@pytest.mark.parametrize("complete", [True, False])
def test_custodians_say_again_that_a_period_is_over_if_a_new_log_has_made_their_words_void(scene, complete):
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    content = scene.announce()
    scene.passes(PERIOD)
    words = scene.words_for(content)[: 3 if complete else 1]
    enter(scene.committee, *words)
    transfer, accepted, *said = list(scene.committee.ledger.contents)[len(before) :]
    scene.continues(*before, *said, transfer, accepted)
    scene.passes(PERIOD)
    assert len(scene.offers()) == 3
    enter(scene.committee, *scene.offers())
    assert scene.asks(scene.heir, scene.header) == "ok"


@pytest.mark.parametrize("heir", ["bob", "carol"])
def test_an_owner_can_repeat_a_complete_transfer_that_a_new_log_lacks_but_only_to_the_same_heir(scene, heir):
    before, to = list(scene.committee.ledger.contents), scene.bob if heir == "bob" else scene.admit(heir)
    scene.miss_decisions()
    scene.transfer()
    scene.continues(*before)
    value = OwnerTransfer("hospital", scene.hospital.identity.public, heir, to.identity.public.fingerprint)
    change = value.change(scene.committee.roster, int(scene.committee.clock()))
    content = sign_bulletin(change, [scene.hospital.identity])
    enter(scene.committee, content, acceptance(scene.committee, to, content))
    scene.passes(PERIOD)
    assert len(scene.offers()) == (3 if heir == "bob" else 0)
    enter(scene.committee, *scene.offers())
    assert (scene.asks(replace(to, name="hospital"), scene.header) == "ok") is (heir == "bob")


@pytest.mark.quick
def test_a_kept_mark_still_says_that_operators_have_given_a_name_away(scene):
    committee, before = scene.committee, list(scene.committee.ledger.contents)
    own = scene.announce(entered=False)
    scene.miss_decisions()
    scene.transfer(by_operators=True)
    scene.continues(*before)
    scene.passes(10)
    enter(committee, own, acceptance(committee, scene.bob, own))
    for node in committee.nodes.values():  # as if they had counted it before their admins approved the new log
        word = Waited(name_of(own).digest, node.identity.public.fingerprint)
        enter(committee, word.sign(node.identity, committee.roster, int(committee.clock())))
    assert (scene.asks(scene.heir), scene.asks(scene.heir, key_id="key-2")) == (Reason.POLICY, "ok")


def test_a_kept_transfer_does_not_let_the_retired_identity_release_its_heirs_files(scene):
    stolen = scene.hospital.identity
    tell(scene, REGISTER, stolen, stolen)
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    scene.transfer()
    enter(scene.committee, scene.revocation(scene.hospital))
    scene.continues(*before)
    scene.passes(1)
    tell(scene, DEREGISTER, stolen, stolen)
    scene.passes(PERIOD)
    enter(scene.committee, *scene.offers())
    assert [each.owner for each in dependents(scene.node.keystore, "key-1", 1)] == ["hospital"]


def test_custodians_count_no_period_whose_cancellation_a_new_log_lacks(scene):
    committee = scene.committee
    scene.announce()
    withhold_decisions(committee)
    before = list(committee.ledger.contents)
    cancel = OwnerTransfer("hospital", scene.hospital.identity.public).change(committee.roster, int(committee.clock()))
    enter(committee, sign_bulletin(cancel, [scene.hospital.identity]))
    scene.continues(*before)
    scene.passes(PERIOD)
    assert not scene.offers()


@pytest.mark.parametrize("ordered", ["before", "after"])
def test_operators_whom_the_installed_roster_has_replaced_transfer_nothing(scene, ordered):
    """The coordinator keeps that roster out of the ledger, where their signatures therefore still count."""
    committee = scene.committee
    content = scene.announce(by_operators=True, entered=ordered == "before")
    committee.close()
    before, per = committee.roster, Identity.generate()
    place = {"version": before.version + 1, "previous": before.digest, "first_roster": before.cluster_id}
    roster = replace(before, **place, operators=(Operator("per", per.public),))
    for name in committee.ids:
        install(read_next(committee.directory(name), sign_roster(roster, [committee.operator.identity, per])))
    committee.open_all()
    if ordered == "after":
        enter(committee, content, acceptance(committee, scene.bob, content))
    scene.offers()
    scene.passes(PERIOD)
    assert not scene.offers()
    assert "this custodian does not agree" in scene.node.waiting.warnings()[0]


@pytest.mark.parametrize("how", ["replaced", "too few", "enough"])
def test_a_roster_that_is_not_installed_stops_the_transfer_of_operators_who_have_lost_the_power(scene, how):
    scene.announce(by_operators=True)
    scene.remove("hospital")
    enter(scene.committee, with_other_operators(scene.committee, how))
    scene.passes(PERIOD)
    assert bool(scene.offers()) == (how == "enough")


@pytest.mark.quick
@pytest.mark.parametrize("how", ["replaced", "too few", "enough"])
@pytest.mark.parametrize("by_operators", [True, False])
def test_withheld_words_end_no_transfer_of_operators_who_have_lost_the_power(scene, how, by_operators):
    scene.announce(by_operators=by_operators)
    scene.passes(PERIOD)
    withheld = scene.offers()
    enter(scene.committee, with_other_operators(scene.committee, how))
    scene.passes(2 * 86400)
    enter(scene.committee, *withheld)
    assert scene.node.control.is_retired(scene.hospital.identity.public) == (how == "enough" or not by_operators)
    assert not scene.node.waiting.warnings()


def test_a_list_of_members_that_has_expired_does_not_show_that_an_owner_is_gone(scene):
    decoy = replace(scene.member("aa"), identity=Identity.generate())
    scene.announce(decoy, by_operators=True, name="dora")
    scene.passes(scene.node.bulletins.get(ADMITTED).expires_at - scene.committee.clock.now)
    assert not scene.offers()
    scene.passes(PERIOD)
    assert not scene.offers()
