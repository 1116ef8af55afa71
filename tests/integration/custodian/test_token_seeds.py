"""Tests every ceremony with one custodian whose seeds are in a PKCS#11 token (SoftHSM2), among ordinary custodians."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

from keyquorum.data.key_requests import make_request
from keyquorum.data.sealed.sealing import describe
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.release.protocol import ReleaseEntry, open_share, share_info
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import PassphraseWrapping, TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds
from keyquorum_custodian.keystore.store import Keystore, open_keystore
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.server.calls.release_stream import Answering
from tests.support.ceremonies import Destroy, Make, Rebuild, derived, leave_behind
from tests.support.custodian import THREE, Committee
from tests.support.data_sets import key_request, sealing_key_of
from tests.support.keys.tokens import ME, Clock, clock, committee, custodians, token
from tests.support.outside.softhsm import MODULE, PIN, SoftToken, needs_softhsm
from tests.support.processes.alone import alone, fork
from tests.support.scenes.slots import logged, slot_request

__all__ = ["clock", "committee", "custodians", "token"]

pytestmark = [pytest.mark.slow, needs_softhsm]


def in_token(committee: Committee) -> int:
    """How many seeds the token holds."""
    store = committee.open(ME).keystore
    assert store.token is not None
    return len(store.token.seeds(f"keyquorum seed {ME}"))


def rows(committee: Committee) -> int:
    return len(committee.open(ME).keystore.select("SELECT 1 FROM seeds"))


def refusal(reason: Reason, call: object, *arguments: object) -> KeyquorumError:
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments)  # type: ignore[operator]
    assert caught.value.reason is reason, caught.value
    return caught.value


def test_generate_release_rotate_repair_and_destroy_with_seeds_in_the_token(committee: Committee, clock: Clock) -> None:
    committee.open_all()
    before = derived(committee, 1)  # all agree on every seed, in or outside the token
    assert (in_token(committee), rows(committee)) == (2, 2)
    store = committee.open(ME).keystore
    refusal(Reason.UNSUPPORTED, store.seeds, store.epochs()[0])
    assert not any(isinstance(kept, bytes) for kept in store.held_seeds(store.epochs()[0]).values())

    # A release: its share opens, and is what the other holders contribute too.
    request = committee.owner_request()
    opened = {
        name: open_share(
            node.gate.release(request),
            committee.owner.recipient,
            ReleaseEntry.parse(request.leaf).hash(),
            committee.quorum,
        )
        for name, node in committee.nodes.items()
    }
    for name in committee.ids:
        for index in opened[ME].contributions.keys() & opened[name].contributions.keys():
            assert opened[ME].contributions[index] == opened[name].contributions[index]

    # A new key, and the next epoch of the old one, whose seeds the token hashed for.
    committee.generate("key-2")
    Make.rotate(committee, "key-1").activate()
    after = derived(committee, 2)
    assert after != before
    assert in_token(committee) == rows(committee) == 6
    committee.close()
    committee.open_all()  # every seed is checked against its certificate again
    assert (derived(committee, 1), derived(committee, 2)) == (before, after)

    # It cannot give seeds. A custodian that lacks an epoch gets it from the others, and so does this one.
    leave_behind(committee, "no-1", "key-2")
    lacking = Rebuild(committee, "key-2", 2, "no-1")
    error = refusal(Reason.UNSUPPORTED, lacking.propose_one, ME)
    assert isinstance(error, UnavailableError)
    assert "cannot export its seeds" in error.message
    leave_behind(committee, ME, "key-1")
    Rebuild(committee, "key-1", 3, ME).restore()
    third = derived(committee, 3)
    committee.close()
    committee.open_all()
    assert derived(committee, 3) == third

    # What is destroyed is gone from the token.
    held = in_token(committee)
    clock.now += 700
    destroy = Destroy(committee, "key-1", 1)
    destroy.approve()
    destroy.erase()
    assert in_token(committee) == rows(committee) == held - 2


@alone
def test_a_ceremony_that_dies_or_ends_leaves_nothing_in_the_token(committee: Committee, token: SoftToken) -> None:
    committee.open_all()
    made = Make.rotate(committee, "key-1").deliver()
    assert in_token(committee) == 4
    made.cancel()
    assert in_token(committee) == 2

    again = Make.rotate(committee, "key-1").share()
    committee.close()
    child = fork()
    if not child:  # killed with the seeds in the token and their rows not committed
        try:
            committee.keystore = Dying
            committee.open_all()
            again.deliver_one(ME)
        finally:
            os._exit(1)
    _, status = os.waitpid(child, 0)
    assert os.WIFSIGNALED(status)
    assert os.WTERMSIG(status) == signal.SIGKILL
    opened = Pkcs11Token.open(MODULE, PIN, token.label)
    assert len(opened.seeds(f"keyquorum seed {ME}")) == 4
    opened.close()
    committee.open_all()
    assert in_token(committee) == rows(committee) == 2
    again.activate()
    assert in_token(committee) == rows(committee) == 4
    derived(committee, 2)


class Dying(Keystore):
    """Dies before it commits a delivery."""

    __slots__ = ()

    def _commit(self) -> None:
        if self.token_seeds is not None and self.token_seeds._new:
            os.kill(os.getpid(), signal.SIGKILL)
        super()._commit()


def test_a_seed_that_is_not_the_certified_one_or_is_missing_is_found_at_the_start(
    committee: Committee, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = committee.open(ME).keystore
    (epoch,) = store.epochs()
    kept = store.token_seeds
    assert kept is not None
    with store.transaction():
        store.drop_epochs_seeds(epoch)
        store.insert_seeds(
            epoch.ceremony_id, "key-1", 1, {index: bytes(32) for index in committee.open(ME).epochs.all()[0].indices}
        )
    committee.close()
    for hashes in (True, False):
        monkeypatch.setattr(TokenSeeds, "_can_hash", lambda self, hashes=hashes: hashes)
        error = refusal(Reason.CEREMONY, committee.open, ME)
        assert "is not the one in the epoch certificate" in error.message
    store = open_keystore(load_config(committee.directory(ME)), PIN)
    assert store.token_seeds is not None
    for key in sorted(store.token_seeds._keys):
        store.token_seeds.token.destroy(key)
    store.close()
    assert "is missing in the token" in refusal(Reason.STORAGE, committee.open, ME).message


@pytest.mark.parametrize("custodians", [(*THREE, ("se-1", "SE"))])  # with three, none can be absent from a rotation
def test_a_token_that_does_not_hash_its_keys_serves_and_is_repaired_instead_of_rotating(
    committee: Committee, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object) -> bytes:
        raise UnavailableError(Reason.UNSUPPORTED, "the token does not hash its keys")

    monkeypatch.setattr(Pkcs11Token, "digest", refuse)
    committee.open_all()  # by check values
    derived(committee, 1)
    committee.generate("key-2")
    derived(committee, 1, "key-2")
    rotation = Make.rotate(committee, "key-1")
    error = refusal(Reason.KEY_STATE, rotation.propose_one, ME)
    assert isinstance(error, StateError)
    assert error.details["stale"] == ME
    Make.rotate(committee, "key-1", present=["is-1", "no-1", "se-1"]).activate()
    Rebuild(committee, "key-1", 2, ME).restore()
    derived(committee, 2)


def test_seeds_in_a_token_do_not_follow_to_another_scheme(committee: Committee, token: SoftToken) -> None:
    store = open_keystore(load_config(committee.directory(ME)), PIN)
    error = refusal(Reason.STATE, reseal, store, PassphraseWrapping("new", 1, 8 << 10))
    assert "cannot be exported" in error.message
    assert store.token is not None
    reseal(store, TokenWrapping(store.token, SealingScheme.PKCS11_SEEDS))  # a new key for the same seeds
    store.close()
    committee.open_all()
    derived(committee, 1)


def test_seeds_in_a_token_give_the_contributions_to_slots(committee: Committee) -> None:
    asked, recipient = slot_request(committee, 3), committee.owner.recipient
    node, request = committee.open_all()[ME], logged(committee, asked)
    answer = asyncio.run(Answering(node, CustodianMetrics(ME, "CH")).answer_with_token(committee.message(ME, request)))
    assert answer.HasField("share"), answer.refusal
    share = recipient.open(
        answer.share.sealed, share_info(ReleaseEntry.parse(request.leaf).hash(), ME, recipient.public)
    )
    rows = [node.epochs.active("key-1", 1).contributions(each) for each in asked.scope.contexts(1, asked.slot_ids())]
    assert share == b"".join(row[index] for index in sorted(rows[0]) for row in rows)


def test_seeds_in_a_token_give_the_same_sealing_key_and_open_a_data_set(committee: Committee, clock: Clock) -> None:
    to, owner = sealing_key_of(committee), committee.owner
    assert ME in to.signers
    header = make_header(describe(to, owner, "cohort", "research"), bytes(32), to, owner.identity)
    about = {"purpose": "data", "name": header.digest, "classification": "research", "export_control": ""}
    asked = make_request(owner, owner.recipient, key_id="key-1", epoch=1, now=clock.now, **about)
    message = committee.message(ME, key_request(committee, asked, owner))
    message.data.add(header=header.encoded)
    answer = asyncio.run(Answering(committee.nodes[ME], CustodianMetrics(ME, "CH")).answer_with_token(message))
    assert answer.HasField("share"), answer.refusal
    assert not committee.nodes[ME].epochs.active("key-1", 1).sealing_keys
