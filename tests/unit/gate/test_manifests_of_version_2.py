"""Their owner's shares go only to one-time keys, and their receipts withstand the loss of every Ed25519 key."""

import base64
import hashlib
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.verify import OutcomeBytes, verify_release
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job import manifest as m
from keyquorum_core.job.options import JobOptions
from keyquorum_core.release import protocol
from keyquorum_core.release.key_request import job_request, open_job_request, peek_request
from keyquorum_core.release.protocol import Receipt, ReleaseEntry, open_share
from tests.support import ceremonies
from tests.support.bed.clock import START
from tests.support.samples import signed_vectors
from tests.support.scenes.gate import gates, refused, signed

REQUESTS = signed_vectors.load("key-request-job")
PINNED_REQUEST = "592ddf44628911518cdcfe1fea75c623fcd32c7916a5bebfc332127cbd2f836e"
PINNED_RECEIPT = "c39312b45122ee19590ac14929da9154d281b8b6753a15019e45b819f6ffdfd9"


@pytest.fixture(scope="module")
def committee(tmp_path_factory):
    with gates(tmp_path_factory.mktemp("version-2")) as (made, _):
        yield made


@pytest.mark.parametrize("vector", REQUESTS["vectors"], ids=lambda each: each["name"])
def test_vectors_of_requests(vector):
    payload = base64.b64decode(REQUESTS["manifest"])
    given = vector["envelope"], m.parse(payload), m.job_id(payload), vector["now"]
    if vector["expect"] != "ok":
        ceremonies.refused(Reason(vector["expect"]), open_job_request, *given)
        return
    made = job_request(*given[1:3], open_job_request(*given), vector["now"], "0f" * 16).payload()
    assert (made, hashlib.sha256(made).hexdigest()) == (vector["payload"], PINNED_REQUEST)


def test_the_signed_bytes_of_a_receipt_are_pinned():
    digest = protocol.receipt_digest(Receipt("ch-1", "key-1", 1, 2, b"s" * 32, b""), b"m" * 32, b"l" * 32)
    assert hashlib.sha256(protocol.receipts_message(digest)).hexdigest() == PINNED_RECEIPT


def asked_by_owner(committee, envelope, recipient, now=START):
    job = peek_request(envelope)
    request = job_request(job.document, job.binding().job_id, recipient.public, now).sign(committee.owner.identity)
    asked = committee.owner_request(envelope, recipient_sha256=hashlib.sha256(recipient.public).hexdigest())
    return replace(asked, presentation=request)


def test_the_key_file_opens_no_recorded_share(committee):
    node, one_time = committee.nodes["ch-1"], RecipientKey.generate()
    envelope = signed(committee, options=JobOptions(version=2))
    request = asked_by_owner(committee, envelope, one_time)
    answer, leaf_hash = node.gate.release(request), ReleaseEntry.parse(request.leaf).hash()
    assert open_share(answer, one_time, leaf_hash, committee.quorum).contributions
    ceremonies.refused(Reason.UNSEAL, open_share, answer, committee.owner.recipient, leaf_hash, committee.quorum)

    as_before = committee.owner_request(envelope)
    refused(node, as_before, "recipient", Reason.RECIPIENT)
    refused(node, replace(as_before, presentation=request.presentation), "recipient", Reason.RECIPIENT)


def test_only_a_current_request_of_the_owner_gets_the_key_of_an_expired_job(committee):
    node, one_time = committee.nodes["ch-1"], RecipientKey.generate()
    window = {"issued_at": START - 7200, "not_before": START - 7200, "not_after": START}
    envelope = signed(committee, options=JobOptions(version=2), **window)
    request = asked_by_owner(committee, envelope, one_time)
    answer, leaf_hash = node.gate.release(request), ReleaseEntry.parse(request.leaf).hash()
    assert open_share(answer, one_time, leaf_hash, committee.quorum).contributions

    refused(node, asked_by_owner(committee, envelope, one_time, START - 7200), "recipient", Reason.EXPIRED)
    refused(node, committee.owner_request(envelope), "recipient", Reason.RECIPIENT)
    evidence = committee.evidence(RecipientKey.generate(), Identity.generate())
    refused(node, committee.worker_request(evidence, envelope), "window", Reason.EXPIRED)


