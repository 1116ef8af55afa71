"""An authority without key identifiers or key usage is trusted, and chain and name are still verified."""

import datetime
import ssl
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keyquorum_runtime.web.authorities import trusting

AUTHORITY, STRANGER, SERVER = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))


def certificate(name, key, signer, extension):
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(1)
    names = [x509.Name.from_rfc4514_string(f"CN={common}") for common in ("authority", name)]
    builder = x509.CertificateBuilder(*names, key.public_key(), x509.random_serial_number(), now - day, now + day)
    return builder.add_extension(extension, False).sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.fixture(autouse=True)
def as_on_python_3_13(monkeypatch):
    usual = ssl.create_default_context

    def strict(**options):
        context = usual(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)


def handshake(folder, trusted, name):
    own = certificate("api", SERVER, AUTHORITY, x509.SubjectAlternativeName([x509.DNSName("api.test")]))
    (folder / "own.pem").write_bytes(own + SERVER.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(folder / "own.pem")
    pem = "# Zürich\n".encode() + certificate("authority", trusted, trusted, x509.BasicConstraints(True, None))
    requests = ssl.MemoryBIO()
    answers = ssl.MemoryBIO()
    client = trusting(pem).wrap_bio(answers, requests, server_hostname=name)
    for side in (client, serving.wrap_bio(requests, answers, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    return client.version()


def test_a_plain_authority_is_trusted(tmp_path):
    assert handshake(tmp_path, AUTHORITY, "api.test") == "TLSv1.3"


@pytest.mark.parametrize(("trusted", "name"), [(STRANGER, "api.test"), (AUTHORITY, "other.test")])
def test_another_authority_or_name_is_refused(tmp_path, trusted, name):
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(tmp_path, trusted, name)


@pytest.mark.parametrize("pem", [b"", b"\xff", b"text"])
def test_a_file_without_certificates_never_means_the_systems_authorities(pem):
    with pytest.raises(ssl.SSLError):
        trusting(pem)
