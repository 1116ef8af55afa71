"""Three custodians in this process, with data sets, grants and services: their status, and real requests to them."""

import asyncio
import hashlib
import secrets
from dataclasses import dataclass, replace
from types import SimpleNamespace

from keyquorum.admin.status.custodian_statements import StatusStatements
from keyquorum.admin.status.keys import KeysStatus
from keyquorum.admin.status.readiness import judge
from keyquorum.data.key_requests import make_request
from keyquorum.data.sealed.sealing import describe
from keyquorum_coordinator.jobs.stored.ledger_entries import submission_entry
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.owners import DataSetValue, ListedGrant, ListedService, ServiceValue, Withdrawal
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.transfers import OwnerTransfer, retired
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.entries.types import NO_POLICY, Run
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import Service, revocation_id
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.decide.release.request import FirstEntry
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.server.calls.advice import AdviceService
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_local.layout import SERVICES
from keyquorum_protos.v1 import coordinator_pb2, outlook_pb2
from keyquorum_runtime.readiness.verdicts import DryRuns
from keyquorum_runtime.rpc.changes import question_message
from tests.support import policies
from tests.support.ceremonies import Make
from tests.support.custodian import THREE, save_keys
from tests.support.data_sets import SECRET, Scene, key_request, sealing_key_of
from tests.support.scenes.changes import acceptance, enter, owners_change, show
from tests.support.scenes.transitions import continue_log, vouch

DAY = 86400
KEY = "key-1"
CLASSIFICATIONS = ("internal", "personal")
POLICY = (
    "".join(
        f'@id("{name}") permit (principal, action in [Action::"release", Action::"open"], resource)'
        f' when {{ resource.classification == "{name}" }};'
        for name in CLASSIFICATIONS
    )
    + '@id("keys") permit (principal, action == Action::"rotate", resource);'
    + SERVICES
)


@dataclass
class Thing:
    """A stored subject, as a coordinator has it."""

    subject: outlook_pb2.Subject
    inputs: tuple[DataInput, ...]
    header: object = None
    grant: Grant | None = None
    envelope: bytes = b""
    first: int = 0

    @property
    def documents(self):
        headers, grants = [each.header for each in self.inputs], [each.grant for each in self.inputs]
        handle = hashlib.sha256(self.subject.SerializeToString()).digest()[:16]
        return outlook_pb2.SubjectDocuments(handle=handle, manifest=self.envelope, headers=headers, grants=grants)


