"""``keyquorum attest``: verifies a file of hardware evidence offline, with the same checks as a custodian."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.documents.bulletin import trusted
from keyquorum.cli.commands.hardware import measure
from keyquorum.cli.ui import output
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_runtime.terminal import durations

if TYPE_CHECKING:
    from keyquorum.admin.documents.bulletins import Trusted
    from keyquorum_core.attestation.inventory import Inventory
    from keyquorum_core.attestation.reference import ReferenceValues
    from keyquorum_core.offline.verdicts.verdict import EvidenceVerdict


TYPES = ("sev-snp", "tdx", "tpm2", "nvidia-gpu", "nvidia-switch", "nitro", "az-snp-vtpm", "az-tdx-vtpm")
_MAX_FILE = 16 << 20
_MAX_NITRO = 64 << 10


def verify(
    kind: Annotated[str, typer.Argument(metavar="TYPE", help=" | ".join(TYPES))],
    evidence: Annotated[
        Path, typer.Argument(help="File with the evidence: raw, or hex, base64 or JSON if the type allows it.")
    ],
    endorsements: Annotated[
        list[Path] | None,
        typer.Option(
            help="Certificate or CRL (PEM or DER); for NVIDIA also a RIM, an OCSP response, or the SDK's list of"
            " the machine's other devices. Repeatable."
        ),
    ] = None,
    collateral: Annotated[
        Path | None,
        typer.Option(help="For TDX, required: Intel's collateral (JSON), with the field names of its PCS."),
    ] = None,
    event_log: Annotated[
        Path | None, typer.Option(help="For tdx: the event log. It is compared with the RTMRs. Default: no event log.")
    ] = None,
    runtime_log: measure.RuntimeLogOption = None,
    reference_values: Annotated[
        Path | None,
        typer.Option(help="Reference values, signed or not. The evidence must meet all of them. Default: not checked."),
    ] = None,
    inventory: Annotated[
        Path | None,
        typer.Option(help="Inventory, signed or not. The hardware must be in it. Default: not checked."),
    ] = None,
    operators: Annotated[
        Path | None,
        typer.Option(
            help="operators.json: these operators must have signed the reference values and the inventory. Default:"
            " signatures are not checked."
        ),
    ] = None,
    cluster: Annotated[
        str,
        typer.Option(help="With --operators: the cluster that reference values and inventory must be for."),
    ] = "",
    enrolled_ak: Annotated[
        list[Path] | None,
        typer.Option(help="For tpm2: an enrolled attestation key (public key, PEM or DER). Repeatable."),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="Verify as of this time: Unix seconds or ISO 8601. Default: the current time."
        ),
    ] = None,
    expect_report_data: Annotated[
        str | None,
        typer.Option(
            metavar="HEX",
            help="The report data that the evidence must contain (for NVIDIA: the nonce). Default: not checked.",
        ),
    ] = None,
    explain: Annotated[
        bool, typer.Option("--explain", help="Show every check with the expected and the actual value.")
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Verify hardware evidence offline, as a custodian would.

    Exit status 0 if the evidence is genuine and acceptable; 1, with a reason code, if it is not.
    """
    if kind not in TYPES:
        raise typer.BadParameter(f"{kind!r} is not one of {', '.join(TYPES)}", param_hint="TYPE")
    if event_log is not None and kind.startswith("az-"):
        raise typer.BadParameter("the event log of an Azure VM must be part of its evidence", param_hint="--event-log")
    by = None if operators is None else trusted(operators, cluster)
    verdict = _judge(
        kind,
        _read(evidence, "evidence"),
        [_read(path, "endorsement") for path in endorsements or []],
        None if collateral is None else _read(collateral, "collateral"),
        measure.read_logs(event_log, runtime_log),
        _reference(reference_values, by),
        _inventory(inventory, by),
        [_read(path, "enrolled key") for path in enrolled_ak or []],
        _moment(at),
        None if expect_report_data is None else _hex(expect_report_data),
    )
    if as_json:
        output.emit(verdict.explained() if explain else verdict.as_dict())
    else:
        _print(verdict, explain)
    if not verdict.ok:
        raise typer.Exit(1)


def _print(verdict: EvidenceVerdict, explain: bool) -> None:
    output.line(f"{verdict.type}: {'acceptable' if verdict.ok else 'refused'}")
    output.line(f"  genuine: {'yes' if verdict.verified else 'no'}")
    if verdict.reason:
        output.line(f"  reason: {verdict.detail}")
    if explain:
        output.table(
            "Checks",
            ("check", "passed", "expected", "actual"),
            [
                (each.field, "yes" if each.refusal is None else each.refusal.reason, each.expected, each.actual)
                for each in verdict.checks
            ],
        )
        return
    for name, value in sorted(verdict.claims.items()):
        output.line(f"  {name}: {value}")


