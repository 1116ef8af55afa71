"""Skipped rosters at a client, and rights across transitions under "3 of 5"."""

import itertools
from dataclasses import replace

import pytest

import keyquorum.aio
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.bed.cluster import ABOUT, connect, next_roster, running_cluster, scene
from tests.support.boards.profiles import copy_profile, program
from tests.support.custodian import PASSPHRASE
from tests.support.restores.custodians import ME, bring_back, offers, withdrawal
from tests.support.rights import counted_runs as test_counted_runs
from tests.support.scenes import transfers, transitions
from tests.support.scenes.changes import enter
from tests.support.scenes.restoring import back_up, wreck_and_restore
from tests.support.scenes.transitions import DAY, FIVE, add_witness, approve, asked, knowing_decided, serving, vouch

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def skip_a_roster(scene, client):
    await next_roster(scene)
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with connect(scene) as other:
        secret = await other.cipher("key-1", **ABOUT).encrypt(b"x")
        await other.encrypt("key-1", b"x", scene.committee.folder / "file", **ABOUT)
    await next_roster(scene, rule={"at_least": 3})
    copy_profile(scene, client)
    return secret


async def test_a_client_takes_no_false_roster_for_a_gap_and_a_new_one_names_the_missing_folder(scene):
    async with program(scene) as client:
        false = transitions.successor(scene.committee, expires_at=scene.committee.roster.expires_at + 7)
        secret = await skip_a_roster(scene, client)
        client.profile.follow_file()
        before = set(client.profile.earlier)
        client.profile.fill_gap([false])
        for junk in (b"", b"[" * 99999, b"\xff", b'{"payload":1}'):
            with pytest.raises(keyquorum.KeyquorumError):
                client.profile.fill_gap([junk])
        assert set(client.profile.earlier) == before
        assert await client.cipher("key-1", **ABOUT).decrypt(secret) == b"x"
        async with keyquorum.aio.connect(client.profile.path, passphrase=PASSPHRASE) as new:
            with pytest.raises(keyquorum.KeyquorumError, match="folder `rosters`"):
                await new.keys()


async def test_client_forgets_a_roster_that_the_fetched_ones_contradict(scene):
    await next_roster(scene)
    async with program(scene) as client:
        profile, true = client.profile, client.profile.roster
        profile._pin(false := replace(true, expires_at=true.expires_at + 1), b"", {})
        await skip_a_roster(scene, client)
        await client.status()
        assert (true.digest in profile.earlier, false.digest in profile.earlier) == (True, False)


@pytest.fixture(params=["no witness", "witness"])
def five(tmp_path, request):
    made = transfers.Scene(tmp_path / "cluster", FIVE, 3)
    c = made.committee
    if request.param == "witness":
        transitions.next_roster(c, witnesses=(add_witness(c),))
        made.passes(0)
    enter(c, *offers(c))
    yield made
    c.close()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("order", ["-".join(each) for each in itertools.permutations(["transfer", "log", "restore"])])
def test_five_keep_rights_through_transitions_in_any_order(five, order):
    c = five.committee
    ended, counted = five.listed(), five.listed(header=five.recoverable, runs=1)
    backup = back_up(c, ME)

    def run():
        five.passes(1)
        request = five.request(five.recoverable, counted, five.job(five.recoverable, key_id="key-2"))
        return five.outcome(test_counted_runs.enter(five, request))

    assert (five.uses(ended), run()) == ("ok", "ok")
    enter(c, withdrawal(five, ended))
    for step in order.split("-"):
        if step == "transfer":
            five.transfer(by_operators=True)
        elif step == "log":
            five.continues()
        else:
            bring_back(five, backup)()
            vouch(c)
            for node in c.nodes.values():
                if asked(node, "continuation"):
                    approve(node, "continuation")
            vouch(c)
            five.passes(1)
            for node in c.nodes.values():
                if asked(node, "lost-custodian"):
                    approve(node, "lost-custodian")
        five.passes(1)
        enter(c, *offers(c))
        assert serving(c) == set(c.ids), str((vouch(c), five.node.commits.warnings()))
        assert (five.uses(ended), run()) == (Reason.REVOKED, Reason.GRANT)
    assert five.asks(five.hospital) == Reason.SIGNATURE
    assert (five.asks(five.heir, five.header), five.asks(five.heir, five.recoverable)) == (Reason.POLICY, "ok")