class World:
    """alice runs jobs and services, and the hospital has the data."""

    def __init__(self, folder):
        built = Scene(folder, THREE, 2)
        self.committee = committee = built.committee
        self.clock, self.hospital, self.alice = committee.clock, built.hospital, committee.owner
        self.epoch, self.to, self.version = 1, built.to, 1
        self.things, self.listed, self.revoked, self._services = [], {}, {}, {}
        self.heir = None
        """The keys that act for the hospital after its transfer, under the hospital's name."""
        self._cosigners = dict(committee.ledger.witnesses)
        self.give_policy(committee.ids)

    @property
    def nodes(self):
        return self.committee.nodes

    def close(self):
        for name in list(self.nodes):
            self.stop(name)

    # -- what people do ------------------------------------------------------------------------------------------------

    def stop(self, name):
        if name in self._services:
            self._services.pop(name)[1].close()
        self.nodes.pop(name).close()
        del self.committee.ledger.witnesses[name]

    def start(self, name):
        self.committee.ledger.witnesses[name] = self._cosigners[name]
        self.committee.open(name)
        show(self.committee)

    def wait(self, until):
        self.clock.now = until
        show(self.committee)

    def admit(self, custodian, owner):
        add_owner(
            self.committee.directory(custodian) / "owners", (self.committee.folder / f"{owner}.pub.json").read_bytes()
        )

    def give(self, names, kind, body, seconds=300 * DAY):
        """The admins of these custodians install an operators' document."""
        self.version += 1
        now, committee = int(self.clock()), self.committee
        document = Bulletin(
            "demo", kind, self.version, now, now + seconds, body, cluster_id=committee.roster.cluster_id
        )
        for name in names:
            self.nodes[name].bulletins.accept(sign_bulletin(document, [committee.operator.identity]))

    def give_policy(self, names, more="", seconds=300 * DAY, policy=POLICY):
        body = PolicyBundle.make("custodian", self.committee.ids, {"test.cedar": policy + more}).body()
        self.give(names, policies.POLICY_KIND, body, seconds)

    def revoke(self, names, target, subject, *, lift=False):
        self.revoked[target, subject] = not lift
        entries = {
            member: [
                {"target": kind, "subject": what, "reason": "a test", "at": 1}
                for (kind, what), state in sorted(self.revoked.items())
                if state is wanted
            ]
            for member, wanted in (("revoked", True), ("lifted", False))
        }
        self.give(names, "revocations", entries)

    def rotate(self):
        enter(self.committee, Make.rotate(self.committee, KEY).confirm().certificate)
        self.epoch += 1
        self.to = sealing_key_of(self.committee, KEY, self.epoch)

    def announce_transfer(self):
        """The hospital names bob as its heir, and bob accepts."""
        committee, bob = self.committee, save_keys(self.committee.folder, "bob", "owner")
        for name in committee.ids:
            self.admit(name, "bob")
        value = OwnerTransfer("hospital", self.hospital.identity.public, "bob", bob.identity.public.fingerprint)
        content = sign_bulletin(value.change(committee.roster, int(self.clock())), [self.hospital.identity])
        enter(committee, content, acceptance(committee, bob, content))
        return bob

    def transfer(self):
        """It takes no effect if too few custodians know the hospital, or if they have revoked it."""
        bob = self.announce_transfer()
        self.wait(self.clock.now + 7 * DAY)
        enter(self.committee, *(each for node in self.nodes.values() for each in node.waiting.offers()))
        if self.nodes["ch-1"].changes.committed(retired(self.hospital.identity.public.fingerprint)):
            self.heir = replace(bob, name="hospital")

    def continue_ledger(self):
        """A new log has the changes of the old one, and none of its other leaves."""
        old = self.committee.ledger
        while self._services:
            self._services.popitem()[1][1].close()
        continue_log(self.committee, old.checkpoint().checkpoint, old.contents)
        vouch(self.committee)
        for thing in self.things:
            thing.first = 0

    def add_data(self, classification="internal"):
        about = describe(self.to, self.hospital, f"data-{len(self.things)}", classification)
        header = make_header(about, SECRET, self.to, self.hospital.identity)
        subject = outlook_pb2.Subject(kind="data", id=header.digest, owner="hospital", name=about.name)
        subject.key_id, subject.epoch = KEY, self.epoch
        return self._add(Thing(subject, (DataInput(header.encoded),), header))

    def add_grant(self, data, seconds=30 * DAY, **limits):
        now, header = int(self.clock()), data.header
        limits |= {"to_identity": self.alice.identity.public.fingerprint, "listed": True}
        limits |= {"signer": self.heir.identity.public} if self.heir else {}
        grant = Grant(header.digest, "alice", now, now + seconds, secrets.token_hex(16), **limits)
        listed = self.listed[header.digest] = (*self.listed.get(header.digest, ()), ListedGrant.of(grant))
        self._change(self.hospital, DataSetValue, name=header.description.name, digest=header.digest, grants=listed)
        subject = outlook_pb2.Subject()
        subject.CopyFrom(data.subject)
        subject.MergeFrom(outlook_pb2.Subject(kind="grant", id=grant.id, grantee="alice", not_after=grant.not_after))
        return self._add(
            Thing(
                subject, (DataInput(header.encoded, grant.sign((self.heir or self.hospital).identity)),), header, grant
            )
        )

    def add_service(self, granted=None, seconds=30 * DAY, classification="internal"):
        name, now = f"service-{len(self.things)}", int(self.clock())
        about = replace(describe(self.to, self.alice, "service", classification), layout="job")
        options = JobOptions(
            service=Service(name=name, machines=({"sev-snp.image": "worker"},), listed=True),
            egress=("*",),
            sealed_key=make_header(about, SECRET, self.to, self.alice.identity).encoded,
            data={"/data": granted.header.digest} if granted else {},
        )
        signed = self.committee.manifest(
            epoch=self.epoch, options=options, not_after=now + seconds, classification=classification
        )
        payload = manifest.payload(signed)
        listed = ListedService(revocation_id(manifest.subject(payload)), signed.not_after)
        self._change(self.alice, ServiceValue, name=name, services=(listed,))
        first = self.committee.ledger.append(submission_entry(signed, payload, now, NO_POLICY).to_bytes()).index
        subject = outlook_pb2.Subject(kind="service", id=manifest.job_id(payload), owner="alice", name=name)
        subject.key_id, subject.epoch, subject.not_after = KEY, self.epoch, signed.not_after
        envelope, grant = manifest.sign_manifest(signed, self.alice.identity), granted and granted.grant
        return self._add(Thing(subject, granted.inputs if granted else (), None, grant, envelope, first))

    def withdraw(self, thing):
        if thing.subject.kind == "grant":
            self._change(self.hospital, Withdrawal, ends=(thing.grant.id,))
        else:
            self._change(self.alice, Withdrawal, service=thing.subject.name)

    def _change(self, owner, kind, **members):
        signer = self.heir if self.heir and owner is self.hospital else owner
        members |= {} if signer is owner else {"signer": signer.identity.public}
        value = kind(owner=owner.name, identity=owner.identity.public, **members)
        enter(self.committee, owners_change(self.committee, signer.identity, value))

    def _add(self, thing):
        self.things.append(thing)
        return thing

    # -- the status ----------------------------------------------------------------------------------------------------

    def answers(self):
        """A question, and what a coordinator would get for it: statements and attachments."""
        question, envelopes, attached = Question(secrets.token_hex(16), status=True, outlook=True), {}, {}
        documents = [each.documents for each in self.things]
        message = question_message(question)
        message.handles = b"".join(each.handle for each in documents)

        async def ask(name, node):
            if name not in self._services:
                verdicts = VerdictCache(node)
                self._services[name] = AdviceService(node, on_the_spot, verdicts), LedgerCopiesService(node, verdicts)
            advice, copies = self._services[name]
            lacks = await advice.ShowSubjects(outlook_pb2.ShowSubjectsRequest(handles=message.handles), None)
            shown = [each for each in documents if each.handle in lacks.missing]
            await advice.ShowSubjects(outlook_pb2.ShowSubjectsRequest(documents=shown), None)
            while outlook_pb2.Outlook.FromString((signed := await copies.State(message, None)).attachments[-1]).pending:
                pass
            envelopes[name] = signed.statement
            attached.update({hashlib.sha256(each).hexdigest(): each for each in signed.attachments})

        for name, node in self.nodes.items():
            asyncio.run(ask(name, node))
        return question, envelopes, attached

    def status(self, answers=None, claimed=None, **coordinator):
        """The prospects by their ids, as a client finds them."""
        question, envelopes, attached = answers or self.answers()
        committee, said = self.committee, coordinator_pb2.ClusterStatusResponse(now=int(self.clock()), **coordinator)
        statements = LedgerStatements(committee.roster, question, envelopes, {})
        stated = StatusStatements(committee.quorum, statements, attached, {})
        profile = SimpleNamespace(roster=committee.roster, quorum=committee.quorum, earlier={})
        keys = asyncio.run(KeysStatus().updated(said, None, profile, {}, stated, patient=False))
        claimed = [each.subject.SerializeToString() for each in self.things] if claimed is None else claimed
        outlooks = DryRuns(committee.roster, statements, attached, claimed)
        return {each.id: each for each in judge(outlooks, keys.custodians, keys.keys, said).prospects}

    # -- real attempts -------------------------------------------------------------------------------------------------

    def attempt(self, thing):
        """The custodians that release a stored subject."""
        if thing.subject.kind == "data":
            header, now = thing.header, int(self.clock())
            about = {"name": header.digest, "classification": header.description.classification, "export_control": ""}
            owner = self.heir or self.hospital
            asked = make_request(
                owner, owner.recipient, key_id=KEY, epoch=header.epoch, now=now, purpose="data", **about
            )
            return self._release(replace(key_request(self.committee, asked, owner), data=thing.inputs))
        envelope = thing.envelope or self._job(
            thing.header.description.classification, options=JobOptions(data={"/data": thing.header.digest})
        )
        options = manifest.peek_manifest(envelope).options
        request = replace(self._to_worker(envelope, data=options.data_sets, egress=options.egress), data=thing.inputs)
        if thing.first:
            ledger = self.committee.ledger
            request = replace(request, first=FirstEntry(ledger._leaves[thing.first], ledger.inclusion(thing.first)))
        refusals = {}
        served = self._release(request, refusals)
        # As a coordinator does: it enters the run if only that is missing.
        waiting = [name for name, why in refusals.items() if why == ("runs", Reason.LEDGER_UNWITNESSED)]
        if self.committee.quorum.is_qualified(waiting):
            leaf = ReleaseEntry.parse(request.leaf)
            self.committee.ledger.append(
                Run(
                    grant_id=thing.grant.id, job_id=leaf.job_id, recipient_sha256=leaf.recipient_sha256, time=leaf.time
                ).to_bytes()
            )
            show(self.committee)
            return self._release(request)
        return served

    def attempt_job(self, classification):
        """The custodians that give a new job's key to both its owner and a worker. They may know either owner."""
        served = set()
        for owner in (self.alice, self.heir or self.hospital):
            self.committee.owner = owner
            try:
                envelope = self._job(classification)
                served |= self._release(self.committee.owner_request(envelope)) & self._release(
                    self._to_worker(envelope)
                )
            finally:
                self.committee.owner = self.alice
            if served == self.nodes.keys():
                break
        return served

    def _job(self, classification, **changes):
        signed = self.committee.manifest(epoch=self.epoch, classification=classification, **changes)
        return manifest.sign_manifest(signed, self.committee.owner.identity)

    def _to_worker(self, envelope, **leaf):
        evidence = self.committee.evidence(RecipientKey.generate(), Identity.generate())
        return self.committee.worker_request(evidence, envelope, **leaf)

    def _release(self, request, refusals=None):
        refusals = {} if refusals is None else refusals
        for name, node in self.nodes.items():
            try:
                node.gate.release(request)
            except KeyquorumError as error:
                refusals[name] = error.details["check"], error.reason
        assert all(check != "leaf" for check, _ in refusals.values()), "the request itself is wrong"
        return self.nodes.keys() - refusals.keys()
