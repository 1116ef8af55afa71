"""Verifies that an attestation key (AK) signed a TPM 2.0 quote (TCG TPM 2.0 Library, Part 3, §18.4;
docs/spec/evidence-tpm2.md).

:func:`verify` makes these checks in this order, and refuses at the first one that fails:

1. form: valid JSON, and exactly one ``TPMS_ATTEST`` with the magic value of structures that a TPM made
                                                                                      ``MALFORMED``, ``TOO_LARGE``
2. the quote attests PCRs: its type is ``TPM_ST_ATTEST_QUOTE``                               ``EVIDENCE_TYPE``
3. the AK is an RSA key of 2048 … 4096 bits, or a key on P-256 or P-384                      ``SIGNATURE``
4. the AK signed the quote with RSASSA, RSAPSS or ECDSA, and SHA-256 or better    ``MALFORMED``, ``SIGNATURE``
5. the AK's public area, if given, belongs to this AK and allows it only to attest           ``PROVENANCE``
6. ``extraData`` is not empty                                                                ``BINDING``
7. the quote selects at least one PCR, from exactly one bank with SHA-256 or better          ``MEASUREMENT``
8. the given PCR values are from this bank, and for exactly the selected PCRs                ``MEASUREMENT``
9. the digest of these values equals the one in the quote                                    ``MEASUREMENT``
10. the event log, if given, replays into these values       ``MALFORMED``, ``MEASUREMENT``

This does not prove that the AK is in a genuine TPM. :mod:`~keyquorum_core.attestation.tpm2.appraisal` checks this, and
everything else that makes a quote acceptable.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple

from keyquorum_core.attestation.formats.tcg_event_log import MAX_EVENT_LOG_BYTES
from keyquorum_core.attestation.tpm2.event_log import PcrEvent, check_event_log, secure_boot
from keyquorum_core.attestation.tpm2.keys import PublicKey, check_ak, read_key, verify_signature
from keyquorum_core.attestation.tpm2.structures import (
    HashAlgorithm,
    TpmQuote,
    hash_by_id,
    hash_by_name,
    parse_public,
    parse_quote,
)
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_EVIDENCE_BYTES = 512 << 10

_WHAT = "TPM evidence"
_MAX_STRUCTURE = 1024
_PCR_INDEX = re.compile(r"0|[1-9]|[12][0-9]|3[01]", re.ASCII)


def qualifying_data(report_data: bytes) -> bytes:
    """The value for ``extraData`` in a worker's quote: the first 32 of the 64 bytes of the binding.

    A TPM accepts at most the size of its largest digest, and every TPM 2.0 supports SHA-256.
    """
    return report_data[:32]


@dataclass(frozen=True, slots=True)
class Tpm2Evidence:
    """The evidence that a worker sends: a quote, the data to verify it, and optionally the event log for its PCRs."""

    ak_public: str
    """PEM, or base64 of SubjectPublicKeyInfo."""
    quote: bytes
    """``TPMS_ATTEST``."""
    signature: bytes
    """``TPMT_SIGNATURE``, or a bare signature (:func:`~keyquorum_core.attestation.tpm2.keys.verify_signature`)."""
    bank: str
    pcrs: Mapping[int, bytes]
    event_log: bytes = b""
    """Empty if there is no log. The reference values say whether one is required."""
    ak_area: bytes = b""
    """The AK's ``TPM2B_PUBLIC``. It can be empty, because enrolment has already checked it."""

    @classmethod
    def parse(cls, data: bytes) -> Tpm2Evidence:
        """Read JSON of at most 512 KiB.

        Raises :class:`MalformedError`, and :class:`RefusedError` ``MEASUREMENT`` unless the PCR values are from exactly
        one acceptable bank.
        """
        fields = Fields(loads(data, _WHAT, max_bytes=MAX_EVIDENCE_BYTES, max_depth=3), _WHAT)
        ak_public = fields.raw("ak_public")  # read_key checks the contents
        if not isinstance(ak_public, str):
            raise MalformedError(
                Reason.MALFORMED, f"{_WHAT}: bad ak_public", expected="a string", actual=type(ak_public).__name__
            )
        quote = fields.base64("quote", max_bytes=_MAX_STRUCTURE)
        signature = fields.base64("signature", max_bytes=_MAX_STRUCTURE)
        banks = fields.object("pcrs")
        event_log = fields.base64("event_log", max_bytes=MAX_EVENT_LOG_BYTES) if "event_log" in fields else b""
        area = fields.base64("ak_tpm_public", max_bytes=_MAX_STRUCTURE) if "ak_tpm_public" in fields else b""
        fields.done()
        names = banks.names()
        bank = hash_by_name(names[0]) if len(names) == 1 else None
        if bank is None or not bank.strong:
            raise _bank("the PCR values are not from exactly one acceptable bank", ", ".join(sorted(names))[:80])
        values = banks.object(bank.name)
        pcrs: dict[int, bytes] = {}
        for index in values.names():
            if not _PCR_INDEX.fullmatch(index):
                raise MalformedError(
                    Reason.MALFORMED, f"{_WHAT}: bad PCR index", expected="0 … 31 in decimal", actual=index[:20]
                )
            pcrs[int(index)] = values.hex(index, bank.size)
        return cls(ak_public, quote, signature, bank.name, MappingProxyType(pcrs), event_log, area)

    def to_bytes(self) -> bytes:
        """The evidence as RFC 8785 JSON."""
        members: dict[str, Any] = {
            "ak_public": self.ak_public,
            "quote": _base64(self.quote),
            "signature": _base64(self.signature),
            "pcrs": {self.bank: {str(index): value.hex() for index, value in self.pcrs.items()}},
        }
        if self.event_log:
            members["event_log"] = _base64(self.event_log)
        if self.ak_area:
            members["ak_tpm_public"] = _base64(self.ak_area)
        return jcs.dumps(members)


