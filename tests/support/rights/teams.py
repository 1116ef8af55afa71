"""An owner with delegates, at custodians without servers."""

import hashlib
import secrets
from dataclasses import replace

import pytest

from keyquorum.data.key_requests import make_request
from keyquorum.data.sealed.sealing import describe
from keyquorum_core.changes.delegations import ACTIONS, Delegation, Delegations
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.release.key_request import delegate_sha256, peek_request, sign_key_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.workloads import audience
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.bed.clock import START
from tests.support.bed.operator_changes import commit_policy
from tests.support.custodian import THREE
from tests.support.data_sets import SECRET
from tests.support.data_sets import Scene as DataScene
from tests.support.fakes.fake_issuer import SUBJECT, Issuer
from tests.support.scenes.changes import enter, owners_change

NOW = START


class Team(DataScene):
    """The hospital is the team. alice is an owner of her own, and its member."""

    def __init__(self, folder):
        super().__init__(folder, THREE, 2)
        self.cluster_id = self.committee.roster.cluster_id
        self.who = {"owner": "hospital", "identity": self.hospital.identity.public}
        self.alice = self.acting(self.committee.owner.identity, "alice")
        self.issuer, self.versions = Issuer(), {}
        for node in self.committee.nodes.values():
            DocumentReview(node.config).choose("automatic")
        enter(self.committee, self.operators_sign("issuers", {"github": self.issuer.entry()}))

    def operators_sign(self, kind, body):
        version, replaces = self.versions.get(kind, (0, ""))
        change = Bulletin("demo", kind, version + 1, NOW, 2**40, body, cluster_id=self.cluster_id, replaces=replaces)
        self.versions[kind] = change.version, change.digest
        return sign_bulletin(change, [each.identity for each in self.committee.operators])

    def acting(self, identity, name, issuer="", **tokens):
        delegate = Delegate(name, identity.public, issuer, **tokens)
        return LoadedKeys("hospital", "owner", identity, self.worker, delegate, self.hospital.identity.public)

    def workload(self, issuer=None, **claims):
        identity = Identity.generate()
        token = (issuer or self.issuer).token(audience(self.cluster_id, identity.public.fingerprint), NOW, **claims)
        return self.acting(identity, "ci", "github", token=token)

    def person(self, *actions, **limits):
        members = {"name": "alice", "fingerprint": self.alice.identity.public.fingerprint} | limits
        return Delegation(
            actions=tuple(sorted(actions or ACTIONS)), not_after=NOW + 900, nonce=secrets.token_hex(16), **members
        )

    def ci(self, *actions, **limits):
        return self.person(*actions, name="ci", fingerprint="", issuer="github", claims={"sub": SUBJECT}, **limits)

    def listing(self, *delegations):
        return owners_change(self.committee, self.hospital.identity, Delegations(**self.who, delegations=delegations))

    def delegate(self, *delegations):
        enter(self.committee, self.listing(*delegations))

    def logged(self, envelope, evidence=b"", inputs=(), **changes):
        asked = peek_request(envelope)
        job, signed = asked.binding(), asked.document
        members = {
            "job_id": job.job_id,
            "manifest_sha256": job.subject.hex(),
            "recipient_sha256": hashlib.sha256(self.worker.public).hexdigest(),
            "evidence_sha256": hashlib.sha256(evidence).hexdigest(),
            "key_id": signed.key_id,
            "epoch": signed.epoch,
            "time": int(self.committee.clock()),
            "recipient": "worker" if evidence else "owner",
            "development": bool(evidence),
            "delegate_sha256": delegate_sha256(signed),
        }
        leaf = ReleaseEntry(**members | changes).to_bytes()
        return self.committee.logged(ReleaseRequest(envelope, evidence, leaf, data=inputs))

    def asks(self, keys, header=None, grant=b"", leaf=(), **changes):
        about = {"name": "app", "classification": "internal"}
        if header is not None:
            about = {"name": header.digest, "classification": header.description.classification}
        asked = make_request(
            keys, self.worker, key_id="key-1", epoch=1, purpose="data", export_control="", now=NOW, **about
        )
        inputs = () if header is None else (DataInput(header.encoded, grant),)
        leaf = {"data": (header.digest,) if grant else (), **dict(leaf)}
        return self.logged(sign_key_request(replace(asked, **changes), keys.identity), inputs=inputs, **leaf)

    def job_key(self, keys):
        about = replace(describe(self.to, keys, keys.identity.public.fingerprint, "internal"), layout="job")
        return make_header(about, SECRET, self.to, keys.identity)

    def runs(self, keys, header=None, sealed_key=None, **changes):
        sealed_key = self.job_key(keys).encoded if sealed_key is None else sealed_key
        options = JobOptions(
            sealed_key=sealed_key, delegate=keys.delegate, data={"/d": header.digest} if header else {}
        )
        job = self.committee.manifest(owner="hospital", owner_identity=keys.owner_identity, options=options, **changes)
        inputs = (DataInput(header.encoded),) if header else ()
        return self.logged(sign_manifest(job, keys.identity), self.evidence, inputs, data=options.data_sets)

    def serves(self, request):
        assert self.node.gate.release(request).custodian == "ch-1"

    def decide_by(self, cedar):
        commit_policy(self.committee, cedar)

    def takes(self, signer, value):
        content = owners_change(self.committee, signer, value)
        enter(self.committee, content)
        return self.node.changes.index_of(name_of(content).digest) is not None


@pytest.fixture
def own(tmp_path):
    team = Team(tmp_path)
    yield team
    team.committee.close()


def ends_alice(team, how):
    if how == "no longer delegated":
        return team.listing()
    if how == "withdrawn":
        (listed,) = Delegations.of(team.node.changes.committed(Delegations(**team.who).topic).content).delegations
        return owners_change(team.committee, team.hospital.identity, Withdrawal(**team.who, ends=(listed.id,)))
    if how == "removed":
        return team.operators_sign("members", {})
    entry = {"target": "owner", "subject": team.alice.identity.public.fingerprint, "reason": "stolen", "at": NOW}
    return team.operators_sign("revocations", {"revoked": [entry], "lifted": []})
