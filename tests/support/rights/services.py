"""Owners of services in a running cluster."""

import os
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.api.requests.jobs import JobRequests
from keyquorum_core.changes.owners import ListedService, ServiceValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_gpu_worker.services.lease_confirmation import require_standing
from tests.support.agents import describe
from tests.support.bed.cluster import fails
from tests.support.keys.invented_epochs import WorkerLink
from tests.support.scenes.changes import acceptance, owners_change


class Owners:
    """Alice is the present owner. The custodians' keys end each waiting period at once."""

    def __init__(self, scene):
        self.scene, self.committee, self.alice = scene, scene.committee, scene.committee.owner
        self._revocations = None

    def new(self, name):
        return replace(self.alice, name=name, identity=Identity.generate())

    async def enter(self, *contents):
        for each in contents:
            await self.scene.running.server.changes.enter(each)
        await self.scene.running.server.changes.take_offers(decide=True)

    async def transfer(self, giver, heir, *, by_operators=False):
        committee, now = self.committee, int(time.time())
        value = OwnerTransfer(
            giver.name, giver.identity.public, heir.name, heir.identity.public.fingerprint, by_operators
        )
        signer = committee.operator if by_operators else giver
        content = sign_bulletin(value.change(committee.roster, now), [signer.identity])
        digest, quorum = name_of(content).digest, [node.identity for node in committee.nodes.values()][:2]
        words = [Waited(digest, each.public.fingerprint).sign(each, committee.roster, now) for each in quorum]
        await self.enter(content, acceptance(committee, heir, content), *words)

    async def revoke(self, keys, how="revoked"):
        now, before = int(time.time()), self._revocations
        entry = {"target": "owner", "subject": keys.identity.public.fingerprint, "reason": "stolen", "at": now}
        body = {"revoked": [], "lifted": [], how: [entry]}
        place = {"cluster_id": self.committee.roster.cluster_id, "replaces": before.digest if before else ""}
        self._revocations = Bulletin("demo", "revocations", 2 if before else 1, now, now + 9999, body, **place)
        await self.enter(sign_bulletin(self._revocations, [self.committee.operator.identity]))

    async def service(self, signer, owner="alice", *, listed=True, entered=True, name="model"):
        now, subject, identity = int(time.time()), os.urandom(32), signer.identity.public
        if listed and entered:
            services = (ListedService(revocation_id(subject), now + 9999),)
            value = ServiceValue(owner=owner, identity=identity, name=name, services=services)
            await self.enter(owners_change(self.committee, signer.identity, value))
        service = SimpleNamespace(name=name, listed=listed)
        return SimpleNamespace(owner=owner, owner_identity=identity, issued_at=now, service=service), subject

    def gate_serves(self, service):
        node, manifest = self.committee.nodes["ch-1"], service[0]
        try:
            node.control.require(
                lambda names: names.require_signature(
                    manifest.owner, manifest.owner_identity, node.revocations.current()
                )
            )
            node.gate.checks.rights.require_service(*service)
        except KeyquorumError:
            return False
        return True

    async def expect(self, service, *, runs):
        assert self.gate_serves(service) is runs
        asked = require_standing(WorkerLink(self.scene), self.committee.roster, *service)
        await (asked if runs else fails(Reason.NO_QUORUM, asked))


@pytest.fixture
def owners(running_cluster):
    return Owners(running_cluster)


TERMS = {"key": "key-1", "until": "1h"}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The coordinator stores this service without a look at the policies."""
    monkeypatch.setattr(JobRequests, "require_releasable", AsyncMock())
    return describe(tmp_path / "model", "model")