def _judge(
    kind: str,
    evidence: bytes,
    endorsements: list[bytes],
    collateral: bytes | None,
    event_log: bytes | None,
    reference: ReferenceValues | None,
    inventory: Inventory | None,
    enrolled: list[bytes],
    now: int,
    expected: bytes | None,
) -> EvidenceVerdict:
    # Imports are in the branches so that only the code of one vendor is loaded.
    if kind == "sev-snp":
        from keyquorum_core.offline.verdicts.verdict import judge_sev_snp

        return judge_sev_snp(
            evidence,
            endorsements,
            now=now,
            reference=None if reference is None else _section(reference.sections.get(kind), kind),
            inventory=inventory,
            expected_report_data=expected,
        )
    if kind in ("az-snp-vtpm", "az-tdx-vtpm"):
        from keyquorum_core.offline.verdicts.azure import judge_azure

        if kind == "az-tdx-vtpm" and collateral is None:
            raise typer.BadParameter("az-tdx-vtpm evidence needs --collateral FILE")
        return judge_azure(
            kind,
            evidence,
            endorsements,
            collateral or b"",
            now=now,
            reference=None if reference is None else _section(reference.sections.get(kind), kind),
            inventory=inventory,
            expected_report_data=expected,
        )
    if kind == "tdx":
        from keyquorum_core.offline.verdicts.tdx import judge_tdx

        if collateral is None:
            raise typer.BadParameter("tdx evidence needs --collateral FILE")
        return judge_tdx(
            evidence,
            collateral,
            now=now,
            reference=None if reference is None else _section(reference.sections.get(kind), kind),
            inventory=inventory,
            event_log=event_log,
            expected_report_data=expected,
        )
    if kind == "nitro":
        from keyquorum_core.attestation.nitro.document import parse_document
        from keyquorum_core.offline.verdicts.nitro import judge_nitro

        document = _nitro_document(evidence)
        with suppress(MalformedError):  # the verdict reports it
            kind = parse_document(document).type
        return judge_nitro(
            document,
            now=now,
            reference=None if reference is None else _section(reference.sections.get(kind), kind),
            inventory=inventory,
            expected_report_data=expected,
        )
    if kind in ("nvidia-gpu", "nvidia-switch"):
        from keyquorum_core.offline.verdicts.nvidia import judge_nvidia_gpu

        return judge_nvidia_gpu(
            evidence,
            endorsements,
            now=now,
            reference=None if reference is None else _section(reference.sections.get("nvidia-gpu"), "nvidia-gpu"),
            inventory=inventory,
            expected_nonce=expected,
            kind=kind,
        )
    from keyquorum_core.offline.verdicts.tpm2 import judge_tpm2

    return judge_tpm2(
        evidence,
        now=now,
        enrolled_aks=[_fingerprint(each) for each in enrolled],
        reference=None if reference is None else _section(reference.sections.get(kind), kind),
        inventory=inventory,
        expected_report_data=expected,
    )


def _section[T](section: T | None, kind: str) -> T:
    """Returns the reference values for one type of evidence. Raises ``EVIDENCE_TYPE`` if there are none."""
    if section is None:
        raise MalformedError(
            Reason.EVIDENCE_TYPE,
            f"the reference values have no section for {kind}",
            expected=f"a section {kind!r}",
            actual="none",
        )
    return section


def _reference(path: Path | None, by: Trusted | None) -> ReferenceValues | None:
    if path is None:
        return None
    from keyquorum.admin.documents.bulletins import read_as
    from keyquorum_core.attestation.reference import REFERENCE_VALUES

    return read_as(REFERENCE_VALUES, _read(path, "reference values"), by)


def _inventory(path: Path | None, by: Trusted | None) -> Inventory | None:
    if path is None:
        return None
    from keyquorum.admin.documents.bulletins import read_as
    from keyquorum_core.attestation.inventory import INVENTORY

    return read_as(INVENTORY, _read(path, "inventory"), by)


def _fingerprint(key: bytes) -> str:
    """SHA-256 of an attestation key's SubjectPublicKeyInfo, hex, from PEM, DER or base64."""
    from keyquorum_core.attestation.tpm2.keys import read_key, read_spki

    try:
        return read_key(key.decode("ascii").strip()).fingerprint
    except UnicodeDecodeError:
        return read_spki(key).fingerprint


def _nitro_document(data: bytes) -> bytes:
    """Returns the COSE_Sign1 structure at the start of a file, without the bytes after it.

    No signature covers those bytes. A custodian, which should get only the structure, refuses a document with them.
    """
    from keyquorum_core.attestation.formats.cbor import item_size

    if data.startswith(b"\0\2"):  # dstack puts its version, the kind of evidence and a size of two bytes first
        output.note("note: only the Nitro document in this attestation of dstack is checked")
        data = data[4 : 4 + (int.from_bytes(data[2:4], "little") >> 2)]
    try:
        size = item_size(data[:_MAX_NITRO], "Nitro document", max_depth=3)
    except MalformedError:
        return data  # the verification refuses it
    if size < len(data):
        output.note(f"note: {len(data) - size} bytes after the COSE_Sign1 structure are ignored")
    return data[:size]


def _read(path: Path, what: str) -> bytes:
    from keyquorum_runtime.disk.files import read_bytes

    return read_bytes(path, what, max_bytes=_MAX_FILE)


def _moment(text: str | None) -> int:
    return int(time.time()) if text is None else durations.moment(text, time.time(), "--at", past=True)


def _hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise MalformedError(
            Reason.MALFORMED, "--expect-report-data is not hex", expected="hex digits", actual=text[:40]
        ) from None
