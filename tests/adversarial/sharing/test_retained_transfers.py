"""A change that is kept from a lost fork hides nothing that the ledger has decided."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.data.name_resolution import warn_of_other_values
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum_core.changes.owners import CipherValue, ListedService, ServiceValue, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.errors import RefusedError, StateError
from keyquorum_core.job.service import revocation_id
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import NOTHING
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.vouching import TransferVouching
from keyquorum_custodian.decide.release.slots import check_slots
from keyquorum_custodian.decide.views import Sources
from tests.support.bed.direct_client import DirectSession
from tests.support.fakes.views import Documents
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR, c, decide_beside_a_fork, push
from tests.support.logs.kept_transfers import earlier, limit, recover, rejoin
from tests.support.logs.revocations import FIRST, SECOND
from tests.support.scenes.changes import owners_change
from tests.support.scenes.transitions import DAY, vouch

__all__ = ["c", "earlier"]
pytestmark = pytest.mark.slow


def recover_beside_a_fork(c, first, second):
    """Both identities pass to alice. In one custodian's fork, another word has ended the first transfer."""
    words = recover(c, first, c.owner, c.ids)
    c.ledger.enter(words[LIAR])
    fork = c.ledger.fork(c.ledger.size)
    fork.enter(words[CUT_OFF])
    vouch(c, [CUT_OFF], log=fork)
    c.ledger.enter(words[HONEST])
    for word in recover(c, second, c.owner, [HONEST, LIAR]).values():
        c.ledger.enter(word)
    rejoin(c)


def test_a_forks_transfer_hides_no_inherited_limit(c, earlier):
    c.ledger.enter(limit(c, earlier[1], 2))
    recover_beside_a_fork(c, *earlier)
    request = SimpleNamespace(owner="alice", key_id="key-1", name="notes", epoch=1, slot_count=1)
    for node in (c.nodes[HONEST], c.nodes[CUT_OFF]):
        request.owner_identity = node.control.identity("alice")
        with pytest.raises(RefusedError, match="no longer allows epoch 1"):
            node.control.require(lambda names: check_slots(names, request, 2, with_data=False))


@pytest.mark.quick
def test_a_forks_transfer_brings_back_no_revoked_service(c, earlier):
    (first, second), subject, now = (each.identity for each in earlier), bytes(32), int(c.clock())
    listed = ListedService(revocation_id(subject), now + 30 * DAY)
    value = ServiceValue(owner="alice", identity=first.public, name="model", services=(listed,))
    c.ledger.enter(owners_change(c, first, value))
    c.ledger.enter(owners_change(c, second, Withdrawal(owner="alice", identity=second.public, ends=(listed.id,))))
    recover_beside_a_fork(c, *earlier)
    service = SimpleNamespace(name="model", listed=True)
    manifest = SimpleNamespace(owner="alice", owner_identity=first.public, issued_at=now, service=service)
    for node in (c.nodes[HONEST], c.nodes[CUT_OFF]):
        node.control.require(lambda names: names.require_signature("alice", first.public, NOTHING))
        with pytest.raises(RefusedError, match="revoked"):
            node.gate.checks.rights.require_service(manifest, subject)


def test_a_forks_transfer_lets_no_operators_take_a_present_owners_name(c, earlier):
    words, fork = recover(c, c.owner, earlier[0], c.ids), c.ledger.fork(c.ledger.size)
    for word in words.values():
        fork.enter(word)
    vouch(c, [CUT_OFF], log=fork)
    giver = c.owner.identity
    c.ledger.enter(sign_bulletin(OwnerTransfer("alice", giver.public).change(c.roster, int(c.clock())), [giver]))
    rejoin(c)
    theft = OwnerTransfer("alice", earlier[1].identity.public, "alice", "d" * 64, by_operators=True)
    for node in (c.nodes[HONEST], c.nodes[CUT_OFF]):
        with pytest.raises(RefusedError, match="alice has another identity"):
            node.vouching.require_credible(theft)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shown", [FIRST, SECOND], ids=["kept", "decided"])
def test_a_list_warns_of_a_name_that_a_fork_disputes(c, caplog, shown):
    decide_beside_a_fork(c, push(c, SECOND), push(c, FIRST))
    about = SimpleNamespace(owner="alice", name="cohort", owner_identity=c.owner.identity.public, digest=shown)
    asyncio.run(warn_of_other_values(DirectSession(c), [about]))
    assert "what these names mean: cohort" in caplog.text


def test_a_forks_limit_hides_no_undecided_higher_one(c):
    decided = limit(c, c.owner, 1)
    value = replace(CipherValue.of(decided), oldest=3)
    higher = owners_change(c, c.owner.identity, value, replaces=name_of(decided).digest)
    decide_beside_a_fork(c, decided, limit(c, c.owner, 2))
    c.ledger.enter(higher)
    for name in c.ids:
        vouch(c, [name])
    scope = SimpleNamespace(owner="alice", key_id="key-1", name="notes")
    with pytest.raises(StateError, match="may no longer decrypt"):
        asyncio.run(SecretEpochs(DirectSession(c), scope, c.owner.identity.public).require_permitted(2))


def test_a_forks_list_of_members_hides_no_listed_owner(c):
    """No present list has the name, so only the marks say who had it last."""

    def members(request):
        now, body = int(c.clock()), {"owner alice": request}
        change = Bulletin(c.cluster, "members", 1, now, now + 9 * DAY, body, cluster_id=c.roster.cluster_id)
        return sign_bulletin(change, [c.operator.identity])

    decide_beside_a_fork(c, members(SECOND), members(FIRST))
    giver, node = c.owner.identity.public, c.nodes[CUT_OFF]
    no_lists = NameControl(node.owners, Sources(node.changes, Documents({}), node.roster))
    identities = SimpleNamespace(is_known=bool, of={FIRST: giver.fingerprint, SECOND: "c" * 64}.get)
    transfer = OwnerTransfer("alice", giver, "bob", "d" * 64)
    with pytest.raises(RefusedError, match="the last listed alice"):
        TransferVouching(no_lists, identities, None).require_no_listed_third(transfer)
