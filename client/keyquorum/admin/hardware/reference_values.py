"""Adds computed measurements to a JSON file of reference values. It is written only if the section is valid."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from keyquorum_core.attestation.sev_snp.reference import SnpReferenceValues
from keyquorum_core.attestation.tdx.reference import TdxReferenceValues
from keyquorum_core.attestation.tpm2.reference import Tpm2ReferenceValues
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

_NOT_SET = "00" * 48


def add_snp(path: Path, measurement: str, *, name: str = "", roles: Sequence[str] = ()) -> None:
    """Accept an image that is launched without host data and ID block. Raises :class:`MalformedError`."""
    image = {"name": measurement[:16], "measurement": measurement, "host_data": ["00" * 32], "minimum_guest_svn": 0}
    image |= {"id_key_digests": [_NOT_SET], "author_key_digests": [_NOT_SET]}
    with _editing(path) as body:
        SnpReferenceValues.parse(_add_image(body, "sev-snp", image, name, roles))


def add_tdx(path: Path, registers: Mapping[str, str], *, name: str = "", roles: Sequence[str] = ()) -> None:
    """Accept an image by ``mrtd`` and ``rtmr0`` to ``rtmr3``, without MRCONFIGID. Raises :class:`MalformedError`."""
    image = {each: value if each == "mrtd" else [value] for each, value in registers.items()}
    image |= {"name": "-".join(value[:8] for _, value in sorted(registers.items())), "mrconfigid": [_NOT_SET]}
    with _editing(path) as body:
        TdxReferenceValues.parse(_add_image(body, "tdx", image, name, roles))


def add_tpm(
    path: Path,
    bank: str,
    pcrs: Mapping[int, str],
    versions: Sequence[str],
    *,
    name: str = "",
    roles: Sequence[str] = (),
) -> None:
    """Accept PCR values, and versions of the TPM's firmware. Raises :class:`MalformedError`.

    With a name or roles, or if the section lists images, the values also become an image.
    """
    with _editing(path) as body:
        before = body.get("tpm2")
        if "tpm2" not in body:
            body["tpm2"] = {"bank": bank, "pcrs": {str(index): [] for index in pcrs}, "firmware_versions": []}
            body["tpm2"] |= {"grace": [], "event_log_required": False, "secure_boot_required": False}
        elif (known := Tpm2ReferenceValues.parse(body["tpm2"])).bank.name != bank or not set(pcrs) <= set(known.pcrs):
            raise MalformedError(
                Reason.MALFORMED,
                f"{path} selects other PCRs",
                expected=f"{bank}: {sorted(pcrs)}",
                actual=f"{known.bank.name}: {sorted(known.pcrs)}",
                next_step="All of a cluster's TPMs must quote the same PCRs. Remove the section tpm2 to start again.",
            )
        section = body["tpm2"]
        if name or roles or "images" in section:
            if before is not None and "images" not in before:
                _require_only(path, before, pcrs)
            # PCR 0 measures the firmware, which can differ between the machines that run one image.
            own = {str(index): value for index, value in sorted(pcrs.items()) if index != 0}
            image = {"name": "-".join(value[:8] for value in own.values()), "pcrs": own}
            _add_image(body, "tpm2", image, name, roles)
        for index, value in pcrs.items():
            section["pcrs"][str(index)] = sorted({*section["pcrs"][str(index)], value})
        section["firmware_versions"] = sorted({*section["firmware_versions"], *versions})
        Tpm2ReferenceValues.parse(section)


def _require_only(path: Path, section: Mapping[str, Any], pcrs: Mapping[int, str]) -> None:
    """The first image of a section ends all values that belong to no image. This must not happen by accident."""
    accepted = Tpm2ReferenceValues.parse(section).pcrs
    for index, value in pcrs.items():
        if index != 0 and [each.hex() for each in accepted[index]] != [value]:
            raise MalformedError(
                Reason.MALFORMED,
                f"{path} accepts other values of PCR {index}, which belong to no image",
                next_step="Remove the section tpm2, and add each image again with --role.",
            )


def _add_image(body: dict[str, Any], kind: str, image: Mapping[str, object], name: str, roles: Sequence[str]) -> object:
    """Add the image. If the section has these measurements already, only a given name and given roles change."""
    section = body.get(kind)
    if not isinstance(section, dict) or not isinstance(images := section.setdefault("images", []), list):
        raise MalformedError(
            Reason.MALFORMED,
            f"the reference values have no valid section {kind}",
            next_step="First write that section without images (docs/spec/evidence.md). Its roots and minimum versions"
            " are the operators' choice.",
        )
    known = next((each for each in images if _measurements(each) == _measurements(image)), None)
    if known is None:
        known = dict(image)
        images.append(known)
    if name:
        known["name"] = name
    if roles:
        known["roles"] = sorted(set(roles))
    return section


def _measurements(image: object) -> object:
    if not isinstance(image, Mapping):
        return image
    return {member: value for member, value in image.items() if member not in ("name", "roles")}


@contextmanager
def _editing(path: Path) -> Iterator[dict[str, Any]]:
    body: dict[str, Any] = {"max_evidence_age": 600}
    if path.exists():
        body = Fields(loads(read_bytes(path, "reference values"), str(path)), str(path)).rest()
    yield body
    replace_file(path, json.dumps(body, indent=2).encode() + b"\n")
