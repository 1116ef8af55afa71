"""A client that enters an owner's changes at a lying coordinator."""

import shutil
from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import DataSetValue, ListedGrant, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.migration.revocation_lists import RevocationList
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.custodian import THREE
from tests.support.data_sets import Scene as DataScene
from tests.support.scenes.changes import ask, enter, owners_change, show


class Scene(DataScene):
    """A cluster of "2 of 3" in which the hospital lists and withdraws its grants."""

    def __init__(self, folder):
        super().__init__(folder, THREE, 2)
        self.first, self.second, self.third = self.committee.ids
        self.who = {"owner": "hospital", "identity": self.hospital.identity.public}

    def reopened(self):
        self.node = self.committee.nodes["ch-1"]
        self.evidence = self.committee.evidence(self.worker, Identity.generate())

    def new_grant(self, **limits):
        return self.grant(to_identity=self.committee.owner.identity.public.fingerprint, listed=True, **limits)

    def value(self, *grants, digest=None):
        listed = tuple(ListedGrant.of(Grant.peek(each)) for each in grants)
        return DataSetValue(
            **self.who, name="cohort", digest=self.header.digest if digest is None else digest, grants=listed
        )

    def listing(self, *grants, digest=None, signer=None, **members):
        value = self.value(*grants, digest=digest)
        return owners_change(self.committee, signer or self.hospital.identity, value, **members)

    def withdrawal(self, grant):
        return owners_change(
            self.committee, self.hospital.identity, Withdrawal(**self.who, ends=(Grant.peek(grant).id,))
        )

    def listed(self, **limits):
        grant = self.new_grant(**limits)
        enter(self.committee, self.listing(grant))
        return grant

    def serves(self, grant):
        assert self.node.gate.release(self.request(grant=grant)).custodian == "ch-1"

    def refuses_grant(self, grant, reason):
        self.refuses(self.request(grant=grant), reason)

    def hidden(self, grant, log, cosigners):
        """A request whose leaf only ch-1 sees, in ``log``, with the cosignatures of ``cosigners``."""
        committee = self.committee
        committee.logged = lambda request: request
        request = self.request(grant=grant)
        del committee.logged
        request = replace(request, inclusion=log.append(request.leaf))
        show(committee, ["ch-1"], cosigners, log)
        return request

    def reset(self, snapshot):
        folder = self.committee.directory("ch-1")
        self.committee.nodes.pop("ch-1").close()
        shutil.rmtree(folder)
        shutil.copytree(snapshot, folder)
        self.committee.open("ch-1", shown=False)
        self.reopened()

    def snapshot(self, to):
        self.committee.nodes.pop("ch-1").close()
        shutil.copytree(self.committee.directory("ch-1"), to)
        self.committee.open("ch-1")
        self.reopened()
        return to

    def outcome(self, content, names=None, **how):
        digest = name_of(content).digest
        return ask(self.committee, changes=[digest], names=names).confirmation(digest, **how)


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path / "cluster")
    yield made
    made.committee.close()


def lying_list(committee, name, *entries):
    """A list that claims to have begun before every grant, and has only these entries."""
    body = write_members(RevocationList(name, 1, entries))
    change = Bulletin(committee.cluster, "old-revocations", 1, 1, 2, body, cluster_id=committee.roster.cluster_id)
    return sign_bulletin(change, [committee.nodes[name].keystore.identity()])


def last(committee):
    return committee.ledger.contents[max(committee.ledger.contents)]
