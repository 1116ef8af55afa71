"""A command acts on what its user has named, also if the coordinator offers a decoy in its place (G9)."""

import asyncio
import hashlib
from dataclasses import replace
from functools import partial
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.data.methods import DataMethods
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.services.methods import ServiceMethods
from keyquorum_core.changes.cancellations import ceremony_topic
from keyquorum_core.changes.epochs import epoch_topic
from keyquorum_core.changes.statement import TopicState
from keyquorum_core.changes.transfers import OwnerTransfer, transfer_topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1.coordinator_pb2 import FindSubjectResponse, KnownOwner
from tests.support.agents import describe
from tests.support.ceremonies import refused
from tests.support.cluster import KEY
from tests.support.keys.held_requests import delay
from tests.support.lies.liar import Lie
from tests.support.lies.scenes.common import RESEARCH, text_file, with_approvals
from tests.support.lies.scenes.keys import order_erasure
from tests.support.lies.scenes.services import BY_ID, served_once
from tests.support.lies.stage import CommandFailedError, Person, open_stage

pytestmark = pytest.mark.slow

DECOY = Identity.generate().public
_numbers = count()


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    with open_stage(tmp_path_factory.mktemp("decoys") / "local") as found:
        yield found


@pytest.fixture
def me(stage, tmp_path):
    with Person(stage, "alice", f"n{next(_numbers)}", tmp_path).connected() as person:
        yield person


@pytest.fixture
def bob(stage, tmp_path):
    """His transfer to carol waits."""
    with Person(stage, "bob", "", tmp_path).connected() as person:
        person.client.transfer("carol")
        yield person


def finds(me, *owners, known=False):
    """The coordinator finds these names and identities, whatever it is asked."""
    found = [KnownOwner(name=name, identity=identity.to_bytes()) for name, identity in owners]
    answer = FindSubjectResponse(owners=found, known=known)
    return me.stage.liar.editing("Revocations/Find", lambda real: real.CopyFrom(answer))


def heir_of(person):
    return OwnerTransfer.read(peek_bulletin(person.stage.newest(transfer_topic(person.identity.fingerprint)))).heir


def in_ledger(identity):
    return hashlib.sha256(identity.to_bytes()).hexdigest()


# -- transfers ---------------------------------------------------------------------------------------------------------


@pytest.mark.sampled(2)
@pytest.mark.parametrize("line", ["identity cancel", "identity transfer --to alice --yes"])
@pytest.mark.parametrize("digits", [0, 16, 64])
def test_a_decoy_that_is_named_like_a_fingerprint_is_not_the_owner(me, bob, line, digits):
    typed = bob.identity.fingerprint[: digits or None]
    line += " --owner bob" + f" --old-identity {typed}" * bool(digits)
    with finds(me, (typed, DECOY)), pytest.raises(CommandFailedError, match="NOT_FOUND"):
        me.run(line)
    assert not me.stage.newest(transfer_topic(DECOY.fingerprint))
    assert me.run(line)["fingerprint"] == bob.identity.fingerprint
    assert heir_of(bob) != "carol"


@pytest.mark.parametrize(
    "line", ["identity cancel --owner gone --old-identity", "revoke owner --reason test"], ids=["cancel", "revoke"]
)
def test_the_coordinator_cannot_complete_a_short_digest(me, line):
    """It could make identities until one begins with these digits."""
    with finds(me, ("gone", DECOY)), pytest.raises(CommandFailedError, match="NOT_FOUND"):
        me.run(f"{line} {DECOY.fingerprint[:12]}")


def test_an_identity_that_only_the_coordinator_has_named_gets_a_warning(me, bob, caplog):
    with finds(me, ("bob", DECOY)):
        me.client.order_transfer("bob", None, old_identity=DECOY.fingerprint)
    assert f"custodians know bob as {bob.identity.fingerprint}" in caplog.text


def test_another_owners_identity_does_not_retire_under_this_name(me, bob):
    refused(
        Reason.UNKNOWN_OWNER, lambda: me.client.order_transfer("gone", "carol", old_identity=bob.identity.fingerprint)
    )


