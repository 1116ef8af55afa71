"""A command that only reads shows no restriction as final while it may exist only in a fork."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.ledger_changes import revocation_report
from keyquorum.data.name_resolution import require_meant
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum.sharing.teams.methods import TeamMethods
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, UnavailableError
from tests.support.logs.reads_in_a_fork import fork, run, witnessed
from tests.support.rights.sessions import client
from tests.support.rights.teams import own
from tests.support.scenes.changes import owners_change
from tests.support.scenes.outlook import World
from tests.support.scenes.transfers import Scene
from tests.support.scenes.transitions import DAY, vouch

__all__ = ["own"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("method", "others"), [("ask", ()), ("read", ()), ("about_keys", ((), ()))])
def test_every_question_warns_once_until_the_change_is_decided(own, caplog, method, others):
    committee, liar = witnessed(own)
    fork(committee, liar)
    run(liar.enter(own.operators_sign("revocations", {"revoked": [], "lifted": []})))
    changes = liar.changes()
    for _ in range(2):
        run(getattr(changes, method)(iter([Topic("revocations")]), *others))
    assert caplog.text.count("may never take effect (revocations)") == 1
    vouch(committee, keys=["w1"])
    run(getattr(liar.changes(), method)([Topic("revocations")], *others))
    assert caplog.text.count("may never take effect") == 1


def test_a_removed_member_is_shown_as_ending(own):
    committee, liar = witnessed(own)
    own.delegate(replace(own.person(), not_after=int(committee.clock()) + 90 * DAY))
    fork(committee, liar)
    team = TeamMethods(liar.session(own.hospital), None)
    with pytest.raises(KeyquorumError):
        run(team.team_remove("alice"))
    assert [(each.name, each.state) for each in run(team.team())] == [("alice", "ending")]


def test_an_oldest_epoch_comes_with_a_warning(own, monkeypatch, caplog):
    committee, liar = witnessed(own)
    records = [
        SimpleNamespace(epoch=2, created_at=0, state="active"),
        SimpleNamespace(epoch=1, created_at=0, state="retired"),
    ]
    monkeypatch.setattr("keyquorum.secrets.epochs.all_epochs", AsyncMock(return_value=records))
    fork(committee, liar)
    epochs = SecretEpochs(
        liar.session(own.hospital),
        SimpleNamespace(owner="hospital", key_id="key-1", name="secrets"),
        own.hospital.identity.public,
    )
    with pytest.raises(KeyquorumError):
        run(epochs.set_oldest(2))
    caplog.clear()
    assert run(epochs.state()).oldest == 2
    assert "may never take effect (cipher hospital/key-1/secrets)" in caplog.text


def test_a_revoked_owner_comes_with_a_warning(own, caplog):
    committee, liar = witnessed(own)
    fork(committee, liar)
    entry = {"target": "owner", "subject": own.hospital.identity.public.fingerprint, "reason": "stolen", "at": 1}
    run(liar.enter(own.operators_sign("revocations", {"revoked": [entry], "lifted": []})))
    run(liar.changes().about_owner("hospital"))
    assert "It may still work" in caplog.text


def test_the_status_names_who_does_not_confirm_an_end(tmp_path):
    with closing(World(tmp_path)) as world:
        committee, liar = witnessed(world)
        thing, identity = world.add_grant(world.add_data()), world.hospital.identity
        vouch(committee, keys=["w1"])
        fork(committee, liar)
        end = Withdrawal(owner="hospital", identity=identity.public, ends=(thing.grant.id,))
        run(liar.enter(owners_change(committee, identity, end)))
        found = world.status()[thing.subject.id]
        assert (found.state, found.unconfirmed_by) == ("ended", ("ch-1",))
        assert "Not confirmed by ch-1" in found.next_step


def test_a_data_sets_name_comes_with_a_warning(own, caplog):
    committee, liar = witnessed(own)
    fork(committee, liar)
    header = own.sealed(name="new")
    with pytest.raises(UnavailableError, match="not committed yet"):
        run(liar.listing(own.hospital).name(header))
    run(require_meant(liar.session(own.hospital), header))
    assert "may never take effect (data-set hospital/new)" in caplog.text


def test_a_transfer_waits_until_the_revocation_of_its_heir_is_certain(tmp_path):
    scene = Scene(tmp_path / "c")
    with closing(scene.committee):
        committee, liar = witnessed(scene)
        scene.announce()
        vouch(committee, keys=["w1"])
        fork(committee, liar)
        run(liar.enter(scene.revocation(scene.bob)))
        methods = client(committee, liar.names)
        assert [each.state for each in run(methods.owner("hospital")).transfers] == ["waiting"]
        vouch(committee, keys=["w1"])
        assert run(methods.owner("hospital")).transfers == ()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removes", [False, True])
def test_a_grant_stands_against_a_refusal_until_its_end_is_certain(tmp_path, removes):
    def end():
        with revocation_report() as report:
            run(listing.remove(data.header, by_name=True) if removes else listing.end(report, [grant.id], "it"))

    with closing(World(tmp_path)) as world:
        committee, liar = witnessed(world)
        grant, listing = world.add_grant(data := world.add_data()).grant, liar.listing(world.hospital)
        vouch(committee, keys=["w1"])
        fork(committee, liar)
        with pytest.raises(KeyquorumError, match="not committed"):
            end()
        assert [each.id for each in run(listing.grants_to("data-0", "alice"))] == [grant.id]
        vouch(committee, keys=["w1"])
        assert run(listing.grants_to("data-0", "alice")) == []
