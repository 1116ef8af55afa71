"""Enrols the TPM's attestation key on the worker's side (docs/spec/evidence-tpm2.md).

The TPM makes the key below its endorsement key, which its maker certified, and stores it at a persistent handle. The
worker's operator enrols it once with the operator who keeps the inventory. Only the answer to the credential is secret,
and it is useful only for this enrolment.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from keyquorum_core.attestation.formats import der
from keyquorum_core.attestation.tpm2.credential import Credential
from keyquorum_core.attestation.tpm2.enrolment import EnrolmentCandidate
from keyquorum_core.errors import Reason, StateError
from keyquorum_gpu_worker.evidence.source import unavailable
from keyquorum_gpu_worker.evidence.tss import Tss, read_nv

_MAX_CERTIFICATE = 8 << 10
# Without noda, each loss of power counts as a wrong password, and a few of them lock the key. It has no password.
_ATTRIBUTES = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|sign|noda"


@dataclass(frozen=True, slots=True)
class EndorsementKey:
    """An endorsement key of the TCG EK Credential Profile 2.6 (§2.2.1.4, appendix B).

    The TPM makes it again for each use from its template and the endorsement seed. The result is always the same key,
    so it need not be stored. This takes seconds for RSA, but it is needed only for enrolment.
    """

    certificate_index: int
    """NV index at which the TPM's maker stored the certificate."""
    template: str
    """The template's name in tpm2-pytss."""
    policy: bool
    """Whether its use needs a policy session. The endorsement hierarchy's password satisfies the policy."""


EKS: Mapping[str, EndorsementKey] = {
    "rsa2048": EndorsementKey(0x01C00002, "EK-RSA2048", policy=True),
    "ecc-p256": EndorsementKey(0x01C0000A, "EK-ECC256", policy=True),
    "ecc-p384": EndorsementKey(0x01C00016, "EK-HIGH-ECC384", policy=False),
}
AKS: Mapping[str, str] = {"rsa2048": "rsa2048:rsassa-sha256:null", "ecc-p256": "ecc_nist_p256:ecdsa-sha256:null"}
GOOGLE_AKS: Mapping[str, int] = {"rsa2048": 0x01C10000, "ecc-p256": 0x01C10002}
"""The NV index with Google's certificate for each attestation key. The next index contains the key's template."""


def create_ak(tss: Tss, handle: int, ek: EndorsementKey, template: str) -> None:
    """Make an attestation key below the EK, with a template of :data:`AKS`, and store it at ``handle``.

    Raises :class:`StateError` (``EXISTS``) if there is already a key, and :class:`UnavailableError` if the TPM fails.
    """
    library = tss.library
    with tss.session() as tpm:
        if _is_there(tss, tpm, handle):
            raise _occupied(handle)
        area = library.TPM2B_PUBLIC.parse(template, objectAttributes=_ATTRIBUTES)
        with _ek(tss, tpm, ek) as parent:
            with _authorised(tss, tpm, ek) as session:
                private, public, *_ = tpm.create(parent, library.TPM2B_SENSITIVE_CREATE(), area, session1=session)
            with _authorised(tss, tpm, ek) as session:
                loaded = tpm.load(parent, private, public, session1=session)
        try:
            tpm.evict_control(library.ESYS_TR.OWNER, loaded, handle)
        finally:
            tpm.flush_context(loaded)


def google_ak(tss: Tss, handle: int, index: int) -> bytes:
    """Make the attestation key that Google certified, store it at ``handle``, and return its certificate in DER.

    The template always gives the same key, so this can be repeated. Raises the errors of :func:`create_ak`.
    """
    library = tss.library
    with tss.session() as tpm:
        if not _is_there(tss, tpm, index):
            raise unavailable(
                "the TPM does not store a certificate from Google",
                expected=f"a certificate at NV index {index:#010x}",
                actual="nothing",
                next_step="Run this in a Confidential VM of Compute Engine. For other TPMs, use `tpm create-ak`.",
            )
        certificate = der.first(read_nv(tpm, index, library.ESYS_TR.OWNER)).raw
        template, _ = library.TPMT_PUBLIC.unmarshal(read_nv(tpm, index + 1, library.ESYS_TR.OWNER))
        made, public, *_ = tpm.create_primary(
            library.TPM2B_SENSITIVE_CREATE(), library.TPM2B_PUBLIC(publicArea=template), library.ESYS_TR.ENDORSEMENT
        )
        try:
            if not _is_there(tss, tpm, handle):
                tpm.evict_control(library.ESYS_TR.OWNER, made, handle)
            elif tpm.read_public(tpm.tr_from_tpmpublic(handle))[0].marshal() != public.marshal():
                raise _occupied(handle)
        finally:
            tpm.flush_context(made)
    return certificate


