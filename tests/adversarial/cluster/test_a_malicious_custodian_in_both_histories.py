"""A custodian that mixes the main log and a fork in one statement does not silence the warning."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.addons.console.app import _view
from keyquorum.addons.console.approvals import ApprovalPages
from keyquorum.data.name_resolution import require_meant, warn_of_other_values
from keyquorum.sharing.approvals.methods import ApprovalMethods
from keyquorum.sharing.approvals.requests import open_request
from keyquorum.sharing.transfers import OwnerTransfer
from keyquorum_core.changes.approvals import ApprovalRequest, decision
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.logs.reads_in_a_fork import fork, run, witnessed
from tests.support.rights.sessions import client
from tests.support.rights.teams import own
from tests.support.scenes import changes as scenes
from tests.support.scenes.transfers import Scene
from tests.support.scenes.transitions import DAY, vouch

__all__ = ["own"]
pytestmark = pytest.mark.slow


def call_it_kept(monkeypatch, committee):
    """The liar states the decided change as its newest, and the fork's change as kept."""
    real = scenes.state

    def lie(t):
        if t.newest == t.decided:
            return t
        return replace(t, newest=t.decided, newest_means=t.decided_means, kept=t.newest, kept_means=t.newest_means)

    def state(node, question):
        made = real(node, question)
        return replace(made, topics=tuple(map(lie, made.topics))) if node is committee.nodes[committee.ids[2]] else made

    monkeypatch.setattr(scenes, "state", state)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["show", "list", "list with two", "removed"])
def test_a_name_of_a_fork_comes_with_a_warning(own, monkeypatch, caplog, command):
    committee, liar = witnessed(own)
    listing, header = liar.listing(own.hospital), own.sealed(name="new")
    if command == "removed":
        run(listing.name(header))
        vouch(committee, keys=["w1"])
    fork(committee, liar)
    if command == "removed":
        with pytest.raises(KeyquorumError):
            run(listing.remove(header, by_name=True))
    else:
        run(listing.name(header))
    caplog.clear()
    call_it_kept(monkeypatch, committee)
    if command != "list with two":
        liar.names = list(committee.ids)
    session = liar.session(own.hospital)
    held = committee.nodes["ch-1"].changes.newest(Topic("data-set", "hospital/new", own.hospital.identity.public))
    if command == "removed":
        with pytest.raises(KeyquorumError, match="was removed"):
            run(require_meant(session, header))
        assert held.value == header.digest
    elif command == "show":
        with pytest.raises(KeyquorumError, match="has left out this push"):
            run(require_meant(session, header))
        assert held is None
    else:
        run(warn_of_other_values(session, [header.description]))
        assert held is None
    assert "may never" in caplog.text


def test_the_console_warns_of_a_refusal_in_a_fork(own, caplog):
    committee, liar = witnessed(own)
    now, me, asker = int(committee.clock()), own.hospital, committee.owner.identity
    request = ApprovalRequest(
        owner="alice",
        identity=asker.public,
        to=("hospital",),
        reason="r",
        not_after=now + 20 * DAY,
        key_id="key-1",
        classification="internal",
    )
    opened = open_request(request.signed(asker, committee.roster, now), committee.roster.cluster_id)
    session = liar.session(me)
    methods = ApprovalMethods(session, None)
    methods._fingerprints = AsyncMock(return_value={"hospital": me.identity.public.fingerprint})
    methods._requests = AsyncMock(return_value=[opened])
    assert run(methods.approve(opened.digest)).state == "approved"
    vouch(committee, keys=["w1"])
    fork(committee, liar)
    with pytest.raises(KeyquorumError):
        run(methods.approve(opened.digest, refuse="stolen"))
    caplog.clear()
    pages = ApprovalPages(SimpleNamespace(client=AsyncMock(return_value=methods)), print)
    page = run(_view("approvals", pages.listing).endpoint(None)).body.decode()
    assert "may never take effect" in page
    assert "Refuse again" in page
    topic = decision(opened.digest, me.identity.public.fingerprint)
    assert committee.nodes["ch-1"].changes.newest(topic).value == "approved"
    vouch(committee, keys=["w1"])  # control: now the refusal is decided
    assert committee.nodes[committee.ids[1]].changes.committed(topic).value.startswith("refused")
    assert "may never" not in run(_view("approvals", pages.listing).endpoint(None)).body.decode()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("stop", ["cancel", "revoke heir"])
def test_a_waiting_transfer_is_not_hidden(tmp_path, monkeypatch, caplog, stop):
    """The liar states the topics of the main log, and the member `waiting` of the fork."""
    scene = Scene(tmp_path / "c")
    with closing(scene.committee):
        committee, liar = witnessed(scene)
        scene.announce()
        vouch(committee, keys=["w1"])
        fork(committee, liar)
        if stop == "cancel":
            me = scene.hospital.identity
            change = OwnerTransfer("hospital", me.public).change(committee.roster, int(committee.clock()))
            run(liar.enter(sign_bulletin(change, [me])))
        else:
            run(liar.enter(scene.revocation(scene.bob)))
        methods = client(committee, liar.names)
        methods._changes = lambda *_: liar.changes()
        real, first, waits = scenes.state, committee.nodes["ch-1"], []

        def state(node, question):
            if node is not committee.nodes[committee.ids[2]]:
                return real(node, question)
            main = real(first, question)
            waits.extend(main.waiting)
            return replace(main, waiting={})

        monkeypatch.setattr(scenes, "state", state)
        liar.names = list(committee.ids)
        if stop == "cancel":
            with pytest.raises(KeyquorumError, match="whether the transfer waits"):
                run(methods.owner("hospital"))
        else:
            assert [each.state for each in run(methods.owner("hospital")).transfers] == ["waiting"]
        assert "may never" in caplog.text
        assert waits


def test_a_tag_as_a_digest_does_not_hide_a_lost_change(own, monkeypatch, caplog):
    committee, liar = witnessed(own)
    real, topic = scenes.state, Topic("revocations")

    def state(node, question):
        made = real(node, question)
        said = {"newest": topic.tag} if node is committee.nodes[committee.ids[2]] else {"kept": "a" * 64}
        return replace(made, topics=(replace(made.topics[0], **said),))

    monkeypatch.setattr(scenes, "state", state)
    run(liar.changes().ask([topic]))
    assert "has left out a change of revocations" in caplog.text
