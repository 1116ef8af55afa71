"""A transfer's mark that is kept from a lost log can only restrict. The log's own marks restrict too."""

from types import SimpleNamespace

import pytest

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.transfers import CompletedTransfer, OwnerTransfer, retired, transferred
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.revocations import NOTHING
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.vouching import TransferVouching
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.trust.owners import Owners, add_owner
from tests.support.ceremonies import refused
from tests.support.fakes import views


@pytest.fixture(scope="module")
def keys():
    return SimpleNamespace(**{each: Identity.generate().public for each in ("first", "second", "bob", "carol")})


def owners_in(folder, **identities):
    for name, identity in identities.items():
        add_owner(folder, PublicKeys(name, "owner", identity, RecipientKey.generate().public).to_bytes())
    return Owners(folder, lambda name, request: None, lambda name, identity: None)


def transfer_marks(giver, heir_name, heir):
    step = CompletedTransfer("hospital", heir_name, heir.fingerprint, True)
    return {transferred("hospital"): giver.fingerprint, retired(giver.fingerprint): str(step)}


def ledger(decided, kept):
    """A custodian's view of these marks. A kept mark has no leaf."""
    in_log = {topic.tag: InForce("ab" * 32, means, 1, bytes) for topic, means in decided.items()}
    lost = {topic.tag: [InForce("cd" * 32, means, 0, bytes)] for topic, means in kept.items()}
    read = {"at": lambda tag, _size: in_log.get(tag), "retained": lambda tag, _size: lost.get(tag, [])}
    return Sources(views.log(**read, stated_size=2, lost_depth=1), views.Documents({}), views.ROSTER)


def test_a_kept_mark_does_not_give_a_name_back_to_a_chain_that_the_log_has_displaced(tmp_path, keys):
    owners = owners_in(tmp_path, bob=keys.bob, carol=keys.carol)
    decided = transfer_marks(keys.first, "bob", keys.bob) | transfer_marks(keys.second, "carol", keys.carol)
    assert NameControl(owners, ledger(decided, {})).identity("hospital") == keys.carol
    control = NameControl(owners, ledger(decided, {transferred("hospital"): keys.first.fingerprint}))
    error = refused(Reason.UNKNOWN_OWNER, control.identity, "hospital")
    assert {error.expected, error.actual} == {keys.bob.fingerprint[:16], keys.carol.fingerprint[:16]}


def test_operators_cannot_take_a_name_from_an_heir_that_only_a_lost_log_has(tmp_path, keys):
    """In the log, the name belongs to bob, who is gone."""
    owners, decided = owners_in(tmp_path, hospital=keys.carol), transfer_marks(keys.first, "bob", keys.bob)
    order = OwnerTransfer("hospital", keys.bob, "dora", "ef" * 32, True)
    TransferVouching(NameControl(owners, ledger(decided, {})), None, None).require_no_third(order)
    control = NameControl(owners, ledger(decided, transfer_marks(keys.second, "hospital", keys.carol)))
    assert (
        refused(Reason.UNKNOWN_OWNER, TransferVouching(control, None, None).require_no_third, order).message
        == "hospital has another identity"
    )


def test_a_kept_step_gives_the_heir_nothing_of_an_earlier_identity(tmp_path, keys):
    owners, present = owners_in(tmp_path, bob=keys.bob), transfer_marks(keys.second, "bob", keys.bob)
    step = {retired(keys.first.fingerprint): present[retired(keys.second.fingerprint)]}

    def inherits(names):
        names.require_owner("hospital", keys.first, NOTHING)

    NameControl(owners, ledger(present | step, {})).require(inherits)
    refused(Reason.LEDGER_UNWITNESSED, NameControl(owners, ledger(present, step)).require, inherits)
