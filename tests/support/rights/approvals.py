"""A custodian's gate whose policy demands approvals."""

import hashlib

import pytest

from keyquorum_core.changes.approvals import Approval, Asker
from keyquorum_core.job import manifest
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_custodian.trust.owners import add_owner
from tests.support.bed.clock import START
from tests.support.bed.operator_changes import commit_policy
from tests.support.custodian import THREE, save_keys
from tests.support.data_sets import Scene as DataScene
from tests.support.scenes.changes import enter, owners_change

OPEN = {"description": "x", "data_sets": True, "development_hardware": True}


def compiled(**approvals):
    guarded = OPEN | {"approvals": {"of": ["alice", "bob", "carol", "dave"], "count": 2} | approvals}
    rows = {"research": OPEN, "personal": guarded}
    return "\n".join(compile_controls(read_controls({"name": "n", "title": "t", "classifications": rows})).values())


class Scene(DataScene):
    _policy = ""

    def __init__(self, folder):
        super().__init__(folder, THREE, 2)
        self.folder, self.people = folder, {"alice": self.committee.owner.identity}
        for name in ("bob", "carol", "dave", "eve"):
            self.people[name] = save_keys(folder, name, "owner").identity
            self.add(name, name)
        self.asker = Asker("alice", "", self.people["alice"].public)

    def add(self, name, keys_of):
        public = (self.folder / f"{keys_of}.pub.json").read_text().replace(f'"{keys_of}"', f'"{name}"')
        add_owner(self.committee.directory("ch-1") / "owners", public.encode())

    def use(self, text):
        if text != self._policy:
            commit_policy(self.committee, text)
        self._policy = text

    def decision(self, name, scope, signer=None, **members):
        signer = self.people[signer or name]
        members = {"request": scope, "reason": "audit", "not_after": START + 50} | members
        value = Approval(owner=name, identity=signer.public, scope=scope, **members)
        # As a client does, it builds on the log's own change, and not on a kept one.
        before = self.committee.nodes["ch-1"].changes.newest(value.follows)
        return owners_change(self.committee, signer, value, replaces=before.digest if before else "")

    def approve(self, names, scope, **members):
        enter(self.committee, *(self.decision(each, scope, **members) for each in names.split()))

    def new_job(self, **changes):
        """A signed job, and the scope of approvals for it."""
        job = self.committee.manifest(**{"classification": "personal"} | changes)
        scope = self.asker.for_document(hashlib.sha256(manifest.payload(job)).hexdigest())
        return manifest.sign_manifest(job, self.people["alice"]), scope

    def releases(self, envelope):
        assert self.node.gate.release(self.committee.owner_request(envelope)).custodian == "ch-1"

    def lacks(self, envelope):
        return self.refuses(self.committee.owner_request(envelope), "APPROVAL", "policy")


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    made = Scene(tmp_path_factory.mktemp("approvals"))
    yield made
    made.committee.close()


@pytest.fixture
def scene(shared):
    shared.use(compiled())
    yield shared
    shared.committee.clock.now = START
