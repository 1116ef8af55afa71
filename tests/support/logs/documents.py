"""One custodian that gets the operators' documents from the ledger."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key
from tests.support.policies import ALLOW_ALL
from tests.support.scenes import changes, gate

DAY = 86400


class Cluster:
    """Custodian ch-1 of a new cluster with one key. Its admin accepts the operators' documents automatically."""

    def __init__(self, folder):
        self.clock = Clock()
        self.committee = committee = self.found(folder)
        self.roster, self.node, self.versions = committee.roster, committee.nodes["ch-1"], 1
        self.founding = {peek_bulletin(document).kind: document for document in committee.founding[1:]}
        self.review = DocumentReview(self.node.config)
        self.review.choose("automatic")

    def found(self, folder):
        return committee_with_key(folder, clock=self.clock)

    def signed(self, made):
        return sign_bulletin(made, [self.committee.operator.identity])

    def change(self, kind, body, after=None, **members):
        """A signed document that replaces ``after``, or else the document with which the cluster was founded."""
        self.versions += 1
        if after is None and members.get("cluster_id") != "":
            after = self.founding.get(kind)
        now, replaces = int(self.clock()), peek_bulletin(after).digest if after else ""
        made = Bulletin("demo", kind, self.versions, now, now + DAY, body, cluster_id=self.roster.cluster_id)
        return self.signed(replace(made, **{"replaces": replaces, **members}))

    def policy(self, *forbidden, custodians=("ch-1",), **members):
        text = ALLOW_ALL + "".join(
            f'@id("no.{each}") forbid (principal, action == Action::"release", resource)'
            f' when {{ resource.classification == "{each}" }};'
            for each in forbidden
        )
        return self.change("policy", PolicyBundle.make("custodian", custodians, {"a.cedar": text}).body(), **members)

    @staticmethod
    def body_revoking(*owners, lifted=()):
        def entries(subjects):
            return [{"target": "owner", "subject": each, "reason": "test", "at": 1} for each in subjects]

        return {"revoked": entries(owners), "lifted": entries(lifted)}

    def enter(self, content, *, decided=True):
        self.committee.ledger.enter(content)
        self._show(decided)

    def _append(self, leaf, decided):
        inclusion = self.committee.ledger.append(leaf)
        self._show(decided)
        return inclusion

    def _show(self, decided):
        # A quorum is enough for releases. Only all three custodians decide.
        changes.show(self.committee, ["ch-1"], None if decided else ("ch-1", "is-1"))

    def decide(self):
        self._append(b"another leaf", True)

    def ask(self, classification="internal", *, worker=False):
        """The reason for which a release is refused, or None. This decides nothing."""
        envelope = gate.signed(self.committee, classification=classification)
        evidence = self.committee.evidence(RecipientKey.generate(), Identity.generate()) if worker else b""
        request = gate.ReleaseRequest(envelope, evidence, self.committee.leaf(envelope, evidence).to_bytes())
        try:
            self.node.gate.release(replace(request, inclusion=self._append(request.leaf, False)))
        except gate.KeyquorumError as error:
            return error.reason
        return None

    def held_back(self):
        entered = [digest for (digest,) in self.node.keystore.select("SELECT digest FROM changes") if digest]
        return set(changes.ask(self.committee, changes=entered, names=["ch-1"]).valid["ch-1"].held_back)

    def restart(self):
        self.committee.close()
        self.node = self.committee.open("ch-1", shown=False)


@pytest.fixture
def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    made.committee.close()
