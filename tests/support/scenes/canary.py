"""A committee with a real key and a canary key, an owner for each, and the requests that a drill would send."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keyquorum_core import derivation
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.derivation import Combiner
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.release.protocol import ReleaseEntry, open_share
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_custodian.trust.owners import add_owner
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.custodian import Committee, save_keys
from tests.support.samples.snapshots import snapshot

FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))
CANARY, REAL = "canary", "canary-not"
DRILL = "0d" * 16


def _found(folder: Path, clock: Callable[[], float]) -> tuple[Committee, LoadedKeys]:
    committee = found_committee(folder, FIVE, {"at_least": 3}, clock=clock)
    drill = save_keys(folder, "drill", "owner")
    for name in committee.ids:
        add_owner(committee.directory(name) / "owners", (folder / "drill.pub.json").read_bytes(), canary=True)
    committee.generate(REAL)
    committee.generate(CANARY, policy=KeyPolicy(canary=True))
    committee.close()
    return committee, drill


@dataclass
class CanaryScene:
    """The committee and its owners. ``drill`` is the drill owner, whom every custodian knows with ``--canary``."""

    committee: Committee
    clock: Any
    drill: LoadedKeys

    @classmethod
    def build(cls, folder: Path, *, real_time: bool = False) -> CanaryScene:
        clock: Callable[[], float] = time.time if real_time else Clock()
        saved = snapshot(_found, real_time)
        if not saved.is_built:
            saved.value = _found(saved.folder, clock)
        original, drill = saved.value
        committee = original.copy(folder, clock)
        committee.open_all()
        return cls(committee, clock, drill)

    def request(self, key_id: str = CANARY, owner: LoadedKeys | None = None, epoch: int = 1) -> ReleaseRequest:
        """Return an owner's request for a new job's key. The default is the owner that ``key_id`` is meant for."""
        asks = owner or (self.drill if key_id == CANARY else self.committee.owner)
        signed = self.committee.manifest(
            key_id,
            epoch,
            owner=asks.name,
            owner_identity=asks.identity.public,
            owner_hpke=asks.recipient.public,
        )
        payload = manifests.payload(signed)
        leaf = ReleaseEntry(
            job_id=manifests.job_id(payload),
            manifest_sha256=manifests.subject(payload).hex(),
            recipient="owner",
            recipient_sha256=hashlib.sha256(asks.recipient.public).hexdigest(),
            evidence_sha256=ReleaseEntry.NO_EVIDENCE,
            key_id=key_id,
            epoch=epoch,
            time=int(self.clock()),
            development=False,
        )
        envelope = manifests.sign_manifest(signed, asks.identity)
        return self.committee.logged(ReleaseRequest(envelope, b"", leaf.to_bytes()))

    def release(
        self, request: ReleaseRequest, key_id: str = CANARY, epoch: int = 1
    ) -> tuple[derivation.Combination, dict[str, KeyquorumError]]:
        """Ask all custodians. Return what the owner combines from their answers, and the refusals by custodian."""
        asks = self.drill if key_id == CANARY else self.committee.owner
        leaf = ReleaseEntry.parse(request.leaf)
        payload = manifests.open_manifest(request.manifest, asks.identity.public)[1]
        combiner = Combiner(self.committee.quorum, derivation.context(key_id, epoch, "job", manifests.subject(payload)))
        refusals: dict[str, KeyquorumError] = {}
        for name, node in self.committee.nodes.items():
            try:
                answer = node.gate.release(request)
            except KeyquorumError as error:
                refusals[name] = error
            else:
                opened = open_share(answer, asks.recipient, leaf.hash(), self.committee.quorum)
                combiner.add(name, opened.contributions)
        return combiner.conclude(require_confirmed=False), refusals
