"""The client agrees with the vectors of whole results, which the verifier in JavaScript runs too."""

import base64
import hashlib

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.outcome import outcome_from_wire
from keyquorum.jobs.outcomes.verify import verify_outcome
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from scripts.vectors.owners.make_result_vectors import sections
from tests.support.samples.signed_vectors import load

DOCUMENTS = {name: load(name) for name in ("result", "result-post-quantum")}
CASES = [
    pytest.param(document, vector, id=f"{name}: {vector['name']}")
    for name, document in DOCUMENTS.items()
    for vector in document["vectors"]
]


@pytest.mark.parametrize(("document", "vector"), CASES)
def test_a_result(document, vector):
    roster = peek_roster(base64.b64decode(document["roster"]))
    proofs, log, result = sections(vector["payload"])
    outcome = outcome_from_wire(Outcome.FromString(proofs))
    owner, made_for = peek_manifest(outcome.manifest).owner_identity, MadeFor(roster.quorum_of(), roster)
    try:
        found = verify_outcome(
            outcome, job=vector["job_id"], owner=owner, roster=roster, made_for=made_for, now=document["now"]
        )
    except KeyquorumError as error:
        reason = error.reason
    else:
        signed = [found.statement.artifacts[name].sha256 for name in ("log", "result")]
        reason = "ok" if signed == [hashlib.sha256(each).hexdigest() for each in (log, result)] else "DIGEST"
        assert list(found.custodians) == vector.get("custodians", list(found.custodians))
    assert reason == vector["expect"]
