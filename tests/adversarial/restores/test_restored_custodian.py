"""Tests attempts to make a restored custodian serve outdated state.

The attackers are the coordinator that carries testimonies, lying peers, and the custodian's own old copy.
"""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from keyquorum_core.backup.recovery_statements import (
    NONCE_LIFETIME,
    TESTIMONY_TYPE_2,
    CustodianKnowledge,
    KnownEpoch,
    sign_testimony,
)
from keyquorum_core.backup.recovery_statements import RecoveryStatement as Said
from keyquorum_core.crypto.signing import Identity, peek_payload
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.node import CustodianNode, open_node
from keyquorum_custodian.offload import at_once
from tests.support.bed.committee import found_committee
from tests.support.bed.operator_changes import operators_change
from tests.support.ceremonies import Make, derived
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.scenes import transitions
from tests.support.scenes.restoring import all_say, approve, back_up, wreck_and_restore

pytestmark = pytest.mark.slow

NOW = 1_800_000_000
FIVE = (("ch-1", "CH"), ("de-1", "DE"), ("fr-1", "FR"), ("is-1", "IS"), ("no-1", "NO"))
ME = "ch-1"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    made = found_committee(tmp_path_factory.mktemp("restored"), FIVE, {"at_least": 3}, clock=lambda: NOW)
    made.open_all()
    made.generate()
    made.open(ME).gate.release(made.owner_request())
    made.close()
    return made


@pytest.fixture
def committee(original: Committee, tmp_path: Path) -> Iterator[Committee]:
    made = original.copy(tmp_path / "all")
    yield made
    made.close()


def refused(action: Callable[[], object], reason: Reason, match: str | None = None) -> KeyquorumError:
    with pytest.raises(KeyquorumError, match=match) as caught:
        action()
    assert caught.value.reason is reason, caught.value
    return caught.value


def brought_back(committee: Committee, backup: bytes = b"", rosters: Mapping[int, bytes] = {}) -> CustodianNode:
    """Return the custodian restored, enrolled and approved, but not yet proved.

    ``rosters`` are the versions between the backup's roster and the current one.
    """
    wreck_and_restore(committee, ME, backup)
    for version, envelope in rosters.items():
        (committee.directory(ME) / "rosters" / f"{version}.json").write_bytes(envelope)
        committee.ledger.enter(envelope)
    committee.ledger.enter(committee.roster_envelope)
    node = committee.open_all()[ME]
    transitions.approve(node, "restore")
    return node


def test_it_does_nothing_until_approved_and_vouched_for_and_everything_then(committee: Committee) -> None:
    before = derived(committee, 1)
    wreck_and_restore(committee, ME)
    committee.ledger.enter(committee.roster_envelope)
    node = committee.open_all()[ME]
    request = committee.owner_request()
    refused(lambda: node.gate.release(request), Reason.RESTORED)
    update = committee.ledger.update(node.witness.size)
    refused(lambda: node.witness.serve(update, cosign=True), Reason.RESTORED)
    refused(lambda: Make(committee, committee.plan("other")).propose(), Reason.RESTORED)
    assert any("RESTORED" in warning for warning in node.warnings())
    refused(node.restoration.challenge, Reason.APPROVAL)
    refused(lambda: node.restoration.vouch(b"n" * 32, []), Reason.APPROVAL)
    approve(node)
    refused(lambda: node.gate.release(request), Reason.RESTORED)
    nonce, _ = node.restoration.challenge()
    proof = node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    assert proof.testified == ("de-1", "fr-1", "is-1", "no-1")
    node.gate.release(committee.owner_request())
    assert derived(committee, 1) == before
    refused(node.restoration.challenge, Reason.STATE)
    committee.close()  # and that survives
    committee.open(ME).gate.release(committee.owner_request())


def test_a_kill_between_approval_and_proof_loses_neither(committee: Committee) -> None:
    node = brought_back(committee)
    nonce, _ = node.restoration.challenge()
    said = all_say(committee, ME, nonce)
    committee.close()
    node = committee.open(ME)
    assert node.restore_state.restored
    refused(lambda: node.restoration.vouch(nonce, said), Reason.STALE)
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    assert not node.restore_state.restored