def test_a_cancellation_by_name_needs_a_transfer_of_the_present_identity(me, bob):
    """The transfer of an earlier identity with this name would go on."""
    assert bob.identity.fingerprint[:16] in me.read("identity cancel --owner bob")
    with pytest.raises(CommandFailedError, match="no transfer of the present identity"):
        me.run("identity cancel --owner bob")
    me.run(f"identity cancel --owner bob --old-identity {bob.identity.fingerprint}")


def test_the_coordinator_cannot_hide_the_transfer_of_a_revoked_owner(me, bob):
    me.client.transfer_cancel()
    me.run("revoke owner bob --reason test")
    try:
        me.run("identity transfer --owner bob --to carol --yes")
        with finds(me):
            assert [each.heir for each in me.client.owner("bob").transfers] == ["carol"]
    finally:
        me.run("revoke owner bob --reason test --lift")


# -- revocations -------------------------------------------------------------------------------------------------------


def test_the_coordinators_word_makes_no_digest_an_owner(me):
    with finds(me, known=True):
        refused(Reason.NOT_FOUND, me.client.subjects, "owner", in_ledger(DECOY))


@pytest.mark.parametrize("digest", [DECOY.fingerprint, in_ledger(DECOY)], ids=["fingerprint", "ledger"])
def test_an_owner_that_no_quorum_knows_gets_a_warning(me, caplog, digest):
    with finds(me, ("bob", DECOY)):
        assert me.client.subjects("owner", digest) == (DECOY.fingerprint,)
    assert "no quorum of custodians knows this owner" in caplog.text


def test_a_job_that_no_quorum_knows_gets_a_warning(me, caplog):
    with finds(me, known=True):
        me.run(f"revoke job {'d' * 26} --reason test")
    assert "no quorum of custodians knows this job" in caplog.text


def test_a_listed_identity_does_not_take_the_place_of_one_that_begins_alike(me):
    short = Person(me.stage, "carol", "", me.folder).identity.fingerprint[:12]
    me.run(f"revoke owner {short:0<64} --unknown --reason test")
    with pytest.raises(CommandFailedError, match="fits several subjects"):
        me.run(f"revoke owner {short} --reason test")


def test_one_custodian_cannot_pass_off_the_ledgers_digest_as_a_fingerprint(me, monkeypatch, caplog):
    carol = Person(me.stage, "carol", "", me.folder).identity
    digest = in_ledger(carol)
    about_subject = ClusterChanges.about_subject

    async def with_a_liar(self, subject):
        statements = await about_subject(self, subject)
        for each in (statements.valid, statements.current):
            each["is-1"] = replace(each["is-1"], subjects=(digest,))
            each.pop("de-1", None)
        return statements

    monkeypatch.setattr(ClusterChanges, "about_subject", with_a_liar)
    with finds(me, ("carol", carol)):
        assert me.client.subjects("owner", digest) == (carol.fingerprint,)
    with finds(me):
        me.client.subjects("owner", digest)
    assert "owner_sha256 is not the fingerprint" in caplog.text


# -- services ----------------------------------------------------------------------------------------------------------


def hiding(me, number):
    """The coordinator lists only the newest services."""

    def edit(page):
        del page.services[: len(page.services) - number]

    return me.stage.liar.editing("Services/List", edit)


def test_an_id_ends_its_service_although_a_decoy_has_it_as_a_name(me):
    """An identity that the caller has inherited keeps its key, and could sign such a decoy."""
    served_once(me)
    me.client.service_create(describe(me.path(), me.facts.id), key=KEY, until="1h")
    with hiding(me, 1):
        me.client.service_revoke(me.facts.id)
    assert BY_ID.done(me)


def test_an_id_ends_its_service_although_the_coordinator_hides_it(me):
    served_once(me)
    with hiding(me, 0):
        refused(Reason.NOT_FOUND, me.client.service_revoke, me.facts.id)
    assert BY_ID.done(me)


def test_revoking_one_version_warns_of_another_that_the_coordinator_hides(me, caplog):
    served_once(me)
    served_once(me)
    with hiding(me, 1):
        me.client.service_revoke(me.facts.id)
    assert f"keyquorum service revoke {me.name}" in caplog.text


