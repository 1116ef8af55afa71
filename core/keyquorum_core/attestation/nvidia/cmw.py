"""Reads the CMW files of NVIDIA's attestation SDK: JSON collections of RATS Conceptual Message Wrappers."""

from __future__ import annotations

from typing import Final

from keyquorum_core.attestation.formats import base64url
from keyquorum_core.attestation.nvidia.certificates import read_certificates
from keyquorum_core.attestation.nvidia.evidence import MAX_GPUS, ShownGpu
from keyquorum_core.attestation.nvidia.report import Field, parse_exchange
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError

_WHAT: Final = "CMW file of NVIDIA's SDK"
_TYPE: Final = "__cmwc_t"
_COLLECTION: Final = "tag:nvidia.com,2026:verifier-input/profiles/base/pre-1.0.0"
_ITEM: Final = "tag:nvidia.com,2026:evidence-item/v1"
_MEDIA_TYPES: Final = {
    "evidence": "application/vnd.nvidia.spdm-measurement-transcript",
    "certificate": "application/vnd.nvidia.pem-cert-chain",
    "nonce": "application/octet-stream",
    "hints": "application/json",
    "appraisal-settings": "application/json",
}
_MAX_TEXT: Final = 1 << 16


def read_cmw(data: bytes) -> tuple[list[ShownGpu], list[ShownGpu]]:
    """The GPUs and the switches in a file of at most 1 MiB. Its hints and settings are not signed, and are ignored.

    Raises :class:`MalformedError`, and :class:`RefusedError` ``BINDING`` if a report has another nonce than the file.
    """
    collection = Fields(loads(data, _WHAT, max_depth=3), _WHAT)
    _require(collection.text(_TYPE), _COLLECTION)
    nonce = _optional(collection, "nonce")
    _optional(collection, "appraisal-settings")
    labels = [name for name in collection.names() if name not in (_TYPE, "nonce", "appraisal-settings")]
    if not 0 < len(labels) <= 2 * MAX_GPUS:
        expected = f"1…{2 * MAX_GPUS} devices"
        raise MalformedError(Reason.MALFORMED, f"{_WHAT}: bad collection", expected=expected, actual=len(labels))
    gpus: list[ShownGpu] = []
    switches: list[ShownGpu] = []
    for label in labels:
        item = collection.object(label)
        _require(item.text(_TYPE), _ITEM)
        report, chain = _record(item, "evidence"), read_certificates([_record(item, "certificate")])
        exchange = parse_exchange(report)
        for asked in (nonce, _optional(item, "nonce")):
            if asked not in (None, exchange.nonce):
                message, signed = "the report is not bound to the nonce in its file", exchange.nonce.hex()
                raise RefusedError(Reason.BINDING, message, expected=(asked or b"").hex(), actual=signed)
        _optional(item, "hints")
        item.done()
        # A label is free text, so the report says what the device is.
        (switches if Field.GPU_PDIS in exchange.opaque.fields else gpus).append(ShownGpu(report, chain))
    return gpus, switches


def _record(fields: Fields, name: str) -> bytes:
    media_type, text = fields.texts(name, min_items=2, max_items=2, max_length=_MAX_TEXT)
    _require(media_type, _MEDIA_TYPES[name])
    return base64url.decode(text, f"the {name} in the {_WHAT}")


def _optional(fields: Fields, name: str) -> bytes | None:
    return _record(fields, name) if name in fields else None


def _require(actual: str, expected: str) -> None:
    if actual != expected:
        raise MalformedError(Reason.UNSUPPORTED, f"{_WHAT}: unknown type", expected=expected, actual=actual[:100])
