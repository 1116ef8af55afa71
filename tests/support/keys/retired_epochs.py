"""Jobs that outlast their epoch."""

from __future__ import annotations

import dataclasses
import io

from keyquorum.data.key_requests import derive
from keyquorum_coordinator.jobs.stored.ledger_entries import submission_entry
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import manifest as manifests
from keyquorum_custodian.decide.release.request import FirstEntry
from tests.support.bed.cluster import ABOUT, call_newest, connect, fails
from tests.support.client_world import job_folder

DAY = 86400


class Job:
    """A job whose ``job.submitted`` leaf is in the ledger, with the time ``written`` in it."""

    def __init__(self, committee, *, written=0, **changes):
        now = int(committee.clock())
        manifest = committee.manifest(**{"not_after": now + 29 * DAY, **changes})
        self.committee = committee
        self.envelope = manifests.sign_manifest(manifest, committee.owner.identity)
        self.leaf = submission_entry(manifest, manifests.payload(manifest), written or now).to_bytes()
        self.index = committee.ledger.append(self.leaf).index

    def request(self, worker=None):
        """A release to the owner or to a worker, with the job's first leaf as the coordinator shows it."""
        committee = self.committee
        if worker is None:
            request = committee.owner_request(self.envelope)
        else:
            request = committee.worker_request(committee.evidence(*worker), self.envelope, worker[1])
        return dataclasses.replace(request, first=FirstEntry(self.leaf, committee.ledger.inclusion(self.index)))


def pass_time(committee, seconds):
    """Advance the clock by ``seconds``, and then by one more second.

    After each step, the open custodians learn that a quorum cosigned the ledger.
    """
    for step in (seconds, 1):
        committee.clock.now += step
        committee.ledger.append(b"another leaf")
        committee.ledger.bring(*(node.witness for node in committee.nodes.values()))


def stop(committee, *names):
    for name in names:
        committee.nodes.pop(name).close()


def served(committee, request):
    """The custodians that answer; the others refuse because of the epoch's state."""
    refusals = {}
    for name, node in committee.nodes.items():
        try:
            node.gate.release(request)
        except KeyquorumError as error:
            refusals[name] = error
    assert {(each.reason, each.details["check"]) for each in refusals.values()} <= {(Reason.KEY_STATE, "start")}
    return committee.nodes.keys() - refusals.keys()


async def refuses_new_work_under_epoch_1(scene, monkeypatch, folder):
    """Epoch 1 of ``key-1`` is retired, and the coordinator calls it the newest one."""
    call_newest(scene, monkeypatch, 1)
    async with connect(scene) as client:
        await fails(Reason.EPOCH, client.encrypt("key-1", io.BytesIO(b"new"), io.BytesIO(), **ABOUT))
        await fails(Reason.EPOCH, client.data_key("key-1", **ABOUT))
        await fails(Reason.EPOCH, client.key_export("key-1"))
        await fails(Reason.EPOCH, client.submit(job_folder(folder / "job"), key="key-1"))
        assert (await client.key("key-1", 1)).state == "retired"
        scene.wire.rewrite("Keys/ListEpochs", lambda answer: answer.Clear())
        await fails(Reason.EPOCH, client.key_epochs("key-1"))
        asking = derive(client._session, "data", "x", key="key-1", export_control="", epoch=1, new_data=True, **ABOUT)
        await fails(Reason.KEY_STATE, asking)
