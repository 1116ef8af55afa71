"""The setup for drill tests: real custodians, a coordinator with a drill identity, a canary key and a real key."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

from keyquorum_coordinator.admin.drills.engine import DrillEngine, TimelineEvent
from keyquorum_coordinator.admin.drills.identity import DRILL_PUBLIC, load_drill_key
from keyquorum_coordinator.admin.drills.rehearsal import Order
from keyquorum_coordinator.config import load_config
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.drill_report import DrillReport
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.trust.owners import add_owner
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import enter_roster, start_again
from tests.support.bed.committee import found_committee
from tests.support.custodian import Committee
from tests.support.samples.snapshots import snapshot
from tests.support.scenes.ceremony_scene import CeremonyScene
from tests.support.vendor import known_rsa_keys

__all__ = ["CANARY", "FIVE", "REAL", "DrillScene", "drill_documents", "open_drills"]

FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))
CANARY, REAL = "canary", "real"


class DrillScene(CeremonyScene):
    """A committee of five, any three of which are a quorum."""

    @property
    def drills(self) -> DrillEngine:
        return self.running.server.drills

    @property
    def keys(self) -> LoadedKeys:
        keys = load_drill_key(self.running.config.directory)
        assert keys is not None
        return keys

    async def drill(self, kind: str, key_id: str = CANARY, documents: tuple[bytes, bytes] = (b"", b"")) -> DrillReport:
        """Run a drill to its end and return its report."""
        events = await self.follow(Order(secrets.token_hex(16), kind, key_id, *documents))
        return DrillReport.verify(events[-1].report, self.keys.identity.public)

    async def follow(self, order: Order) -> list[TimelineEvent]:
        async with aclosing(self.drills.run(order)) as events:
            return [event async for event in events]


def drill_documents(committee: Committee, keys: LoadedKeys, version: int = 1) -> tuple[bytes, bytes]:
    """Return the two signed documents of a *revocation* drill: one revokes the drill owner, the other lifts that."""
    now = int(time.time())
    entry = {"target": "owner", "subject": keys.identity.public.fingerprint, "reason": "a drill", "at": now}

    def signed(number: int, replaces: str, **body: object) -> bytes:
        members = {"revoked": [], "lifted": [], **body}
        place = {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
        bulletin = Bulletin(committee.cluster, REVOCATIONS.name, number, now - 5, now + 3600, members, **place)
        return sign_bulletin(bulletin, [committee.operator.identity])

    newest = next(iter(committee.nodes.values())).changes.newest(Topic(REVOCATIONS.name))
    revocation = signed(version, newest.digest if newest else "", revoked=[entry])
    return revocation, signed(version + 1, name_of(revocation).digest, lifted=[entry])


async def _found(folder: Path) -> Committee:
    committee = found_committee(folder / "committee", FIVE, {"at_least": 3})
    async with with_coordinator(committee, folder / "coordinator") as scene:
        public = (scene.running.config.directory / DRILL_PUBLIC).read_bytes()
        for name in committee.ids:
            add_owner(committee.directory(name) / "owners", public, canary=True)
        await scene.generate(REAL)
        await scene.generate(CANARY, policy=KeyPolicy(canary=True, retain_seconds=0))
        scene.approve()
    return committee


@asynccontextmanager
async def open_drills(folder: Path) -> AsyncIterator[DrillScene]:
    """Runs a snapshot's copy. Every custodian knows the drill owner, for canary keys only."""
    saved = snapshot(_found)
    if not saved.is_built:
        saved.value = await _found(saved.folder)
    saved.copy_to(folder)
    scene = DrillScene(saved.value.at(folder / "committee"), folder / "coordinator")
    await start_again(scene, load_config(scene.folder))
    try:
        await enter_roster(scene)
        with known_rsa_keys():
            yield scene
    finally:
        await scene.stop()
