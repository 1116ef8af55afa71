"""Founds a cluster whose coordinator a test has started with its own settings or databases."""

from keyquorum_protos.v1.coordinator_pb2 import RunCeremonyRequest


async def found_ledger(running):
    """Enters the founding documents into the coordinator's empty ledger, and generates ``key-1``.

    The committee is from ``found_committee``, and has left its ledger to the coordinator.
    """
    committee, config, changes = running.committee, running.config, running.server.changes
    await changes.enter(config.path(config.roster).read_bytes())
    await changes.take_offers(decide=True)
    for name in ("policy.json", "reference-values.json", "inventory.json"):
        await changes.enter((committee.folder / name).read_bytes())
    await changes.enter((config.directory / config.bulletins / "policy.json").read_bytes())
    request = RunCeremonyRequest(plan=committee.sign_plan(committee.plan("key-1")))
    steps = [event.step async for event in running.caller("operator", "olga").keys.RunCeremony(request)]
    assert steps[-1] == "done"