def test_the_old_twin_is_nobody_under_the_new_roster(committee: Committee) -> None:
    node = brought_back(committee)
    twin = committee.directory(f"{ME}.old")
    old = open_node(twin, PASSPHRASE, clock=committee.clock)  # under the old roster it still starts
    try:
        nonce, _ = node.restoration.challenge()
        (theirs,) = (each.restoration.testify("de-1", nonce, {})[0] for each in (old,))
        assert old.windows.current().statement != node.windows.current().statement
        refused(
            lambda: node.restoration.vouch(nonce, [*all_say(committee, ME, nonce, "de-1", "fr-1"), theirs]),
            Reason.SIGNATURE,
        )
    finally:
        old.close()
    shutil.copy(committee.folder / "roster.json", twin / "roster.json")
    with pytest.raises(RefusedError, match="identity on disk is not the one in the roster"):
        open_node(twin, PASSPHRASE, clock=committee.clock)


# -- what a coordinator may try ----------------------------------------------------------------------------------------


def test_too_few_the_same_twice_strangers_and_old_answers_are_refused(committee: Committee) -> None:
    node = brought_back(committee)
    nonce, _ = node.restoration.challenge()
    said = all_say(committee, ME, nonce)
    vouch = node.restoration.vouch
    refused(lambda: vouch(nonce, []), Reason.RESTORED, "recovery statement of de-1, fr-1, is-1, no-1 is missing")
    refused(lambda: vouch(nonce, said[:3]), Reason.RESTORED, "recovery statement of no-1 is missing")
    refused(lambda: vouch(nonce, [*said[:3], said[0]]), Reason.RESTORED, "sent two")
    other, _ = node.restoration.challenge()
    refused(lambda: vouch(other, said), Reason.RESTORED, "another question")
    refused(lambda: vouch(b"x" * 32, said), Reason.STALE)
    elsewhere = [committee.nodes[name].restoration.testify("no-1", nonce, {})[0] for name in ("de-1", "fr-1", "is-1")]
    refused(lambda: vouch(nonce, elsewhere), Reason.RESTORED, "another custodian")
    mine = sign_testimony(_recovery_statement(committee, ME, nonce), node.keystore.identity())
    refused(lambda: vouch(nonce, [*said[:3], mine]), Reason.RESTORED, "for itself")
    forged = sign_testimony(_recovery_statement(committee, "is-1", nonce), Identity.generate())
    refused(lambda: vouch(nonce, [*said[:2], forged, said[3]]), Reason.SIGNATURE)
    stranger = sign_testimony(_recovery_statement(committee, "jp-1", nonce), Identity.generate())
    refused(lambda: vouch(nonce, [*said, stranger]), Reason.UNKNOWN_CUSTODIAN)
    assert node.restore_state.restored
    vouch(nonce, said)
    assert not node.restore_state.restored


def _recovery_statement(committee: Committee, name: str, nonce: bytes, **known: object) -> Said:
    base = committee.nodes["de-1"].restoration.known()
    return Said(name, ME, nonce.hex(), int(committee.clock()), False, dataclasses.replace(base, **known))  # type: ignore[arg-type]


def _lie(committee: Committee, name: str, nonce: bytes, **known: object) -> bytes:
    """A testimony that its author really signed."""
    return sign_testimony(
        _recovery_statement(committee, name, nonce, **known), committee.nodes[name].keystore.identity()
    )


def test_an_answer_that_came_too_late_is_refused(original: Committee, tmp_path: Path) -> None:
    now = [NOW]
    committee = original.copy(tmp_path / "all", lambda: now[0])
    try:
        node = brought_back(committee)
        nonce, _ = node.restoration.challenge()
        said = all_say(committee, ME, nonce)
        now[0] += NONCE_LIFETIME + 1
        refused(lambda: node.restoration.vouch(nonce, said), Reason.STALE)
    finally:
        committee.close()


