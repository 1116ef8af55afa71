"""Tests ceremonies with a custodian process whose seeds are keys inside a PKCS#11 module. A coordinator runs them."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import grpc.aio
import pytest

from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import open_keystore
from tests.support.bed.committee import found_committee
from tests.support.bed.founding import found_ledger
from tests.support.ceremonies import approve, order
from tests.support.custodian import (
    PASSPHRASE,
    THREE,
    CustodianProcess,
    custodian_command,
    start_custodian_process,
)
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm
from tests.support.scenes.ceremony_scene import CeremonyScene

pytestmark = [pytest.mark.slow, needs_softhsm]
ME = "ch-1"


class Scene(CeremonyScene):
    """A ceremony scene in which ``ME`` runs as a separate process."""

    process: CustodianProcess | None = None

    async def up(self, name: str) -> None:
        if name == ME:
            folder = self.committee.directory(ME)
            self.process = await asyncio.to_thread(start_custodian_process, folder, PIN)
        else:
            await super().up(name)

    async def down(self, name: str) -> None:
        if name == ME:
            process, self.process = self.process, None
            assert process is None or await asyncio.to_thread(process.stop) == 0
        else:
            await super().down(name)

    async def repair_when_caught_up(self) -> None:
        """``ME`` refuses its repair until it has read what was committed while it was offline."""
        plan = await self.plan(CeremonyKind.REPAIR, target=ME)
        async with asyncio.timeout(30):
            while True:
                try:
                    await self.run(plan)
                    return
                except grpc.aio.AioRpcError as error:
                    if "LEDGER_UNWITNESSED" not in error.details():
                        raise
                await asyncio.sleep(0.2)

    async def stop(self) -> None:
        await self.down(ME)
        await super().stop()


def command(scene: Scene, *arguments: str) -> dict[str, object]:
    where = ["--dir", str(scene.committee.directory(ME)), "--json"]
    done = custodian_command(*arguments, *where)
    assert done.returncode == 0, (done.stdout, done.stderr)
    found: dict[str, object] = json.loads(done.stdout)
    return found


async def test_it_generates_rotates_is_repaired_and_destroys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(self: Tending) -> None:
        """Do nothing: the test itself orders the ceremonies that are due."""

    monkeypatch.setattr(Tending, "forever", never)
    soft = a_token()
    committee = found_committee(tmp_path / "custodians", (*THREE, ("se-1", "SE")), {"at_least": 2})
    config = committee.directory(ME) / "custodian.toml"
    config.write_text(config.read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{MODULE}"'))
    store = open_keystore(load_config(config.parent), PASSPHRASE)
    reseal(store, TokenWrapping(Pkcs11Token.open(MODULE, PIN, soft.label), SealingScheme.PKCS11_SEEDS))
    store.close()

    def in_token() -> int:
        token = Pkcs11Token.open(MODULE, PIN, soft.label)
        try:
            return len(token.seeds(f"keyquorum seed {ME}"))
        finally:
            token.close()

    scene = Scene(committee, tmp_path / "coordinator")
    await scene.start()
    try:
        await found_ledger(scene.running)
        assert in_token() == 3
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        assert in_token() == 6

        await scene.down(ME)
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        assert [each.stale for each in await scene.epochs()] == [[ME], [], []]
        await scene.up(ME)
        await scene.probe(ME)
        await scene.repair_when_caught_up()
        assert in_token() == 9
        assert [each.stale for each in await scene.epochs()] == [[], [], []]

        plan = await scene.plan(CeremonyKind.DESTROY, epoch=1)
        for name in committee.ids:
            if name != ME:
                approve(committee, name, order(committee, plan))
        running = asyncio.create_task(scene.run(plan))
        while not (waiting := (await asyncio.to_thread(command, scene, "approve"))["pending"]):
            assert not running.done()
        assert isinstance(waiting, list)
        await asyncio.to_thread(command, scene, "approve", waiting[0]["request_id"], "--yes")
        await running
        assert in_token() == 6
    finally:
        await scene.stop()
    committee.secrets[ME] = PIN
    node = committee.open(ME)  # each seed is checked against the certificate again
    assert [(held.epoch, len(held.indices)) for held in node.epochs.all()] == [(2, 3), (3, 3)]
    committee.close()
