"""A running cluster in which some custodians put false dates into their cosignatures."""

import re
import time
from contextlib import asynccontextmanager

from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.clock import Clock
from tests.support.bed.cluster import next_roster
from tests.support.bed.committee import found_committee
from tests.support.logs.witnesses import outcomes
from tests.support.scenes.coordinator import Owner, Running


@asynccontextmanager
async def with_false_dates(folder, custodians, rule, shifts, *, ahead=0, max_age=600, add_witness=None):
    """``shifts`` has the seconds that each malicious custodian adds to its dates, and a test may change them.

    The custodians' clock stands still, and that of the coordinator is ``ahead`` of it. ``add_witness`` is a coroutine
    function that gets the committee, and returns an independent witness for the second roster.
    """
    clock = Clock()
    clock.now = int(time.time())
    committee = found_committee(folder / "custodians", custodians, rule, clock=clock)
    for name in committee.ids:
        path = committee.directory(name) / "custodian.toml"
        path.write_text(re.sub(r"(?<=max_cosignature_age = )\d+", str(max_age), path.read_text()))
    async with with_coordinator(committee, folder / "coordinator") as scene:
        await scene.generate()
        if add_witness:
            await next_roster(scene, witnesses=(await add_witness(committee),))
        await scene.running.stop()
        if not add_witness:  # a witness has the real time
            clock.now += max_age + 1  # the true cosignatures of the founding no longer count
        for name in shifts:
            cosigner = committee.nodes[name].witness._cosigner
            cosigner.cosign = lambda tree, now, name=name, cosign=cosigner.cosign: cosign(tree, now + shifts[name])
        scene.running = await Running.again(scene.running.config, committee, clock=lambda: clock() + ahead)
        await scene.running.server.sequencer.writable()
        yield scene


async def release(scene):
    """Submits and opens a job. Returns the kind of each custodian's answer."""
    keys, alice = scene.committee.owner, scene.running.caller("owner", "alice")
    owner, now = Owner(keys.name, keys.identity, keys.recipient), scene.committee.clock()
    job, manifest = owner.manifest(key_id="key-1", issued_at=now - 10)
    await alice.jobs.Submit(pb.SubmitRequest(manifest=manifest))
    return outcomes(await alice.open(job))