class VerifiedTpmQuote(NamedTuple):
    """A quote with a valid signature, and the data that belongs to it. The AK is not checked yet."""

    quote: TpmQuote
    ak: PublicKey
    signature_hash: HashAlgorithm
    bank: HashAlgorithm
    pcrs: Mapping[int, bytes]
    """The PCRs that the quote selects."""
    events: tuple[PcrEvent, ...] | None
    """The events that extended the quoted PCRs. ``None`` without a log."""

    @property
    def secure_boot(self) -> bool | None:
        """Whether UEFI Secure Boot was on. ``None`` if PCR 7 is not quoted, or the log does not tell."""
        return None if self.events is None else secure_boot(self.events)

    def claims(self) -> dict[str, object]:
        """What the quote says, for people and ``--json``."""
        quote = self.quote
        return {
            "ak": self.ak.fingerprint,
            "ak_type": self.ak.kind,
            "signature_hash": self.signature_hash.name,
            "report_data": quote.extra_data.hex(),
            "qualified_signer": quote.qualified_signer.hex(),
            "clock": quote.clock,
            "reset_count": quote.reset_count,
            "restart_count": quote.restart_count,
            "clock_safe": quote.safe,
            "firmware_version": f"{quote.firmware_version:016x}",
            "bank": self.bank.name,
            "pcrs": {str(index): value.hex() for index, value in sorted(self.pcrs.items())},
            "event_log": self.events is not None,
            "events": len(self.events or ()),
            "secure_boot": self.secure_boot,
        }


def verify(evidence: bytes) -> VerifiedTpmQuote:
    """Verify evidence in JSON.

    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    return verify_parsed(Tpm2Evidence.parse(evidence))


def verify_parsed(parsed: Tpm2Evidence) -> VerifiedTpmQuote:
    """Verify evidence that :meth:`Tpm2Evidence.parse` has read."""
    quote = parse_quote(parsed.quote)
    ak = read_key(parsed.ak_public)
    signature_hash = verify_signature(ak, quote.signed, parsed.signature)
    if parsed.ak_area:
        _check_area(parsed.ak_area, ak)
    if not quote.extra_data:
        raise RefusedError(
            Reason.BINDING, "the quote is not bound to a challenge", expected="extraData that is not empty", actual=None
        )
    bank = _check_pcrs(quote, parsed)
    digest = signature_hash.digest(b"".join(value for _, value in sorted(parsed.pcrs.items())))
    if not hmac.compare_digest(digest, quote.pcr_digest):
        raise RefusedError(
            Reason.MEASUREMENT,
            "the PCR values do not match the quote",
            expected=f"values with digest {quote.pcr_digest.hex()}",
            actual=digest.hex(),
        )
    events = check_event_log(parsed.event_log, bank, parsed.pcrs) if parsed.event_log else None
    return VerifiedTpmQuote(quote, ak, signature_hash, bank, parsed.pcrs, events)


def _check_area(area: bytes, ak: PublicKey) -> None:
    """Check 5."""
    public = parse_public(area)
    key = check_ak(public)
    if not hmac.compare_digest(key.fingerprint, ak.fingerprint):
        raise RefusedError(
            Reason.PROVENANCE,
            "the public area belongs to another attestation key",
            expected=ak.fingerprint,
            actual=key.fingerprint,
        )


def _check_pcrs(quote: TpmQuote, evidence: Tpm2Evidence) -> HashAlgorithm:
    """Checks 7 and 8. Returns the bank."""
    if len(quote.selections) != 1:
        raise _bank("the quote does not select PCRs from exactly one bank", f"{len(quote.selections)} banks")
    selection = quote.selections[0]
    bank = hash_by_id(selection.bank)
    if bank is None or not bank.strong:
        raise _bank("the quote's PCR bank is not acceptable", bank.name if bank else f"{selection.bank:#06x}")
    if not selection.indices:
        raise RefusedError(
            Reason.MEASUREMENT, "the quote does not select any PCR", expected="at least one", actual="none"
        )
    if bank.name != evidence.bank or set(selection.indices) != evidence.pcrs.keys():
        raise RefusedError(
            Reason.MEASUREMENT,
            "the PCR values are not for the PCRs that the quote selects",
            expected=f"{bank.name}: {', '.join(map(str, selection.indices))}",
            actual=f"{evidence.bank}: {', '.join(map(str, sorted(evidence.pcrs))) or 'none'}",
        )
    return bank


def _bank(message: str, actual: str) -> RefusedError:
    return RefusedError(Reason.MEASUREMENT, message, expected="one of sha256, sha384, sha512", actual=actual or "none")


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