def test_keeping_the_one_back_who_knows_more_does_not_help(committee: Committee) -> None:
    """Three custodians cosigned a newer checkpoint.

    Whichever testimony is withheld, the restored one does not return.
    """
    backup = back_up(committee, ME)
    node = brought_back(committee, backup)
    # Three of the others cosign something newer; the coordinator shows the restored one nothing of it.
    committee.ledger.fill(3)
    committee.ledger.bring(*(committee.nodes[name].witness for name in ("de-1", "fr-1", "is-1")))
    nonce, _ = node.restoration.challenge()
    everyone = ("de-1", "fr-1", "is-1", "no-1")
    for left_out in everyone:
        names = [name for name in everyone if name != left_out]
        refused(
            lambda names=names: node.restoration.vouch(nonce, all_say(committee, ME, nonce, *names)),  # type: ignore[misc]
            Reason.RESTORED,
            f"recovery statement of {left_out} is missing",
        )
    error = refused(
        lambda: node.restoration.vouch(nonce, all_say(committee, ME, nonce)), Reason.RESTORED, "newer ledger"
    )
    assert error.details["peer"] in ("de-1", "fr-1", "is-1")
    committee.ledger.bring(node.witness)
    node.restoration.vouch(nonce, all_say(committee, ME, nonce))


def test_an_old_checkpoint_does_not_bring_it_forward_and_a_fork_is_an_alarm(committee: Committee) -> None:
    node = brought_back(committee)
    size = node.witness.size
    committee.ledger.fill(4)
    committee.ledger.bring(*(committee.nodes[name].witness for name in committee.ids if name != ME))
    node.witness.update(committee.ledger.update(size, size=size))
    assert node.witness.size == size
    nonce, _ = node.restoration.challenge()
    refused(lambda: node.restoration.vouch(nonce, all_say(committee, ME, nonce)), Reason.RESTORED, "newer ledger")
    committee.ledger.bring(node.witness)
    assert node.witness.size == size + 4
    lie = _lie(committee, "de-1", nonce, ledger_size=size + 4, ledger_root="ab" * 32)
    refused(
        lambda: node.restoration.vouch(nonce, [lie, *all_say(committee, ME, nonce, "fr-1", "is-1", "no-1")]),
        Reason.RESTORED,
        "de-1 saw a different ledger of the same size",
    )
    assert node.restore_state.restored


# -- what has happened since -------------------------------------------------------------------------------------------


def test_newer_documents_are_named_and_count_only_from_the_ledger(committee: Committee) -> None:
    node = brought_back(committee)
    newer = operators_change(committee, REVOCATIONS.name, {"lifted": [], "revoked": []})
    at_once(committee.nodes["fr-1"].revocations.accept(newer))
    nonce, _ = node.restoration.challenge()
    said = all_say(committee, ME, nonce)
    error = refused(lambda: node.restoration.vouch(nonce, said), Reason.RESTORED, "fr-1 knows a newer revocations")
    assert error.details == {"peer": "fr-1", "subject": "revocations"}
    _, handed = committee.nodes["fr-1"].restoration.testify(ME, nonce, {})
    assert newer in handed
    refused(lambda: node.restoration.vouch(nonce, said, handed), Reason.RESTORED, "newer revocations")
    committee.commit(newer)
    node.restoration.vouch(nonce, all_say(committee, ME, nonce), [b"junk", *handed])
    assert node.bulletins.accepted(REVOCATIONS) is not None


def test_an_epoch_retired_since_is_retired_and_one_made_since_is_lacking(committee: Committee) -> None:
    backup = back_up(committee, ME)
    committee.open_all()
    Make.rotate(committee, "key-1").activate()
    node = brought_back(committee, backup)
    nonce, _ = node.restoration.challenge()
    proof = node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    assert proof.lacking == (("key-1", 2),)
    assert node.epochs.active("key-1", 1).state == "retired"
    row = node.keystore.epoch("key-1", 1)
    assert row is not None
    assert (row.state, row.retired_at) == ("retired", committee.nodes["de-1"].epochs.active("key-1", 1).retired_at)


def test_an_epoch_is_withheld_though_the_mark_names_nobody(committee: Committee) -> None:
    node = brought_back(committee)
    mark = node.restore_state.mark
    assert mark is not None
    node.restore_state.change(dataclasses.replace(mark, proved_at=NOW, withheld={("key-1", 1): ()}))
    refused(lambda: node.gate.release(committee.owner_request()), Reason.KEY_STATE, "withheld")


