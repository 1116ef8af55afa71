"""Sealing keys and data sets of custodians in this process."""

# mypy: ignore-errors

import asyncio
import copy
import hashlib
import secrets
from dataclasses import replace

from keyquorum.data.sealed.sealing import describe
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.parts import DataInput, DataSetParts
from keyquorum_core.datasets.sealing_key import assemble
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.key_request import peek_request, sign_key_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.metrics import CustodianMetrics
from keyquorum_custodian.server.calls.services import CustodianService
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import found_committee
from tests.support.custodian import THREE, save_keys
from tests.support.samples.snapshots import snapshot
from tests.support.scenes import gate
from tests.support.scenes.changes import owners_change


def service_of(node):
    """The calls that this custodian's server answers."""
    return CustodianService(node, CustodianMetrics(node.config.id, node.config.jurisdiction))


def offers_of(committee, key_id="key-1", epoch=1):
    offers = {}
    for name, node in committee.open_all().items():
        answer = asyncio.run(service_of(node).Endorse(EndorseRequest(key_id=key_id, epoch=epoch), None))
        offers[name] = answer.endorsement, list(answer.public_keys)
    return offers


def sealing_key_of(committee, key_id="key-1", epoch=1):
    offers = offers_of(committee, key_id, epoch)
    return assemble(committee.roster_envelope, key_id, epoch, offers, int(committee.clock()))


def key_request(committee, asked, owner):
    """A release request for an owner's key request."""
    envelope = sign_key_request(asked, owner.identity)
    job, recipient = peek_request(envelope).binding(), hashlib.sha256(asked.owner_hpke).hexdigest()
    leaf = {"job_id": job.job_id, "manifest_sha256": job.subject.hex(), "recipient_sha256": recipient}
    other = sign_manifest(committee.manifest(key_id=asked.key_id, epoch=asked.epoch), committee.owner.identity)
    return replace(committee.owner_request(other, **leaf), manifest=envelope)


SECRET = bytes(range(32))
FIVE = (*THREE, ("de-1", "DE"), ("se-1", "SE"))


class Scene:
    """A hospital's data set, and jobs of alice. Grants are in no list, like those of release 0.2.

    What :meth:`build` makes is a snapshot. Each scene opens its own copy of it.
    """

    found = staticmethod(found_committee)

    def __init__(self, folder, custodians=FIVE, needed=3):
        saved = snapshot(type(self).build, self.found, tuple(custodians), needed)
        if not saved.is_built:
            original = copy.copy(self)
            original.build(saved.folder, custodians, needed)
            original.committee.close()
            saved.value = original
        vars(self).update(vars(saved.value))
        self.committee = self.committee.copy(folder, copy.copy(self.committee.clock))
        self.node = self.committee.open_all()["ch-1"]
        self.worker = RecipientKey.generate()
        self.evidence = self.committee.evidence(self.worker, Identity.generate())

    def build(self, folder, custodians, needed):
        self.committee = self.found(folder, custodians, {"at_least": needed}, clock=Clock())
        for name in self.committee.ids[7:]:  # a checkpoint has room for seven cosigners
            del self.committee.ledger.witnesses[name]
        self.hospital = save_keys(folder, "hospital", "owner")
        for name in self.committee.ids:
            add_owner(self.committee.directory(name) / "owners", (folder / "hospital.pub.json").read_bytes())
        self.committee.open_all()
        self.committee.generate()
        self.to = sealing_key_of(self.committee)
        self.header = self.sealed()

    def sealed(self, owner=None, to=None, **about):
        owner = owner or self.hospital
        described = replace(describe(self.to, owner, "cohort", "personal"), **about)
        return make_header(described, SECRET, to or self.to, owner.identity)

    def grant(self, header=None, **changes):
        grant = Grant((header or self.header).digest, "alice", START, START + 60, secrets.token_hex(16))
        return replace(grant, **changes).sign(self.hospital.identity)

    def job(self, header=None, options=(), **changes):
        data = {"/data": (header or self.header).digest}
        return self.committee.manifest(options=JobOptions(**{"data": data, **dict(options)}), **changes)

    def request(self, header=None, grant=None, job=None, **leaf):
        header = header or self.header
        job = job or self.job(header)
        envelope = sign_manifest(job, self.committee.owner.identity)
        request = self.committee.worker_request(self.evidence, envelope, **{"data": job.options.data_sets, **leaf})
        return replace(request, data=(DataInput(header.encoded, self.grant(header) if grant is None else grant),))

    def answers(self, request, names, shown=None):
        committee, parts = self.committee, DataSetParts(shown or request.data)
        binding = peek_request(request.manifest).binding()
        answers = Answers(
            binding, committee.roster, committee.quorum, self.worker, "worker", clock=committee.clock, parts=parts
        )
        answers._leaf = request.leaf, ReleaseEntry.parse(request.leaf).hash()
        for node in map(committee.nodes.get, names):
            answers.take(node.gate.release(request), node.windows.current().statement)
        return answers

    def refuses(self, request, reason, check="data"):
        return gate.refused(self.node, request, check, Reason(reason))


class ListingScene(Scene):
    """The hospital lists each grant in the ledger, as its client does. A grant replaces the previous one."""

    def grant(self, header=None, **changes):
        header, committee = header or self.header, self.committee
        changes = {"listed": True, "to_identity": committee.owner.identity.public.fingerprint} | changes
        grant = super().grant(header, **changes)
        about = {"owner": "hospital", "identity": self.hospital.identity.public, "name": header.description.name}
        value = DataSetValue(**about, digest=header.digest, grants=(ListedGrant.of(Grant.peek(grant)),))
        committee.commit(owners_change(committee, self.hospital.identity, value))
        return grant