def meanwhile(monkeypatch, other):
    """The coordinator delays the next update of a service, after its first reading, until ``other`` has ended."""
    delay(monkeypatch, DataMethods, "key_export", partial(asyncio.to_thread, other))


def active(me):
    return [each for each in me.client.services() if (each.name, each.state) == (me.name, "active")]


@pytest.mark.parametrize("by", ["name", "id"])
def test_a_delayed_update_does_not_bring_back_a_revoked_service(me, monkeypatch, by):
    folder = describe(me.path(), me.name)
    first = me.client.service_create(folder, key=KEY, until="1h")
    meanwhile(monkeypatch, lambda: me.client.service_revoke(getattr(first, by)))
    refused(Reason.REVOKED, me.client.service_update, folder)
    assert not active(me)
    refused(Reason.NOT_FOUND, me.client.service_update, folder)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("by", ["name", "id", "no one"])
def test_an_update_renews_an_expired_service_unless_it_is_revoked_meanwhile(me, monkeypatch, by):
    folder, honest = describe(me.path(), me.name), ServiceListing.service
    with monkeypatch.context() as patch:
        patch.setattr(ServiceListing, "service", lambda own, new, *more: honest(own, expired(new), *more))
        first = me.client.service_create(folder, key=KEY, until="1h")
    update = partial(me.client.service_update, folder, until="2h")
    if by == "no one":
        assert [update().id] == [each.id for each in active(me)]
        return
    meanwhile(monkeypatch, lambda: me.client.service_revoke(getattr(first, by)))
    refused(Reason.REVOKED, update)
    assert not active(me)


def expired(manifest):
    return Mock(service=manifest.service, issued_at=manifest.issued_at, not_after=manifest.issued_at)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("by", ["name", "id"])
@pytest.mark.parametrize("repeated", [False, True], ids=["at once", "after a stopped update"])
def test_an_update_follows_no_revoked_version_that_is_shown_as_active(me, monkeypatch, by, repeated):
    folder = describe(me.path(), me.name)
    first = me.client.service_create(folder, key=KEY, until="1h")
    update = partial(me.client.service_update, folder, key=KEY, until="1h")

    def revoke():
        me.client.service_revoke(getattr(first, by))
        monkeypatch.setattr(ServiceListing, "end", AsyncMock())  # the entry of a stopped update stays in the list

    if repeated:
        meanwhile(monkeypatch, revoke)
        refused(Reason.REVOKED, update)
    else:
        revoke()
    with monkeypatch.context() as patch:
        patch.setattr(ServiceMethods, "_stored", AsyncMock(return_value=[first]))
        refused(Reason.NOT_FOUND, update)
    assert not active(me)


def test_a_delayed_update_does_not_bring_back_a_replaced_end_date(me, monkeypatch):
    folder = describe(me.path(), me.name)
    first = me.client.service_create(folder, key=KEY, until="9h")
    meanwhile(monkeypatch, lambda: me.client.service_update(folder, until="1h"))
    refused(Reason.REVOKED, me.client.service_update, folder)
    (short,) = active(me)
    assert me.client.service_update(folder).not_after == short.not_after < first.not_after


def test_the_coordinator_does_not_choose_the_version_whose_key_and_end_date_stay(me, monkeypatch):
    me.client.key_create(me.name)
    folder = describe(me.path(), me.name)
    first = me.client.service_create(folder, key=KEY, until="9h")
    second = me.client.service_create(folder, key=me.name, until="1h")
    monkeypatch.setattr(ServiceMethods, "_stored", AsyncMock(side_effect=[[first], [first, second]]))
    refused(Reason.MALFORMED, me.client.service_update, folder)
    made = me.client.service_update(folder)
    assert (made.key_id, made.not_after) == (second.key_id, second.not_after)


def test_an_update_can_be_repeated_if_the_coordinator_has_not_stored_it(me, monkeypatch, caplog):
    folder = describe(me.path(), me.name)
    first = me.client.service_create(folder, key=KEY, until="1h")
    me.client.service_create(folder, key=KEY, until=first.not_after)
    monkeypatch.setattr(ServiceMethods, "_stored", AsyncMock(return_value=[first]))
    assert me.client.service_update(folder).not_after == first.not_after
    assert f"has the key {KEY} of an earlier one" in caplog.text


