"""A coordinator abuses the renewal of TLS certificates: those of its callers, and its own in the next roster."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from keyquorum.admin.rosters.certificates import fetch_offers
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.enrolment import open_card
from keyquorum_custodian.renewal import take_over
from keyquorum_custodian.tls_files import NEXT, make_offer
from keyquorum_protos.v1 import certificates_pb2 as pb
from keyquorum_runtime.tls import certificates
from keyquorum_runtime.tls.caller_tls import CallerTls
from keyquorum_runtime.tls.certificates import CertificateAuthority, self_signed
from keyquorum_runtime.tls.pairs import DAY
from keyquorum_runtime.tls.tls_files import TlsFiles
from tests.support.bed.committee import found_committee

NOW = int(time.time())
AUTHORITY = CertificateAuthority.create("demo", now=NOW - 400 * DAY)
ALICE = AUTHORITY.issue("demo", "owner", "alice", now=NOW - 300 * DAY)
MAIN = self_signed("demo", "coordinator", "main", now=NOW - 3300 * DAY)


def made(holder, begins=0, days=365, *, authority=False, name=None, subject=None, names=True):
    """A certificate that ``holder``'s key signs for itself. ``begins`` is in days from now."""
    old, key = x509.load_pem_x509_certificate(holder.certificate), serialization.load_pem_private_key(holder.key, None)
    role, own = old.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value.split()
    subject, start = subject or certificates._subject(role, own), NOW + begins * DAY
    builder = certificates._builder(
        certificates._names("demo", role, name or own),
        subject,
        key.public_key(),
        start,
        start + days * DAY,
        authority=authority,
    ).issuer_name(subject)
    if not names:
        builder._extensions = builder._extensions[1:]
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


async def renewed_with(folder, answer):
    """The caller's file afterwards, and what it reported."""
    file, key, said = folder / "cert.pem", folder / "key.pem", []
    file.write_bytes(ALICE.certificate)
    key.write_bytes(ALICE.key)
    caller = CallerTls(
        TlsFiles([(file, key)], "alice"),
        "127.0.0.1:1",
        [MAIN.certificate],
        "main",
        peer="main",
        remedy="",
        report=said.append,
    )

    async def renew(request, **_):
        return pb.RenewCertificateResponse(certificate=answer)

    caller._stub = SimpleNamespace(Renew=renew)
    caller.reached()
    await caller.close()
    return file.read_bytes(), said


async def test_an_honest_renewal_is_saved(tmp_path):
    new = AUTHORITY.renew("demo", "owner", "alice", ALICE.certificate, now=NOW)
    assert (await renewed_with(tmp_path, new))[0] == new


LIES = {
    "an authority, with which the caller would issue its own": made(ALICE, authority=True),
    "not valid yet": made(ALICE, begins=200),
    "never due again": made(ALICE, days=100_000),
    "too large to be read again": made(ALICE) + b"#" * (64 << 10),
    "followed by another": made(ALICE) + MAIN.certificate,
    "without names": made(ALICE, names=False),
    "for another name": made(ALICE, name="bob"),
    "for another key": AUTHORITY.issue("demo", "owner", "alice", now=NOW).certificate,
    "no certificate": b"\xff",
}


@pytest.mark.parametrize("lie", LIES)
async def test_a_caller_keeps_its_certificate(tmp_path, lie):
    kept, (said,) = await renewed_with(tmp_path, LIES[lie])
    assert kept == ALICE.certificate
    assert "Error" not in said


@pytest.fixture
def committee(tmp_path):
    built = found_committee(tmp_path)
    yield built
    built.close()


async def offered(roster, present, offer):
    async def unary(method, request):
        return pb.ListOffersResponse(coordinator_certificate=offer)

    connection = SimpleNamespace(certificates=SimpleNamespace(ListOffers=None), unary=unary)
    return (await fetch_offers(connection, replace(roster, coordinator_tls=(present.decode(),)))).coordinator


async def test_operators_take_only_a_proper_successor_of_a_certificate_that_ends(committee):
    thief, roster = self_signed("demo", "coordinator", "main", now=NOW), committee.roster
    assert await offered(roster, MAIN.certificate, thief.certificate) == thief.certificate.decode()
    young = self_signed("demo", "coordinator", "main", now=NOW - DAY).certificate
    subject = x509.load_pem_x509_certificate(MAIN.certificate).subject
    for present, offer, text in (
        (young, thief.certificate, "does not expire soon"),
        (MAIN.certificate, made(thief, days=100_000, authority=True), "dates"),
        (MAIN.certificate, made(thief, begins=500, authority=True), "dates"),
        (MAIN.certificate, made(thief, begins=-500, authority=True), "dates"),
        (MAIN.certificate, made(thief, subject=subject, authority=True), "subject"),
        (MAIN.certificate, made(thief, names=False, authority=True), "another name"),
        (MAIN.certificate, made(thief, name="second", authority=True), "another name"),
    ):
        with pytest.raises(RefusedError, match=text) as refused:
            await offered(roster, present, offer)
        assert refused.value.reason is Reason.ROSTER


@pytest.mark.slow
def test_an_offer_keeps_its_key_when_the_custodian_moves(committee):
    """Otherwise a coordinator could replay the first card after a move back, and the roster would name a lost key."""
    node, late = committee.open("ch-1"), NOW + 3300 * DAY
    entry, identity = committee.roster.custodian("ch-1"), node.keystore.identity()
    first = open_card(make_offer(node.config, entry, identity, late), cluster="demo").custodian
    key = (node.config.path(NEXT) / "tls-key.pem").read_bytes()
    take_over(node.config, node.keystore, entry.moved("none"))
    card = make_offer(node.config, entry.moved("none"), identity, late)
    assert open_card(card, cluster="demo").custodian == first.moved("none")
    assert (node.config.path(NEXT) / "card.json").read_bytes() == card
    assert (node.config.path(NEXT) / "tls-key.pem").read_bytes() == key
