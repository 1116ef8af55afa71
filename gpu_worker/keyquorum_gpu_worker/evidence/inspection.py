"""Makes evidence about this machine and describes it, for ``keyquorum-worker attest``.

This does not check whether custodians would accept the evidence. ``keyquorum attest verify`` does that with the files
that ``--out`` writes.
"""

from __future__ import annotations

import base64
import json
import secrets
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.azure.hcl import AZ_SNP, AZ_TDX
from keyquorum_core.attestation.binding import gpu_digest
from keyquorum_core.attestation.evidence import NVIDIA_GPU, SERVICE_TOKENS, EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.attestation.evidence_type import load_type
from keyquorum_core.attestation.formats.jwt import WebToken
from keyquorum_core.attestation.nitro.document import parse_document
from keyquorum_core.attestation.nvidia.certificates import claimed_serial
from keyquorum_core.attestation.nvidia.evidence import GpuEvidence
from keyquorum_core.attestation.nvidia.report import parse_report as parse_gpu_report
from keyquorum_core.attestation.nvidia.sdk import write_list
from keyquorum_core.attestation.sev_snp.report import parse_report
from keyquorum_core.attestation.tdx.endorsing import ppid_in
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tpm2.structures import parse_quote as parse_tpm_quote
from keyquorum_core.attestation.tpm2.verify import Tpm2Evidence, qualifying_data
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.errors import MalformedError, Reason, UnavailableError
from keyquorum_gpu_worker.evidence import Binding, Collection
from keyquorum_gpu_worker.keys import JobKeys

SELF = "self"
"""The custodian's name for our own nonce. No custodian has this name, so none accepts the evidence."""

Facts = dict[str, object]


def parse_nonce(text: str) -> WindowNonce:
    """``CUSTODIAN:WINDOW:HEX``. Raises :class:`MalformedError`."""
    name, _, rest = text.partition(":")
    window, _, nonce = rest.partition(":")
    try:
        found = WindowNonce(name, int(window) if window.isascii() and window.isdigit() else -1, bytes.fromhex(nonce))
    except ValueError:
        found = WindowNonce("", -1, b"")
    if not found.custodian or found.window < 0 or len(found.nonce) != 32:
        raise MalformedError(
            Reason.MALFORMED,
            "the nonce is malformed",
            expected="CUSTODIAN:WINDOW:HEX with 32 bytes in hex",
            actual=text[:100],
        )
    return found


def made_document(sources: Collection, nonces: Sequence[WindowNonce]) -> EvidenceDocument:
    """Make evidence with these nonces, or with a random one, and with new keys that are then discarded. Raises the
    errors of the evidence sources."""
    keys = JobKeys.generate(Suite.MLKEM768_X25519)
    given = nonces or (WindowNonce(SELF, 0, secrets.token_bytes(32)),)
    return sources.document(given, keys.recipient.public, keys.identity.public.to_bytes())


def shown(document: EvidenceDocument, *, development: bool) -> Facts:
    """The output of ``--json``: facts about the whole document and about each item."""
    data = document.to_bytes()
    gpus = [item.evidence for item in document.items if item.type == NVIDIA_GPU]
    binding = Binding(document.hpke_key, document.signing_key, document.challenge(), gpu_digest(gpus))
    return {
        "types": [item.type for item in document.items],
        "development": development,
        "challenge": binding.challenge.hex(),
        "report_data": binding.report_data.hex(),
        "gpu_nonce": binding.gpu_nonce.hex(),
        "sha256": document.digest().hex(),
        "size": len(data),
        "items": [
            {
                "type": item.type,
                **_facts(item, binding),
                "evidence": base64.b64encode(item.evidence).decode("ascii"),
                "endorsements": [base64.b64encode(each).decode("ascii") for each in item.endorsements],
            }
            for item in document.items
        ],
    }


def write_files(document: EvidenceDocument, folder: Path) -> list[Path]:
    """Write ``document.json`` and each item's evidence and endorsements, as files for ``keyquorum attest verify``.

    Raises :class:`UnavailableError` (``STORAGE``).
    """
    files = {"document.json": document.to_bytes()}
    for item in document.items:
        files |= _files(item)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, data in files.items():
            (folder / name).write_bytes(data)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            "the evidence cannot be written",
            expected=f"a writable folder {folder}",
            actual=error.strerror,
        ) from None
    return [folder / name for name in files]