def test_a_request_for_a_jobs_key_gives_no_key_by_itself(committee):
    request = asked_by_owner(committee, signed(committee, options=JobOptions(version=2)), RecipientKey.generate())
    refused(committee.nodes["ch-1"], replace(request, manifest=request.presentation), "manifest", Reason.WRONG_JOB)


def test_answers_that_are_ready_together_share_one_signature(committee):
    node = committee.nodes["ch-1"]
    workers = [committee.worker_request(committee.evidence(RecipientKey.generate(), Identity.generate())) for _ in "ab"]
    requests = [committee.owner_request(), *workers]
    leaves = [ReleaseEntry.parse(each.leaf) for each in requests]
    size = committee.ledger.size
    proven = [
        replace(each, inclusion=committee.ledger.inclusion(size - 1 - back))
        for each, back in zip(requests, (0, 2, 1), strict=True)
    ]
    to_owner, first, second = node.gate.release_together(proven)
    assert (to_owner.identity_signature, first.identity_signature) == (b"", second.identity_signature)

    def verify(answer, leaf):
        subject = bytes.fromhex(leaf.manifest_sha256)
        protocol.verify_identity_signature(answer.receipt(), node.identity.public, subject, leaf.hash())

    verify(first, leaves[1])
    verify(second, leaves[2])
    ceremonies.refused(Reason.SIGNATURE, verify, first, leaves[2])


def forged(node, answer, subject, leaf_hash):
    """What the custodian's Ed25519 keys can sign without its consent."""
    window = node.windows.current()
    named = answer.custodian, answer.key_id, answer.epoch, window.number
    receipt = protocol.sign_answer(window.answer_key, subject, leaf_hash, *named, b"invented").receipt()
    classical = Ed25519PrivateKey.from_private_bytes(node.identity.seeds()[0])
    digest = protocol.receipt_digest(receipt, subject, leaf_hash)
    half = classical.sign(protocol.receipts_message(digest))
    return replace(receipt, identity_signature=half + answer.identity_signature[64:-32] + digest)


@pytest.mark.parametrize(
    ("version", "release", "is_certified", "withstands"),
    [(2, "", True, True), (1, "0.4", True, True), (1, "0.3", True, False), (1, "0.4", False, False)],
)
def test_ed25519_keys_forge_no_new_receipts(committee, version, release, is_certified, withstands):
    envelope = signed(committee, options=JobOptions(version=version))
    job = peek_request(envelope).binding()
    opening = m.KeyCommitment(job.job_id, "00" * 16, "00" * 32, 1, confirmed=True).sign(committee.owner.identity)
    request = committee.worker_request(committee.evidence(RecipientKey.generate(), Identity.generate()), envelope)
    answers = [(node, node.gate.release(request)) for node in committee.nodes.values()]
    leaf_hash, proof = ReleaseEntry.parse(request.leaf).hash(), committee.ledger.shown(request.leaf, cosigned=True)
    made_for = MadeFor(committee.quorum, replace(committee.roster, oldest_release=release), is_certified)

    def verify(receipt_of):
        receipts = tuple((receipt_of(node, each), node.windows.current().statement) for node, each in answers)
        outcome = OutcomeBytes(envelope, opening, request.leaf, proof, request.evidence, receipts, b"")
        known = {"owner": committee.owner.identity.public, "roster": committee.roster, "made_for": made_for}
        return verify_release(outcome, job=job.job_id, now=START, **known).custodians

    assert verify(lambda _, answer: answer.receipt()) == committee.ids
    forgeries = {
        Reason.SIGNATURE: lambda *given: forged(*given, job.subject, leaf_hash),
        Reason.SIGNATURE_MISSING: lambda *given: replace(
            forged(*given, job.subject, leaf_hash), identity_signature=b""
        ),
    }
    for reason, forgery in forgeries.items():
        if withstands:
            ceremonies.refused(reason, verify, forgery)
        else:  # results from before the upgrade stay valid
            assert verify(forgery) == committee.ids