def _occupied(handle: int) -> StateError:
    return StateError(
        Reason.EXISTS,
        "the TPM already has a key at this handle",
        expected=f"nothing at {handle:#010x}",
        actual="a key",
        next_step="Enrol that key, or set another ak_handle in worker.toml, or remove the key with tpm2_evictcontrol.",
    )


def candidate(tss: Tss, handle: int, ek: EndorsementKey, certificate: bytes = b"") -> EnrolmentCandidate:
    """The data for enrolment: the EK's certificate and both keys' public areas.

    The certificate comes from the TPM if ``certificate`` is empty. Raises :class:`UnavailableError` if something is
    missing.
    """
    with tss.session() as tpm:
        area, _, _ = tpm.read_public(tss.persistent(tpm, handle, "the attestation key"))
        certificate = certificate or _certificate(tss, tpm, ek.certificate_index)
        with _ek(tss, tpm, ek) as key:
            ek_area, _, _ = tpm.read_public(key)
    return EnrolmentCandidate((certificate,), ek_area.marshal(), area.marshal())


def activate(tss: Tss, handle: int, ek: EndorsementKey, credential: Credential) -> bytes:
    """Open a credential with the TPM and return its secret.

    Raises :class:`UnavailableError` if the credential is for another TPM or another attestation key.
    """
    library = tss.library
    blob, _ = library.TPM2B_ID_OBJECT.unmarshal(credential.id_object)
    secret, _ = library.TPM2B_ENCRYPTED_SECRET.unmarshal(credential.encrypted_secret)
    with tss.session() as tpm:
        key = tss.persistent(tpm, handle, "the attestation key")
        with _ek(tss, tpm, ek) as parent, _authorised(tss, tpm, ek) as session:
            return bytes(tpm.activate_credential(key, parent, blob, secret, session2=session))


def _is_there(tss: Tss, tpm: Any, handle: int) -> bool:
    try:
        tpm.tr_from_tpmpublic(handle)
    except tss.library.TSS2_Exception:
        return False
    return True


@contextmanager
def _ek(tss: Tss, tpm: Any, ek: EndorsementKey) -> Iterator[Any]:
    """Make the endorsement key for the duration of the block."""
    library = tss.library
    utils = importlib.import_module(f"{library.__name__}.utils")
    _, template = utils.create_ek_template(ek.template, utils.NVReadEK(tpm))
    made, *_ = tpm.create_primary(library.TPM2B_SENSITIVE_CREATE(), template, library.ESYS_TR.ENDORSEMENT)
    try:
        yield made
    finally:
        tpm.flush_context(made)


@contextmanager
def _authorised(tss: Tss, tpm: Any, ek: EndorsementKey) -> Iterator[Any]:
    """Open a session that may use the EK once."""
    library = tss.library
    if not ek.policy:
        yield library.ESYS_TR.PASSWORD
        return
    none = library.ESYS_TR.NONE
    plain = library.TPMT_SYM_DEF(algorithm=library.TPM2_ALG.NULL)  # the guest image's library has no defaults
    session = tpm.start_auth_session(none, none, library.TPM2_SE.POLICY, plain, library.TPM2_ALG.SHA256)
    try:
        tpm.policy_secret(library.ESYS_TR.ENDORSEMENT, session, b"", b"", b"", 0)
        yield session
    finally:
        tpm.flush_context(session)


def _certificate(tss: Tss, tpm: Any, index: int) -> bytes:
    try:
        found = read_nv(tpm, index)
    except tss.library.TSS2_Exception as error:
        raise unavailable(
            "the TPM does not store a certificate of its endorsement key",
            expected=f"a certificate at NV index {index:#010x}",
            actual=str(error)[:120],
            next_step="Some makers offer it for download instead. Download it and use --certificate.",
        ) from None
    if not 0 < len(found) <= _MAX_CERTIFICATE:
        raise unavailable(
            "the certificate of the TPM's endorsement key has an invalid size",
            expected=f"1 … {_MAX_CERTIFICATE} bytes",
            actual=f"{len(found)} bytes",
            next_step="Use --certificate with the certificate as a file.",
        )
    return found