HONEST, BEHIND, LIARS = ["ch-2", "is-1"], ["ch-1"], ["jp-1", "no-1"]


def decided_behind_its_back(five, content):
    """Returns the fork in which the liars keep ch-1."""
    c = five.committee
    fork = c.ledger.fork(c.ledger.size)
    c.ledger.enter(content)
    vouch(c, HONEST, keys=[*LIARS, *(each.name for each in c.roster.independent)])
    assert knowing_decided(c, content) == set(HONEST)
    return fork


@pytest.mark.sampled(1)
def test_five_give_an_heir_nothing_in_a_fork_without_the_cancellation(five):
    c = five.committee
    five.announce()
    cancel = OwnerTransfer("hospital", five.hospital.identity.public).change(c.roster, c.clock.now)
    five.passes(transfers.PERIOD)
    words = five.offers()
    c.ledger = decided_behind_its_back(five, sign_bulletin(cancel, [five.hospital.identity]))
    enter(c, *words, names=BEHIND, cosigners=BEHIND + LIARS)
    assert five.node.control.is_retired(five.hospital.identity.public)
    with pytest.raises(keyquorum.KeyquorumError, match="LEDGER_UNWITNESSED"):
        five.node.control.identity("hospital")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("trick", ["roster", "log", "restore"])
def test_five_let_no_transition_keep_a_fork_alive(five, trick):
    c, grant = five.committee, five.listed()
    backup = back_up(c, ME)
    c.ledger = decided_behind_its_back(five, withdrawal(five, grant))
    keys, cosigners = list(LIARS), BEHIND
    if trick == "log":  # witnesses cosign any new log
        transitions.continue_log(c, c.ledger.checkpoint().checkpoint, c.ledger.contents)
        keys, cosigners = [*LIARS, *(each.name for each in c.roster.independent)], BEHIND + HONEST
    elif trick == "roster":
        transitions.next_roster(c, witnesses=(add_witness(c, "w2"),))
        keys.append("w2")
    else:
        missed, envelope = f"rosters/{c.roster.version}.json", c.roster_envelope
        wreck_and_restore(c, ME, backup)
        (c.directory(ME) / missed).write_bytes(envelope)
        c.ledger.enter(c.roster_envelope)
        c.open(ME, shown=False)
    for _ in range(3):
        c.clock.now += DAY // 2
        vouch(c, cosigners, keys=keys)
        for name, kind in itertools.product(cosigners, ["continuation", "lost-custodian", "restore"]):
            if asked(c.nodes[name], kind):
                approve(c.nodes[name], kind)
    assert c.nodes[ME].reader.read == c.ledger.size
    assert not serving(c, cosigners)


@pytest.mark.sampled(1)
def test_five_keep_a_cancellation_after_a_fork_has_completed_the_transfer(five):
    c = five.committee
    transfer, true = five.announce(), c.ledger
    cancel = OwnerTransfer("hospital", five.hospital.identity.public).change(c.roster, c.clock.now)
    c.ledger = decided_behind_its_back(five, sign_bulletin(cancel, [five.hospital.identity]))
    c.clock.now += transfers.PERIOD
    lies = [word for name, word in zip(c.nodes, five.words_for(transfer), strict=True) if name in LIARS]
    enter(c, *five.node.waiting.offers(), *lies, names=BEHIND, cosigners=BEHIND + LIARS)
    assert five.node.control.is_retired(five.hospital.identity.public)
    c.ledger = true
    five.continues()
    enter(c, *offers(c))
    assert serving(c) == set(c.ids)
    assert five.asks(five.heir, five.header) != "ok"
    assert all(c.nodes[name].control.identity("hospital") == five.hospital.identity.public for name in HONEST)
