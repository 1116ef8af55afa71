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
from keyquorum_protos.wire.atomic import replace_file
from keyquorum_protos.wire.files import read_bytes

__all__ = ["add_snp", "add_tdx", "add_tpm"]

_NOT_SET = "00" * 48


def add_snp(path: Path, measurement: str) -> None:
    """Accept an image that is launched without host data and ID block. Raises :class:`MalformedError`."""
    image = {"name": measurement[:16], "measurement": measurement, "host_data": ["00" * 32], "minimum_guest_svn": 0}
    image |= {"id_key_digests": [_NOT_SET], "author_key_digests": [_NOT_SET]}
    with _editing(path) as body:
        SnpReferenceValues.parse(_add_image(body, "sev-snp", image))


def add_tdx(path: Path, registers: Mapping[str, str]) -> None:
    """Accept an image by ``mrtd`` and ``rtmr0`` to ``rtmr3``, without MRCONFIGID. Raises :class:`MalformedError`."""
    image = {name: value if name == "mrtd" else [value] for name, value in registers.items()}
    image |= {"name": "-".join(value[:8] for _, value in sorted(registers.items())), "mrconfigid": [_NOT_SET]}
    with _editing(path) as body:
        TdxReferenceValues.parse(_add_image(body, "tdx", image))


def add_tpm(path: Path, bank: str, pcrs: Mapping[int, str], versions: Sequence[str]) -> None:
    """Accept PCR values, and versions of the TPM's firmware. Raises :class:`MalformedError`."""
    with _editing(path) as body:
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
        for index, value in pcrs.items():
            section["pcrs"][str(index)] = sorted({*section["pcrs"][str(index)], value})
        section["firmware_versions"] = sorted({*section["firmware_versions"], *versions})
        Tpm2ReferenceValues.parse(section)


def _add_image(body: dict[str, Any], kind: str, image: Mapping[str, object]) -> object:
    section = body.get(kind)
    if not isinstance(section, dict) or not isinstance(images := section.setdefault("images", []), list):
        raise MalformedError(
            Reason.MALFORMED,
            f"the reference values have no valid section {kind}",
            next_step="First write that section without images (docs/spec/evidence.md). Its roots and minimum versions"
            " are the operators' choice.",
        )
    if image not in images:
        images.append(image)
    return section


@contextmanager
def _editing(path: Path) -> Iterator[dict[str, Any]]:
    body: dict[str, Any] = {"max_evidence_age": 600}
    if path.exists():
        body = Fields(loads(read_bytes(path, "reference values"), str(path)), str(path)).rest()
    yield body
    replace_file(path, json.dumps(body, indent=2).encode() + b"\n")
