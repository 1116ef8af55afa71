"""Parses TDX quotes (Intel DCAP ECDSA quote library, API reference, appendix 3: "Quote Format", versions 4 and 5).

All numbers are little-endian::

    header 48 ‖ [version 5: body type u16 ‖ body size u32] ‖ body 584, 648 or 885 ‖ u32 size ‖ signature data
    signature data = signature 64 ‖ attestation key 64 ‖ u16 6 ‖ u32 size ‖ QE data
    QE data        = QE report 384 ‖ signature 64 ‖ u16 32 ‖ authentication data 32 ‖ u16 5 ‖ u32 size ‖ PCK chain, PEM

The attestation key signs the header and the body. The QE report contains a digest of this key, and the PCK signs the QE
report. This parser accepts exactly one quote in which each byte has a known meaning, so that a quote cannot carry
hidden data. The library that verifies quotes (:mod:`~keyquorum_core.attestation.tdx.verify`) is less strict: it ignores
bytes after each part.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_QUOTE_BYTES = 64 << 10
MAX_COLLATERAL_BYTES = 256 << 10
"""The limit for the collateral that a worker shows with a quote. Workers do not have the library that verifies it."""
MEASUREMENT_BYTES = 48
RTMR_COUNT = 4

TD_ATTRIBUTES: dict[str, int] = {
    "DEBUG": 1 << 0,
    "HGS_PLUS_PROFILING": 1 << 4,
    "PERF_PROFILING": 1 << 5,
    "PMT_PROFILING": 1 << 6,
    "ICSSD": 1 << 16,
    "SERVTD_EXT": 1 << 17,
    "LASS": 1 << 27,
    "SEPT_VE_DISABLE": 1 << 28,
    "MIGRATABLE": 1 << 29,
    "PKS": 1 << 30,
    "KL": 1 << 31,
    "TPA": 1 << 62,
    "PERFMON": 1 << 63,
}
"""Bits of ``TDATTRIBUTES`` (TDX Module ABI, 348551, table 3.23)."""

_TEE_SGX = 0x00
_TEE_TDX = 0x81
_ECDSA_P256 = 2
_QE_VENDOR_INTEL = bytes.fromhex("939a7233f79c4ca9940a0db3957f0607")
_QE_DATA = 6
_PCK_CHAIN = 5
_QE_SVN_AT = 258  # ISVSVN in the QE report
_QE_AUTHENTICATION_BYTES = 32

_HEADER = struct.Struct("<HHI4s16s20s")  # version, key type, TEE type, reserved, QE vendor, user data
_BODY_PREFIX = struct.Struct("<HI")
# TCB SVN, MRSEAM, MRSIGNERSEAM, SEAMATTRIBUTES, TDATTRIBUTES, XFAM, MRTD, MRCONFIGID, MROWNER, MROWNERCONFIG,
# RTMR0–3, report data
_BODY_10 = struct.Struct("<16s48s48s8sQ8s48s48s48s48s48s48s48s48s64s")
_BODY_15 = struct.Struct("<16s48s")  # current TCB SVN, MRSERVICETD
_BODY_15_EX = struct.Struct("<B32s48s48s8s16s16s12s48s8s")
_SIGNATURE = struct.Struct("<64s64sHI")  # signature, attestation key, certification data type and size
_QE = struct.Struct("<384s64sH")  # QE report, its signature, size of the authentication data
_CERTIFICATION = struct.Struct("<HI")
_BODY_BYTES = {2: _BODY_10.size, 3: _BODY_10.size + _BODY_15.size, 4: _BODY_10.size + _BODY_15.size + _BODY_15_EX.size}


@dataclass(frozen=True, slots=True)
class TdxQuote:
    """A parsed quote of version 4 or 5. It is not verified. Measurements have 48 bytes (SHA-384)."""

    version: int
    body_type: int
    """2: TD 1.0; 3: TD 1.5; 4: TD 1.5 with the service TD extension."""
    tee_tcb_svn: bytes
    """16 bytes: the TCB at launch."""
    mrseam: bytes
    mrsignerseam: bytes
    seam_attributes: bytes
    attributes: int
    """``TDATTRIBUTES``, with the bits of :data:`TD_ATTRIBUTES`."""
    xfam: bytes
    mrtd: bytes
    mrconfigid: bytes
    mrowner: bytes
    mrownerconfig: bytes
    rtmrs: tuple[bytes, bytes, bytes, bytes]
    report_data: bytes
    """64 bytes."""
    current_tcb_svn: bytes
    """16 bytes: the TCB at the time of the quote. Empty in a TD 1.0 body."""
    mrservicetd: bytes
    """Empty in a TD 1.0 body."""
    qe_svn: int
    """The security version of the quoting enclave."""
    pck_chain: bytes
    """PEM, without the NUL at its end in the quote."""
    raw: bytes
    """The quote without the filler after its end."""

    def names_of_attributes(self) -> tuple[str, ...]:
        return tuple(name for name, bit in TD_ATTRIBUTES.items() if self.attributes & bit)


def parse_quote(data: bytes) -> TdxQuote:
    """Parse exactly one TDX quote, without verifying it.

    Intel's quoting enclave and configfs-tsm return buffers that are larger than the quote. Zeros after the quote are
    accepted and removed. Other bytes are refused.

    Raises :class:`MalformedError` ``MALFORMED``, and :class:`RefusedError` ``EVIDENCE_TYPE`` for an SGX quote.
    """
    if len(data) > MAX_QUOTE_BYTES:
        raise _malformed("too large", f"at most {MAX_QUOTE_BYTES} bytes", f"{len(data)} bytes")
    version, key_type, tee_type, _, vendor, _ = _HEADER.unpack(_take(data, 0, _HEADER.size, "header"))
    if version not in (3, 4, 5):
        raise _malformed("unknown version", "4 or 5", version)
    if tee_type == _TEE_SGX and vendor == _QE_VENDOR_INTEL:
        raise RefusedError(Reason.EVIDENCE_TYPE, "the quote is from an SGX enclave", expected="TDX", actual="SGX")
    if version == 3 or tee_type != _TEE_TDX:
        raise _malformed("unknown version or TEE", "version 4 or 5, TEE 0x81", f"version {version}, TEE {tee_type:#x}")
    if key_type != _ECDSA_P256 or vendor != _QE_VENDOR_INTEL:
        raise _malformed("unknown key type or QE vendor", "ECDSA P-256 and Intel", f"{key_type} and {vendor.hex()}")
    at = _HEADER.size
    body_type, body_bytes = 2, _BODY_10.size
    if version == 5:
        body_type, body_bytes = _BODY_PREFIX.unpack(_take(data, at, _BODY_PREFIX.size, "body type"))
        at += _BODY_PREFIX.size
        if _BODY_BYTES.get(body_type) != body_bytes:
            raise _malformed(
                "unknown body type or wrong size",
                "type 2, 3 or 4 with its size",
                f"type {body_type}, {body_bytes} bytes",
            )
    body = _take(data, at, body_bytes, "body")
    at += body_bytes
    size = int.from_bytes(_take(data, at, 4, "size of the signature data"), "little")
    at += 4
    pck_chain = _parse_signature(_take(data, at, size, "signature data"))
    end = at + size
    if data.count(0, end) != len(data) - end:
        raise _malformed("there are bytes after its end", f"{end} bytes", f"{len(data)} bytes")
    (qe_svn,) = struct.unpack_from("<H", data, at + _SIGNATURE.size + _QE_SVN_AT)
    return _quote(version, body_type, body, qe_svn, pck_chain, data[:end])


def _parse_signature(data: bytes) -> bytes:
    """Check the form of the signature data, and return the PCK chain. The library verifies the signatures."""
    _, _, kind, size = _SIGNATURE.unpack(_take(data, 0, _SIGNATURE.size, "signature"))
    if kind != _QE_DATA or size != len(data) - _SIGNATURE.size:
        raise _malformed("wrong certification data", f"type {_QE_DATA}, up to the end", f"type {kind}, {size} bytes")
    at = _SIGNATURE.size
    _, _, authentication = _QE.unpack(_take(data, at, _QE.size, "QE report"))
    at += _QE.size
    if authentication != _QE_AUTHENTICATION_BYTES:
        raise _malformed("wrong QE authentication data", f"{_QE_AUTHENTICATION_BYTES} bytes", f"{authentication} bytes")
    at += authentication
    kind, size = _CERTIFICATION.unpack(_take(data, at, _CERTIFICATION.size, "PCK certification data"))
    at += _CERTIFICATION.size
    if kind != _PCK_CHAIN or size != len(data) - at:
        raise _malformed(
            "wrong PCK certification data", f"type {_PCK_CHAIN}, up to the end", f"type {kind}, {size} bytes"
        )
    return data[at:].removesuffix(b"\0")


def _quote(version: int, body_type: int, body: bytes, qe_svn: int, pck_chain: bytes, raw: bytes) -> TdxQuote:
    (
        tee_tcb_svn,
        mrseam,
        mrsignerseam,
        seam_attributes,
        attributes,
        xfam,
        mrtd,
        mrconfigid,
        mrowner,
        mrownerconfig,
        rtmr0,
        rtmr1,
        rtmr2,
        rtmr3,
        report_data,
    ) = _BODY_10.unpack_from(body)
    current_tcb_svn, mrservicetd = _BODY_15.unpack_from(body, _BODY_10.size) if body_type > 2 else (b"", b"")
    return TdxQuote(
        version=version,
        body_type=body_type,
        tee_tcb_svn=tee_tcb_svn,
        mrseam=mrseam,
        mrsignerseam=mrsignerseam,
        seam_attributes=seam_attributes,
        attributes=attributes,
        xfam=xfam,
        mrtd=mrtd,
        mrconfigid=mrconfigid,
        mrowner=mrowner,
        mrownerconfig=mrownerconfig,
        rtmrs=(rtmr0, rtmr1, rtmr2, rtmr3),
        report_data=report_data,
        current_tcb_svn=current_tcb_svn,
        mrservicetd=mrservicetd,
        qe_svn=qe_svn,
        pck_chain=pck_chain,
        raw=raw,
    )


def _take(data: bytes, at: int, size: int, what: str) -> bytes:
    part = data[at : at + size]
    if len(part) != size:
        raise _malformed(f"the {what} is cut off", f"{size} bytes from byte {at}", f"{len(part)} bytes")
    return part


def _malformed(what: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"TDX quote: {what}", expected=expected, actual=actual)