def test_one_lying_peer_may_stop_it_and_no_more(committee: Committee) -> None:
    node = brought_back(committee)
    nonce, _ = node.restoration.challenge()
    truth = committee.nodes["de-1"].restoration.known()
    three = all_say(committee, ME, nonce, "fr-1", "is-1", "no-1")
    lies: list[tuple[dict[str, object], str]] = [
        ({"roster_version": truth.roster_version + 1}, "de-1 knows a newer roster"),
        ({"roster_digest": "ab" * 32}, "de-1 knows a newer roster"),
        ({"ledger_size": 10**9}, "de-1 knows a newer ledger"),
        ({"documents": {"inventory": (99, "ab" * 32)}}, "de-1 knows a newer inventory"),
        ({"log": "ab" * 32}, "de-1 follows another ledger"),
        ({"epochs": {("key-1", 1): KnownEpoch("active", "ab" * 32)}}, "de-1 has a different certificate for epoch 1"),
        ({"signed": {"key-1": 10**9}}, "disagree about the epoch numbers of key key-1"),
        ({"signed": None}, "recovery statement of de-1 is missing"),
    ]
    for known, said in lies:
        lie = _lie(committee, "de-1", nonce, **known)
        refused(lambda lie=lie: node.restoration.vouch(nonce, [lie, *three]), Reason.RESTORED, said)  # type: ignore[misc]
    # A custodian that testifies less than it knows does not weaken the others' testimony.
    nothing = CustodianKnowledge(truth.roster_version, truth.roster_digest, {}, {}, truth.log, signed={})
    silent = sign_testimony(
        Said("de-1", ME, nonce.hex(), NOW, False, nothing), committee.nodes["de-1"].keystore.identity()
    )
    assert node.restoration.vouch(nonce, [silent, *three]).retire == {}


def test_one_that_was_restored_itself_does_not_count(committee: Committee) -> None:
    backups = {name: back_up(committee, name) for name in ("ch-1", "de-1")}
    committee.close()
    wreck_and_restore(committee, "de-1", backups["de-1"])
    rosters = committee.directory("de-1") / "rosters"
    node = brought_back(committee, backups["ch-1"], {2: (rosters / "2.json").read_bytes()})
    nonce, _ = node.restoration.challenge()
    everyone = all_say(committee, ME, nonce)
    error = refused(
        lambda: node.restoration.vouch(nonce, everyone), Reason.RESTORED, "recovery statement of de-1 is missing"
    )
    assert error.actual == "de-1 was itself restored from a backup, and does not have enough recovery statements yet"


def test_ceremonies_under_way_at_the_backup_are_cancelled(committee: Committee) -> None:
    committee.open_all()
    begun = Make(committee, committee.plan("key-2"))
    begun.share()
    signed = Make.rotate(committee, "key-1").confirm()
    backup = back_up(committee, ME)
    node = brought_back(committee, backup)
    row = node.keystore.ceremony(begun.id)
    assert row is not None
    assert (row.state, row.cancelled_from) == ("cancelled", "proposed")
    assert node.keystore.parts(row) == {}
    assert node.keystore.signed_epochs() == {"key-1": signed.plan.epoch}


def test_a_testimony_is_signed_as_what_it_is(committee: Committee) -> None:
    committee.open_all()
    envelope = committee.nodes["de-1"].restoration.testify(ME, b"n" * 32, {})[0]
    testimony = Said.parse(peek_payload(envelope, TESTIMONY_TYPE_2, "testimony"), TESTIMONY_TYPE_2)
    assert (testimony.custodian, testimony.subject, testimony.restored) == ("de-1", ME, False)
    assert testimony.known.signed == {"key-1": 1}
    refused(lambda: committee.nodes["de-1"].restoration.testify("de-1", b"n" * 32, {}), Reason.MALFORMED)
    refused(lambda: committee.nodes["de-1"].restoration.testify("jp-1", b"n" * 32, {}), Reason.UNKNOWN_CUSTODIAN)
