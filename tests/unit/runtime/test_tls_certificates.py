"""TLS certificates: what an authority may certify, how long, and for whose key."""

from __future__ import annotations

import ssl
import time
import warnings

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_runtime.tls import pairs
from keyquorum_runtime.tls.certificates import (
    CertificateAuthority,
    is_authority,
    is_root_of,
    issue_own,
    name_of,
    new_request,
    self_signed,
)
from keyquorum_runtime.tls.connections import connector, server_credentials
from keyquorum_runtime.tls.pairs import DAY, TlsIdentity, check_pair, dates_of, dns_name

NOW = 1_800_000_000


def names(certificate: bytes) -> set[str]:
    found = x509.load_pem_x509_certificate(certificate)
    return {str(each.value) for each in found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value}


def test_a_node_certifies_only_itself_for_90_days() -> None:
    authority = self_signed("demo", "custodian", "ch-1", now=NOW)
    assert is_authority(authority.certificate)
    limits = x509.load_pem_x509_certificate(authority.certificate).extensions
    constraints = limits.get_extension_for_class(x509.NameConstraints)
    assert constraints.critical
    assert [each.value for each in constraints.value.permitted_subtrees or []] == [
        "ch-1.custodian.demo.keyquorum",
        "demo",
    ]
    made = issue_own(authority, now=NOW + 100 * DAY)
    check_pair(made, "ch-1")
    assert not is_authority(made.certificate)
    assert names(made.certificate) == {"spiffe://demo/custodian/ch-1", "ch-1.custodian.demo.keyquorum"}
    assert made.key != authority.key
    assert dates_of(made.certificate)[1] == NOW + 190 * DAY
    assert dates_of(made.certificate)[0] <= dates_of(authority.certificate)[0]


def test_an_expired_authority_gives_its_node_an_expired_certificate() -> None:
    own = self_signed("demo", "custodian", "ch-1", now=NOW, days=100)
    assert dates_of(issue_own(own, now=NOW + 150 * DAY).certificate)[1] == NOW + 100 * DAY


def test_no_certificate_ends_after_its_authority() -> None:
    own = self_signed("demo", "custodian", "ch-1", now=NOW, days=100)
    assert dates_of(issue_own(own, now=NOW + 50 * DAY).certificate)[1] == NOW + 100 * DAY
    callers = CertificateAuthority.create("demo", now=NOW, days=100)
    assert dates_of(callers.issue("demo", "owner", "alice", now=NOW).certificate)[1] == NOW + 100 * DAY
    with pytest.raises(RefusedError) as caught:
        callers.issue("demo", "owner", "alice", now=NOW + 100 * DAY)
    assert caught.value.reason is Reason.EXPIRED


def test_a_request_gets_a_certificate_for_its_key_and_not_for_its_name() -> None:
    authority = CertificateAuthority.create("demo", now=NOW)
    key, request = new_request("operator", "mallory")
    certificate = authority.certify("demo", "owner", "alice", request, now=NOW, days=30)
    check_pair(TlsIdentity(certificate, key), "alice")
    assert names(certificate) == {"spiffe://demo/owner/alice", "alice.owner.demo.keyquorum"}


def test_a_renewed_certificate_keeps_key_and_lifetime() -> None:
    authority = CertificateAuthority.create("demo", now=NOW)
    old = authority.issue("demo", "worker", "gpu-1", now=NOW, days=30)
    new = authority.renew("demo", "worker", "gpu-1", old.certificate, now=NOW + 25 * DAY)
    check_pair(TlsIdentity(new, old.key), "gpu-1")
    (start, end), (began, ended) = dates_of(new), dates_of(old.certificate)
    assert (end - start, start - began) == (ended - began, 25 * DAY)


def request_with(key: object) -> bytes:
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    made = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, algorithm)  # type: ignore
    return made.public_bytes(serialization.Encoding.PEM)


def changed(request: bytes) -> bytes:
    """The request with another key, so that its signature is no proof of that key."""
    der = bytearray(x509.load_pem_x509_csr(request).public_bytes(serialization.Encoding.DER))
    other = x509.load_pem_x509_csr(new_request("owner", "alice")[1]).public_key()
    point = other.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint)
    mine = x509.load_pem_x509_csr(request).public_key()
    own = mine.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint)
    at = der.index(own)
    der[at : at + len(own)] = point
    return x509.load_der_x509_csr(bytes(der)).public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize(
    "request_pem",
    [
        b"",
        new_request("owner", "alice")[1][:200],
        changed(new_request("owner", "alice")[1]),
        request_with(ed25519.Ed25519PrivateKey.generate()),
        request_with(ec.generate_private_key(ec.SECP192R1())),
    ],
    ids=["empty", "half", "key of another", "ed25519", "weak"],
)
def test_a_bad_request_gets_no_certificate(request_pem: bytes) -> None:
    with pytest.raises(MalformedError):
        CertificateAuthority.create("demo", now=NOW).certify("demo", "owner", "alice", request_pem, now=NOW)


def test_a_successor_is_trusted_together_with_the_earlier_authority() -> None:
    first = CertificateAuthority.create("demo", now=NOW, days=100)
    second = first.successor("demo", now=NOW + 50 * DAY)
    both = x509.load_pem_x509_certificates(second.identity.certificate)
    assert len({each.subject for each in both}) == 2
    assert second.identity.certificate.endswith(first.identity.certificate)
    again = CertificateAuthority(second.identity)
    issued = x509.load_pem_x509_certificate(again.issue("demo", "owner", "alice", now=NOW).certificate)
    assert issued.issuer == both[0].subject
    third = second.successor("demo", now=NOW + 200 * DAY)
    assert len(x509.load_pem_x509_certificates(third.identity.certificate)) == 2  # the first one has ended