# -- epochs ------------------------------------------------------------------------------------------------------------


destroy = with_approvals(lambda me: me.client.key_destroy(me.name, 1))


def test_nothing_is_sealed_to_a_destroyed_epoch(me):
    me.client.key_create(me.name)
    folder = describe(me.path(), me.name)
    with me.stage.liar.recording() as before:
        me.client.service_create(folder, key=me.name, until="1h")
    destroy(me)
    with me.stage.liar.lying("/keyquorum.v1.Sealing/GetKey", Lie.REPLAY, before, most=99):
        refused(Reason.KEY_STATE, me.client.key_export, me.name)
        refused(Reason.KEY_STATE, lambda: me.client.service_create(folder, key=me.name, until="1h"))
        refused(Reason.KEY_STATE, me.client.service_update, folder)


def deny_erasure(me, monkeypatch, epoch):
    """``is-1`` denies it, and the coordinator drops the statements of ``de-1``."""
    about_keys, tag = ClusterChanges.about_keys, epoch_topic(me.name, epoch).tag

    async def with_a_liar(self, *arguments, **options):
        statements = await about_keys(self, *arguments, **options)
        for each in (statements.valid, statements.current):
            if "is-1" in each:
                topics = tuple(TopicState(tag) if state.tag == tag else state for state in each["is-1"].topics)
                each["is-1"] = replace(each["is-1"], topics=topics)
            each.pop("de-1", None)
        return statements

    monkeypatch.setattr(ClusterChanges, "about_keys", with_a_liar)
    monkeypatch.setattr("keyquorum.cluster.keys._IMPORT_RETRIES", 0)


def test_one_custodian_cannot_deny_an_erasure(me, monkeypatch):
    me.client.key_create(me.name)
    with me.stage.liar.recording() as before:
        me.client.key_export(me.name)
    destroy(me)
    deny_erasure(me, monkeypatch, 1)
    with me.stage.liar.lying("/keyquorum.v1.Sealing/GetKey", Lie.REPLAY, before, most=99), me.connected():
        refused(Reason.NO_QUORUM, me.client.key_export, me.name)


@pytest.mark.parametrize("erased", [False, True], ids=["retired", "erased"])
def test_the_only_header_is_not_moved_to_a_retired_epoch(me, monkeypatch, erased):
    """Its seeds may be stolen. Or they are erased, and one custodian denies that."""
    file = me.path()
    me.client.key_create(me.name)
    me.client.encrypt(me.name, text_file(me, "the only copy"), file, **RESEARCH)
    me.client.key_rotate(me.name)
    with me.stage.liar.recording() as before:
        me.client.key_export(me.name)
    me.client.key_rotate(me.name)
    if erased:
        with_approvals(lambda me: me.client.key_destroy(me.name, 2))(me)
        deny_erasure(me, monkeypatch, 2)
    content = file.read_bytes()
    with me.stage.liar.lying("/keyquorum.v1.Sealing/GetKey", Lie.REPLAY, before, most=99), me.connected():
        refused(Reason.KEY_STATE, lambda: me.client.rewrap(file, to_epoch=2))
    assert file.read_bytes() == content


def test_an_epoch_takes_data_after_its_erasure_was_cancelled_and_while_a_custodian_is_away(me, monkeypatch):
    me.client.key_create(me.name)
    order_erasure(me)
    me.run("key cancel {ceremony}")
    deny_erasure(me, monkeypatch, 1)
    assert me.client.key_export(me.name).epoch == 1


def test_a_cancellation_refuses_an_answer_about_another_ceremony(me):
    answers = []
    me.client.key_create(me.name)
    order_erasure(me)
    with me.stage.liar.editing("Keys/CancelCeremony", answers.append):
        me.client.ceremony_cancel(me.facts.ceremony)
    me.name += "-second"
    me.client.key_create(me.name)
    order_erasure(me)
    with me.stage.liar.editing("Keys/CancelCeremony", lambda real: real.CopyFrom(answers[0])):
        refused(Reason.CEREMONY, me.client.ceremony_cancel, me.facts.ceremony)
    assert me.stage.newest(ceremony_topic(me.facts.ceremony))
