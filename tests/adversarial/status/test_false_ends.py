"""Nothing is shown as ended or done while it goes on."""

import asyncio
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import UnavailableError
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_runtime.rpc.changes import read_question
from tests.support.ceremonies import Make
from tests.support.logs.reads_in_a_fork import fork, run, witnessed
from tests.support.scenes.outlook import World
from tests.support.scenes.transfers import Scene
from tests.support.scenes.transitions import vouch

pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["transfer", "send"])
def test_a_waiting_transfer_is_not_reported_as_cancelled(tmp_path, command):
    scene = Scene(tmp_path / "c")
    with closing(scene.committee):
        c, _ = witnessed(scene)
        ahead, _, liar = c.ids

        async def answer(_, request, **__):
            if content := getattr(request, "content", b""):
                c.ledger.enter(content)
                vouch(c, [ahead, liar], keys=["w1"])
            question = read_question(request.question)
            said = {name: state(node, question) for name, node in c.nodes.items()}
            said[liar] = replace(said[liar], history="f" * 64, waiting={})
            return StateResponse(
                statements={name: each.sign(c.nodes[name].keystore.identity()) for name, each in said.items()},
                contents={name_of(each).digest: each for each in c.ledger.contents.values()},
            )

        profile = SimpleNamespace(
            roster=c.roster,
            gap_after=lambda: 0,
            last_total_loss=lambda: "",
            roster_sources=(),
            follow_file=lambda: None,
            state_dir=tmp_path / "s",
            principal=lambda _: SimpleNamespace(actor="", name="hospital"),
        )
        connection = SimpleNamespace(channel=Mock(), unary=answer, clock=c.clock)
        session = SimpleNamespace(profile=profile, clock=c.clock, unlocked=AsyncMock(return_value=scene.hospital))
        session.changes = lambda *_: ClusterChanges(connection, profile)
        session.require_same_custodians = lambda asked: None
        methods = TransferMethods(session)
        methods._unrecoverable = AsyncMock(return_value=[])
        if command == "transfer":
            call = methods.transfer("bob")
        else:
            call = methods.transfer_send(scene.announce(by_operators=True, entered=False))
        with pytest.raises(UnavailableError, match="whether the transfer waits"):
            run(call)


def test_an_old_grant_does_not_show_a_service_as_ended(tmp_path):
    with closing(World(tmp_path)) as world:
        old = world.add_grant(data := world.add_data())
        world.withdraw(old)
        world.listed.clear()
        service = world.add_service(world.add_grant(data))
        world.things = [replace(service, inputs=old.inputs)]
        found = world.status()[service.subject.id]
        assert found.state == "fails"
        assert world.attempt(service) == set(world.nodes)


def test_a_retirement_in_a_fork_is_not_verified(tmp_path):
    from keyquorum.admin.status.custodian_statements import StatusStatements
    from keyquorum.admin.status.keys import KeysStatus
    from keyquorum_core.changes.agreement import LedgerStatements
    from keyquorum_protos.v1.coordinator_pb2 import ClusterStatusResponse

    with closing(World(tmp_path)) as world:
        c, liar = witnessed(world)
        certificate = Make.rotate(c, "key-1").confirm().certificate
        fork(c, liar)
        run(liar.enter(certificate))
        question, envelopes, attached = world.answers()
        stated = StatusStatements(c.quorum, LedgerStatements(c.roster, question, envelopes, {}), attached, {})
        said, profile = (
            ClusterStatusResponse(now=int(c.clock())),
            SimpleNamespace(roster=c.roster, quorum=c.quorum, earlier={}),
        )
        keys = run(KeysStatus().updated(said, None, profile, {}, stated, patient=False))
        assert not any(each.verified for each in keys.keys)
        assert "key-1 epoch 1" in str(keys.findings)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("delay", [0, 3.2])
def test_the_console_shows_the_warning_of_a_slow_rotation(tmp_path, monkeypatch, delay):
    from keyquorum.addons.console.app import _view
    from keyquorum.addons.console.key_orders import KeyOrders
    from keyquorum.admin.keys import outcomes

    with closing(World(tmp_path)) as world:
        c, liar = witnessed(world)
        c.ledger.enter(certificate := Make.rotate(c, "key-1").confirm().certificate)
        vouch(c, c.ids[1:], keys=["w1"])
        monkeypatch.setattr(outcomes, "ClusterChanges", lambda *_: liar.changes())
        key = SimpleNamespace(
            key_id="key-1", epoch=1, state="active", created_at=1, quorum=c.quorum, custodians=c.ids, absent=()
        )
        key.policy = SimpleNamespace(retain_seconds=60)

        async def rotate(*_, **__):
            await asyncio.sleep(delay)
            key.epoch = 2
            await outcomes.NewEpoch._require_committed(
                Mock(), SimpleNamespace(plan=key, digest=name_of(certificate).digest)
            )
            return key

        client = SimpleNamespace(profile=Mock(quorum=c.quorum), key=AsyncMock(return_value=key), key_rotate=rotate)
        orders = KeyOrders(SimpleNamespace(client=AsyncMock(return_value=client)), print)
        view = _view("keys/rotate", orders.rotate).endpoint

        async def browse():
            form = {"key": "key-1", "epoch": "1"}
            first = await view(SimpleNamespace(method="POST", query_params=form))
            for work in orders._orders.values():
                await work.wait(60)
            return (first.body + (await view(SimpleNamespace(method="GET", query_params=form))).body).decode()

        pages = run(browse())
        assert "now has epoch 2.</strong>" in pages
        assert "in force everywhere by" in pages
