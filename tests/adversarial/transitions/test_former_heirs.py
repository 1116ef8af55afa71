"""Bob inherits the hospital's name, and Carol inherits from Bob. Operators also recover another identity of the
hospital for Carol. If they do so first, Bob has lost the name, and no one may believe what he has signed under it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.admin.transfers import _warn_of_lost_name
from keyquorum.cluster.heirs import require_own
from keyquorum.data.small.epochs import Epochs
from keyquorum_core.changes.owners import CipherValue, ListedService, ServiceValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import Transfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_gpu_worker.agent.standing import require_standing
from keyquorum_runtime.rpc.changes import read_question
from keyquorum_runtime.rpc.claimed import as_claimed
from tests.adversarial.owners import test_transfers
from tests.adversarial.owners.test_unwanted_transfers import session_of
from tests.support.scenes import gate
from tests.support.scenes.changes import enter, owners_change, signed_statements
from tests.support.scenes.transitions import enter_offers, next_roster, serving, vouch

template, scene = test_transfers.template, test_transfers.scene

CIPHER = SimpleNamespace(owner="hospital", key_id="key-1", name="secrets")
SUBJECT = bytes(32)


def recover(scene, carol):
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), carol, by_operators=True)
    scene.admit("bob", identity=scene.bob.identity)


def sign_and_retire(scene, carol):
    who = {"owner": "hospital", "identity": scene.bob.identity.public}
    services = (ListedService(revocation_id(SUBJECT), gate.START, 2**32),)
    for value in (
        ServiceValue(**who, name="model", services=services),
        CipherValue(**who, key_id=CIPHER.key_id, name=CIPHER.name, oldest=7),
    ):
        enter(scene.committee, owners_change(scene.committee, scene.bob.identity, value))
    scene.transfer(scene.bob, carol, name="bob")


def replace_a_custodian(scene, carol):
    committee = scene.committee
    committee.close()
    committee.directory(committee.ids[-1]).rename(committee.folder / "stopped")
    next_roster(committee, replace=committee.ids[-1])
    scene.admit("carol", identity=carol.identity)
    vouch(committee)
    enter_offers(committee, *committee.ids)
    vouch(committee)
    assert serving(committee) == set(committee.ids)
    scene.passes(0)


def outcome(call):
    try:
        asyncio.run(call)
    except KeyquorumError as error:
        return error.reason
    return "ok"


async def agent_asks(scene):
    """The quorum needs the last custodian, which can be new."""
    committee = scene.committee

    async def unary(_, request):
        statements = signed_statements(committee, read_question(request.question), committee.ids[1:])
        contents = {name_of(each).digest: each for each in committee.ledger.contents.values()}
        return as_claimed(SimpleNamespace(statements=statements, problems={}, contents=contents))

    link = SimpleNamespace(unary=unary, changes=SimpleNamespace(State=None))
    service = SimpleNamespace(name="model", listed=True)
    manifest = SimpleNamespace(owner="hospital", owner_identity=scene.bob.identity.public, service=service)
    await require_standing(link, committee.roster, manifest, SUBJECT)


async def oldest_epoch(session, keys):
    epochs = Epochs(session, CIPHER, keys.identity.public)
    return max(await epochs._oldest(await epochs._holders()))


@pytest.mark.parametrize("then", ["nothing", "a new custodian", "a continuation"])
@pytest.mark.parametrize("has_lost", [False, True])
def test_an_heir_counts_only_if_it_had_the_name_when_it_retired(scene, has_lost, then):
    carol, bob = scene.admit("carol"), scene.bob.identity
    scene.transfer()
    for step in (recover, sign_and_retire) if has_lost else (sign_and_retire, recover):
        step(scene, carol)
    if then == "a new custodian":
        replace_a_custodian(scene, carol)
    if then == "a continuation":
        scene.continues()
    heir = replace(carol, name="hospital")
    session = session_of(scene, heir, scene.header)
    assert (outcome(require_own(session, scene.header)), scene.asks(heir, scene.header)) == ("ok", "ok")
    sealed, signed = scene.sealed(scene.heir), scene.header.signed_by(bob)
    found = {
        "client, his header": outcome(require_own(session, signed)),
        "client, his data": outcome(require_own(session, sealed)),
        "gate, his header": scene.asks(heir, signed),
        "gate, his data": scene.asks(heir, sealed),
        "agent": outcome(agent_asks(scene)),
        "oldest epoch": asyncio.run(oldest_epoch(session, heir)),
    }
    refusals = dict.fromkeys(found, Reason.UNKNOWN_OWNER)
    refusals |= {"gate, his header": Reason.DELEGATION, "agent": Reason.NO_QUORUM, "oldest epoch": 1}
    assert found == (refusals if has_lost else dict.fromkeys(found, "ok") | {"oldest epoch": 7})
    for node in scene.committee.nodes.values():
        assert node.control.has_held("hospital", bob.public) is not has_lost


@pytest.mark.parametrize("left_out", ["the recovery", "his retirement"])
def test_a_kept_mark_gives_a_former_heir_no_say(scene, left_out):
    """Kept marks have no place in the new log's order."""
    carol, bob = scene.admit("carol"), scene.bob.identity.public
    scene.transfer()
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    recover(scene, carol)
    recovered = list(scene.committee.ledger.contents)
    sign_and_retire(scene, carol)
    retirement = list(scene.committee.ledger.contents)[len(recovered) :]
    scene.continues(*(before + retirement if left_out == "the recovery" else recovered))
    control = scene.node.control
    assert control.is_retired(bob)
    assert not control.has_held("hospital", bob)
    assert bob not in control.earlier("hospital")
    assert scene.hospital.identity.public in control.earlier("hospital")


def test_operators_are_warned_before_they_take_a_name_from_its_heir(scene, caplog):
    carol, other = scene.admit("carol"), Identity.generate().public

    def warns(heir):
        caplog.clear()
        order = Transfer("hospital", other, heir.name, heir.identity.public.fingerprint, by_operators=True)
        asyncio.run(_warn_of_lost_name(session_of(scene, carol, scene.header).changes("owner"), order))
        return "takes the name hospital from its heir bob" in caplog.text

    assert not warns(carol)
    scene.transfer()
    assert (warns(carol), warns(scene.bob)) == (True, False)
