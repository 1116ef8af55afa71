"""Encodes appraisals for the keystore as RFC 8785 JSON, and decodes them strictly."""

from __future__ import annotations

import base64
from dataclasses import replace
from types import MappingProxyType

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.evidence_type import AppraisedItem
from keyquorum_core.attestation.inventory import HardwareId, Inspection, InventoryMachine
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_custodian.release.tpm_counters import decode_state, encode_state

_WHAT = "saved appraisal"
_MAX_KEY = 1 << 20
_MAX_ITEMS = 16
_MAX_HARDWARE = 512


def encode(appraisal: Appraisal) -> bytes:
    machine = appraisal.machine
    inspection = machine.inspection
    return jcs.dumps(
        {
            "hpke_key": base64.b64encode(appraisal.hpke_key).decode(),
            "signing_key": base64.b64encode(appraisal.signing_key).decode(),
            "items": [
                {
                    "type": item.type,
                    "hardware": [[each.kind, each.id] for each in item.hardware],
                    "product": item.product,
                    "image": item.image,
                    "measurement": item.measurement,
                    "tcb": dict(item.tcb),
                    "development": item.development,
                    "not_before": item.not_before,
                    "not_after": item.not_after,
                    **_optional(item),
                }
                for item in appraisal.items
            ],
            "machine": [machine.name, machine.region, machine.provider, machine.model, machine.owner],
            **({} if inspection is None else {"inspection": {"by": inspection.by, "at": inspection.at}}),
            "evidence_sha256": appraisal.evidence_sha256,
            "reference_version": appraisal.reference_version,
            "reference_digest": appraisal.reference_digest,
            "inventory_version": appraisal.inventory_version,
            "inventory_digest": appraisal.inventory_digest,
            "attested_at": appraisal.attested_at,
            "not_before": appraisal.not_before,
            "not_after": appraisal.not_after,
            "tpm_states": [encode_state(each) for each in appraisal.tpm_states],
        }
    )


def _optional(item: AppraisedItem) -> dict[str, object]:
    """The members that appraisals of earlier releases do not have."""
    out: dict[str, object] = {}
    if item.roles is not None:
        out["roles"] = sorted(item.roles)
    if item.guest_image:
        out["guest_image"] = item.guest_image
    if item.processor:
        out["processor"] = item.processor
    return out


def decode(data: bytes) -> Appraisal:
    """Raises :class:`MalformedError` if :func:`encode` did not write ``data``."""
    fields = Fields(loads(data, _WHAT, max_bytes=4 << 20), _WHAT)
    appraisal = Appraisal(
        hpke_key=fields.base64("hpke_key", max_bytes=_MAX_KEY),
        signing_key=fields.base64("signing_key", max_bytes=_MAX_KEY),
        items=tuple(_item(each) for each in fields.list("items", min_items=1, max_items=_MAX_ITEMS)),
        machine=_machine(fields),
        evidence_sha256=fields.text("evidence_sha256"),
        reference_version=fields.integer("reference_version"),
        reference_digest=fields.text("reference_digest"),
        inventory_version=fields.integer("inventory_version"),
        inventory_digest=fields.text("inventory_digest"),
        attested_at=fields.integer("attested_at"),
        not_before=fields.integer("not_before"),
        not_after=fields.integer("not_after"),
        tpm_states=tuple(decode_state(each) for each in fields.list("tpm_states", max_items=_MAX_ITEMS)),
    )
    fields.done()
    return appraisal


def _machine(fields: Fields) -> InventoryMachine:
    name, region, provider, model, owner = fields.texts("machine", min_items=5, max_items=5)
    machine = InventoryMachine(name, region, provider, model, owner)
    if "inspection" not in fields:
        return machine
    given = fields.object("inspection")
    inspection = Inspection(given.text("by"), given.integer("at"))
    given.done()
    return replace(machine, inspection=inspection)


def _item(value: object) -> AppraisedItem:
    fields = Fields(value, _WHAT)
    tcb = fields.object("tcb")
    item = AppraisedItem(
        type=fields.text("type"),
        hardware=tuple(
            HardwareId(*Fields({"id": each}, _WHAT).texts("id", min_items=2, max_items=2))
            for each in fields.list("hardware", min_items=1, max_items=_MAX_HARDWARE)
        ),
        product=fields.text("product", max_length=1024),
        image=fields.text("image", max_length=4096, allow_empty=True),
        measurement=fields.text("measurement", allow_empty=True),
        tcb=MappingProxyType({name: tcb.integer(name) for name in tcb.names()}),
        development=fields.boolean("development"),
        not_before=fields.integer("not_before"),
        not_after=fields.integer("not_after"),
        roles=frozenset(fields.texts("roles", max_items=2)) if "roles" in fields else None,
        guest_image=fields.text("guest_image") if "guest_image" in fields else "",
        processor=fields.text("processor") if "processor" in fields else "",
    )
    fields.done()
    return item
