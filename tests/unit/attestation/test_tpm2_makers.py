"""Certificates as TPM makers and Google really issue them, and a boot with a UEFI debugger."""

import json

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding

from keyquorum.cli.commands.hardware import enrol
from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.tpm2.certificate import read_certificates
from keyquorum_core.attestation.tpm2.endorsement import root_fingerprint, verify_ek_certificates
from keyquorum_core.attestation.tpm2.event_log import parse_event_log, secure_boot
from keyquorum_core.attestation.tpm2.google import verify_google_ak
from keyquorum_core.attestation.tpm2.structures import hash_by_name
from keyquorum_core.errors import KeyquorumError, MalformedError
from tests.support.machines.google_tpm import ak_certificate
from tests.support.machines.soft_tpm import event_log, soft_key, variable
from tests.support.machines.tpm_maker import NOW, maker
from tests.support.vendors.nvidia import _der
from tests.support.vendors.vectors import vector, vectors_folder


def verify(chain, root=None, **more):
    return verify_ek_certificates(chain, pinned_roots={root or maker().root}, now=NOW, **more)


@pytest.mark.parametrize(
    ("ek", "root"),
    [
        ("ek_st_rsa_as_in_nv.bin", "GS_TPM_RT"),
        ("ek_st_rsa_as_in_nv.bin", "STM_RSA_RT"),
        ("ek_st_p256.der", "STM_ECC_01RT"),
    ],
)
def test_real_certificates_verify_with_the_folder_of_all_makers(ek, root):
    known = [each.read_bytes() for each in (vectors_folder() / "tpm/ca").iterdir()]
    assert all(read_certificates(each)[0].is_ca for each in known)
    assert (
        verify([vector(f"tpm/{ek}")], root_fingerprint(vector(f"tpm/ca/{root}.pem")), known=known).model
        == "ST33HTPHAHB4"
    )


def test_critical_policies_and_padding_are_accepted():
    policies = x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier("2.5.29.32.0"), None)])
    ek, *issuers = maker(ek_extra=policies).certificates()
    for filler in (b"\xff" * 400, bytes(3)):
        assert verify([ek + filler, *issuers]).fingerprint == soft_key().fingerprint
    for filler in (b"\1", b"\xff\0", ek):
        with pytest.raises(MalformedError):
            verify([ek + filler, *issuers])


def test_an_issuer_can_be_pinned_but_not_the_key_itself():
    ek, issuing, _ = maker().certificates()
    assert verify([ek, issuing], root_fingerprint(issuing)).root == maker().issuing_key.fingerprint
    with pytest.raises(KeyquorumError, match="CHAIN"):
        verify([ek], root_fingerprint(ek))


def test_a_candidate_cannot_replace_the_operators_certificate_of_the_pinned_key():
    ek, extended, _ = maker().certificates()
    expired = maker(window=(1, 2)).certificates()[1]
    with pytest.raises(KeyquorumError, match="ambiguous"):
        verify([ek, extended], root_fingerprint(expired), known=[expired])


def test_a_root_with_an_unsorted_name_may_sign_only_itself_with_sha1():
    made = maker(root_key=soft_key("rsa", 7))
    ek, issuing, root = made.certificates()
    parts = (b"\x06\x03\x55\x04\x03\x13\x04root", b"\x06\x03\x55\x04\x06\x13\x02TW")
    unsorted = _der(0x30, _der(0x31, b"".join(_der(0x30, each) for each in parts)))

    def again(certificate, *, sha1):
        algorithm = bytes.fromhex(f"300d06092a864886f70d0101{'05' if sha1 else '0b'}0500")
        members = [each.raw for each in der.one(certificate).members()[0].members()]
        members = [unsorted if each == members[3] else each for each in members]
        signed = _der(0x30, b"".join([*members[:2], algorithm, *members[3:]]))
        chosen = hashes.SHA1() if sha1 else hashes.SHA256()  # noqa: S303
        return _der(
            0x30, signed + algorithm + _der(3, b"\0" + made.root_key.private.sign(signed, padding.PKCS1v15(), chosen))
        )

    root = again(root, sha1=True)
    with pytest.raises(ValueError, match="SetOrdering"):
        x509.load_der_x509_certificate(root)
    assert verify([ek, again(issuing, sha1=False), root], made.root).model == "soft"
    with pytest.raises(KeyquorumError, match="weak signature"):
        verify([ek, again(issuing, sha1=True), root], made.root)


def test_googles_certificate_names_key_and_instance(tmp_path, capsys):
    by = maker(window=(NOW, 3 * NOW))
    for name, data in zip(("ak", "issuer", "root"), (ak_certificate(by=by), *by.certificates()[1:]), strict=True):
        (tmp_path / name).write_bytes(data)
    enrol.google(tmp_path / "ak", tmp_path / "root", tmp_path / "issuer", as_json=True)
    said = json.loads(capsys.readouterr().out)
    assert said["hardware"] == {"tpm2": [soft_key("p256").fingerprint]}
    assert (said["zone"], said["project"], said["instance_id"]) == ("europe-west6-a", "acme", "12345")


@pytest.mark.slow
def test_other_or_changed_certificates_of_google_are_refused():
    good, known = ak_certificate(), maker().certificates()[1:]
    wrong = [ak_certificate(usage="key_agreement"), ak_certificate(production=False), ak_certificate(instance=False)]
    for at in range(len(good)):
        wrong += [good[:at], good[:at] + bytes([good[at] ^ 1 << at % 8]) + good[at + 1 :]]
    for each in wrong:
        with pytest.raises(KeyquorumError):
            verify_google_ak(each, known=known, pinned_roots={maker().root}, now=NOW)


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize(("kind", "shown"), [(0x80000007, b"UEFI Debug Mode"), (0xD, b"something harmless")])
def test_secure_boot_is_off_with_a_debugger_even_if_the_log_hides_it(place, kind, shown):
    events = [(7, 0x80000001, None, variable("SecureBoot", b"\1")), (7, 4, None, bytes(4))]
    assert secure_boot(parse_event_log(event_log(events), hash_by_name("sha256")).events) is True
    events.insert(place, (7, kind, b"UEFI Debug Mode", shown))
    assert secure_boot(parse_event_log(event_log(events), hash_by_name("sha256")).events) is False
