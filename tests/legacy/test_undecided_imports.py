"""Promise: new work under an epoch from before the upgrade waits for a decided import."""

import pytest

from keyquorum.cluster import keys
from keyquorum.cluster.progress import silent
from keyquorum.jobs.methods import read_folder
from keyquorum.jobs.packed import packing
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import RELEASE, peek_roster
from keyquorum_custodian.server.calls.statements import state
from tests.support.bed import cluster as bed
from tests.support.bed.cluster import connect
from tests.support.ceremonies import Make, certificate_of, refused
from tests.support.client_world import job_folder
from tests.support.keys.epochs import ROTATED, epochs
from tests.support.legacy.committees import keep_back_the_list_of, open_older_committee
from tests.support.legacy.false_imports import import_in_fork
from tests.support.legacy.older_cluster import older
from tests.support.logs.continuations import shown
from tests.support.logs.roster_decisions import cut_off
from tests.support.scenes.changes import let_ledger_decide, show
from tests.support.scenes.transitions import add_witness, enter_offers, next_roster, vouch

__all__ = ["older"]
pytestmark = pytest.mark.slow
PAUSES = keys._IMPORT_RETRIES


@pytest.mark.quick
def test_a_fork_confirms_no_retired_epoch(tmp_path, tmp_path_factory, monkeypatch):
    def echoed(_, question):
        said = state(c.nodes["ch-1"], question)
        return {name: said.sign(c.nodes[name].identity) for name in ("ch-1", *c.ids[2:4])}

    with open_older_committee(tmp_path, 5) as (c, _):
        make, retired = Make.rotate(c, "key-1").confirm(), certificate_of(c, "key-1", 1)[1]
        for name in c.ids[2:]:
            c.nodes[name].ceremonies.activate(make.plan.ceremony_id, make.certificate)
        let_ledger_decide(c)
        next_roster(c, witnesses=(add_witness(c),))
        show(c)
        enter_offers(c, *c.ids[:2])
        show(c)
        fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
        assert epochs(c, c.ids[-1]) == ROTATED
        import_in_fork(c, fork, stolen, f"key-1/1/{retired.digest}/held")
        fork.enter(c.roster_envelope)
        vouch(c, ["ch-1"], log=fork)
        c.roster, node = peek_roster(c.roster_envelope), c.nodes["ch-1"]
        monkeypatch.setattr(f"{shown.__module__}.signed_statements", echoed)
        ended = []
        assert shown(c, retired, lambda _, epoch, __: ended.append(epoch)) == "unconfirmed"
        assert retired.plan.epoch - 1 not in ended
        refused(Reason.NO_QUORUM, node.older_epochs.require_confirmed, node.epochs.active("key-1", 1))


async def test_a_packed_job_waits_for_the_import(older, tmp_path, monkeypatch):
    async def then_import(*given, **named):
        found = await honest(*given, **named)
        await older.running.server.changes.take_offers(decide=True)
        return found

    honest, folder, file = keys.get_key, read_folder(job_folder(tmp_path / "job")), tmp_path / "job.kqj"
    async with connect(older) as client:
        to, owner = await client.key_export("key-1"), await client._session.unlocked("owner")
        job = packing.pack(folder, file, to, owner, None, silent, tmp_path / "job.key")
    with monkeypatch.context() as patch:
        keep_back_the_list_of(patch, "is-1")
        await bed.next_roster(older, oldest_release=RELEASE)
    monkeypatch.setattr(keys, "get_key", then_import)
    monkeypatch.setattr(keys, "_IMPORT_RETRIES", 1)
    async with connect(older) as client:
        assert (await client.submit_packed(file)).id == job


async def test_the_import_is_decided_while_a_client_waits_for_it(older, monkeypatch):
    with monkeypatch.context() as patch:
        keep_back_the_list_of(patch, "is-1")
        await bed.next_roster(older, oldest_release=RELEASE)
    await older.running.server.changes.take_offers()  # as the coordinator's own loop does
    monkeypatch.setattr(keys, "_IMPORT_RETRIES", PAUSES)
    async with connect(older) as client:
        assert (await client.key_export("key-1")).epoch == 1
        assert (await client.key("key-1")).state == "active"