def _files(item: EvidenceItem) -> Mapping[str, bytes]:
    files: dict[str, bytes] = {}
    if item.type == NVIDIA_GPU:  # `keyquorum attest verify` checks one GPU's report with its chain
        found = GpuEvidence.parse(item.evidence)
        for number, gpu in enumerate(found.gpus):
            files[f"{item.type}-{number}"] = gpu.report
            files |= {f"{item.type}-{number}.certificate-{at}.der": der for at, der in enumerate(gpu.chain)}
        if found.switches:  # these GPUs are acceptable only all together
            files[f"{item.type}.json"] = write_list(found)
    else:
        files[item.type] = item.evidence
    return files | {f"{item.type}.endorsement-{at}": each for at, each in enumerate(item.endorsements)}


def _facts(item: EvidenceItem, binding: Binding) -> Facts:
    if item.type in _FACTS:
        return _FACTS[item.type](item.evidence, binding)
    return {name: value.hex() for name, value in load_type(item.type).registers(item.evidence).items()}


def _sev_snp(evidence: bytes, binding: Binding) -> Facts:
    report = parse_report(evidence)
    return {
        "bound": report.report_data == binding.report_data,
        "measurement": report.measurement.hex(),
        "chip_id": report.chip_id.hex(),
        "shared_host": report.shared_host,
        "reported_tcb": report.reported_tcb.hex(),
        "debug": report.debug_allowed,
        "vmpl": report.vmpl,
    }


def _tdx(evidence: bytes, binding: Binding) -> Facts:
    quote = parse_quote(evidence)
    return {
        "bound": quote.report_data == binding.report_data,
        "ppid": ppid_in(quote).hex(),
        "mrtd": quote.mrtd.hex(),
        "rtmrs": [each.hex() for each in quote.rtmrs],
        "mrconfigid": quote.mrconfigid.hex(),
        "attributes": list(quote.names_of_attributes()),
    }


def _tpm2(evidence: bytes, binding: Binding) -> Facts:
    parsed = Tpm2Evidence.parse(evidence)
    quote = parse_tpm_quote(parsed.quote)
    return {
        "bound": quote.extra_data == qualifying_data(binding.report_data),
        "bank": parsed.bank,
        "pcrs": {str(index): value.hex() for index, value in sorted(parsed.pcrs.items())},
        "firmware_version": f"{quote.firmware_version:016x}",
        "event_log": bool(parsed.event_log),
    }


def _nitro(evidence: bytes, binding: Binding) -> Facts:
    document = parse_document(evidence)
    return {
        "bound": (document.public_key, document.nonce) == (binding.report_data, binding.challenge),
        "instance_id": document.instance_id,
        "pcrs": {str(index): value.hex() for index, value in sorted(document.pcrs.items()) if any(value)},
    }


def _nvidia_gpu(evidence: bytes, binding: Binding) -> Facts:
    found = GpuEvidence.parse(evidence)
    reports = [parse_gpu_report(gpu.report) for gpu in found.gpus]
    return {
        "bound": all(each.nonce == binding.gpu_nonce for each in reports),
        "environment": found.settings.environment,
        "cc_feature": found.settings.cc_feature,
        "developer_tools": found.settings.developer_tools,
        "gpus": [{"driver": each.driver_version, "vbios": each.vbios_version} for each in reports],
        "serials": [claimed_serial(gpu.chain) for gpu in found.gpus],
        "switches": len(found.switches),
    }


def _azure(kind: str, evidence: bytes, binding: Binding) -> Facts:
    parsed = AzureEvidence.parse(kind, evidence)
    vtpm = _tpm2(parsed.quote.to_bytes(), binding)
    return {
        **(_sev_snp if kind == AZ_SNP else _tdx)(parsed.report, binding),
        **vtpm,
        **({"id_key_digest": parse_report(parsed.report).id_key_digest.hex()} if kind == AZ_SNP else {}),
        "bound": vtpm["bound"] and parsed.hcl.user_data == binding.report_data,
        "event_log": bool(parsed.event_log),
    }


def _tokens(evidence: bytes, binding: Binding) -> Facts:
    return {"issuers": [WebToken.parse(each).claim("iss") for each in json.loads(evidence)]}


_FACTS: Mapping[str, Callable[[bytes, Binding], Facts]] = {
    "sev-snp": _sev_snp,
    "tdx": _tdx,
    "tpm2": _tpm2,
    "nitro": _nitro,
    "nitro-tpm": _nitro,
    AZ_SNP: partial(_azure, AZ_SNP),
    AZ_TDX: partial(_azure, AZ_TDX),
    SERVICE_TOKENS: _tokens,
    NVIDIA_GPU: _nvidia_gpu,
}