def test_halves_of_two_pairs_are_noticed() -> None:
    one, two = (self_signed("demo", "custodian", "ch-1", now=NOW) for _ in range(2))
    for pair, said in (
        (TlsIdentity(one.certificate, two.key), "do not belong together"),
        (TlsIdentity(one.certificate[:300], one.key), "certificate of ch-1 cannot be read"),
        (TlsIdentity(one.certificate, b""), "key of ch-1 cannot be read"),
    ):
        with pytest.raises(KeyquorumError, match=said):
            check_pair(pair, "ch-1")
    with pytest.raises(MalformedError):
        CertificateAuthority(TlsIdentity(one.certificate, two.key))


@pytest.mark.parametrize("role", ["worker", "owner", "operator", "workload"])
async def test_the_longest_names_connect(role: str) -> None:
    """A common name has at most 64 characters. Peers read the other names, which are complete."""
    cluster, server, caller = "c" * 62 + ".c", "s" * 64, "n" * 64
    now = int(time.time())
    own, callers = self_signed(cluster, "coordinator", server, now=now), CertificateAuthority.create(cluster, now=now)
    assert is_root_of(own.certificate, "coordinator", server)
    assert not is_root_of(own.certificate, "custodian", server)
    key, request = new_request(role, caller)
    first = callers.certify(cluster, role, caller, request, now=now)
    renewed = callers.successor(cluster, now=now).renew(cluster, role, caller, first, now=now)
    assert name_of(renewed) == caller

    async def who(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        return b" ".join(context.auth_context()["x509_subject_alternative_name"])

    methods = {"Who": grpc.unary_unary_rpc_method_handler(who)}
    listener = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    credentials = server_credentials(issue_own(own, now=now), [callers.identity.certificate])
    port = listener.add_secure_port("127.0.0.1:0", credentials)
    await listener.start()
    try:
        connect = connector(f"127.0.0.1:{port}", dns_name(cluster, "coordinator", server), direct=True)
        async with connect(TlsIdentity(first, key), (own.certificate,)) as channel:
            seen = await channel.unary_unary("/test/Who")(b"", timeout=30)
    finally:
        await listener.stop(None)
    assert f"spiffe://{cluster}/{role}/{caller}".encode() in seen.split()


def test_a_cluster_name_that_no_handshake_accepts_is_refused() -> None:
    assert is_authority(self_signed("c" * 63, "coordinator", "main", now=NOW).certificate)
    with pytest.raises(MalformedError, match="too long for a TLS certificate"):
        self_signed("c" * 64, "coordinator", "main", now=NOW)


def test_a_root_does_not_pass_for_that_of_a_long_name_with_the_same_beginning() -> None:
    """A custodian could then copy the other one's subject, and lock it out of the coordinator's listener."""
    own, other = "c" * 63 + "1", "c" * 63 + "2"
    root = self_signed("demo", "custodian", own, now=NOW).certificate
    assert is_root_of(root, "custodian", own)
    assert not is_root_of(root, "custodian", other)
    assert not is_root_of(root, "custodian", "c" * 54)


def usual_and_unusual():
    authority = CertificateAuthority.create("demo", now=NOW)
    caller = authority.issue("demo", "owner", "alice", now=NOW)
    yield "caller", caller, True
    yield "node", self_signed("demo", "custodian", "ch-1", now=NOW), True
    yield "ends after 2049", self_signed("demo", "custodian", "ch-1", now=NOW, days=10_000), False
    yield "chain", TlsIdentity(caller.certificate + authority.identity.certificate, caller.key), False
    yield "saved on Windows", TlsIdentity(caller.certificate.replace(b"\n", b"\r\n"), caller.key), False


@pytest.mark.parametrize(
    ("identity", "is_usual"), [pytest.param(*each[1:], id=each[0]) for each in usual_and_unusual()]
)
def test_dates_and_key_are_those_that_the_full_parser_reads(identity, is_usual) -> None:
    assert (pairs._usual(identity.certificate) is not None) == is_usual
    full = x509.load_pem_x509_certificate(identity.certificate)
    assert dates_of(identity.certificate) == (
        full.not_valid_before_utc.timestamp(),
        full.not_valid_after_utc.timestamp(),
    )
    check_pair(identity, "it")
    with pytest.raises(MalformedError, match="do not belong together"):
        check_pair(TlsIdentity(identity.certificate, new_request("owner", "bob")[0]), "it")


def test_a_damaged_certificate_has_dates_or_a_clear_error() -> None:
    whole = ssl.PEM_cert_to_DER_cert(self_signed("demo", "custodian", "ch-1", now=NOW).certificate.decode())
    refused = 0
    for at in range(len(whole)):
        for value in (0x00, 0x30, 0x39, 0xFF):
            pem = ssl.DER_cert_to_PEM_cert(whole[:at] + bytes([value]) + whole[at + 1 :]).encode()
            with warnings.catch_warnings(action="ignore"):  # of a serial number that is not positive
                try:
                    dates_of(pem)
                except MalformedError:
                    refused += 1
    assert refused > 100
