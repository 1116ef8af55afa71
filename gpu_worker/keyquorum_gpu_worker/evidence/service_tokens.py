"""Sends the hardware's report to attestation services, for custodians that also require their tokens
(docs/spec/evidence-services.md)."""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, ClassVar
from urllib.parse import urlsplit

from keyquorum_core.attestation.azure.evidence import AzureEvidence
from keyquorum_core.attestation.binding import report_transcript
from keyquorum_core.attestation.evidence import SERVICE_TOKENS, EvidenceItem
from keyquorum_core.attestation.formats import base64url
from keyquorum_core.attestation.formats.jwt import MAX_TOKEN, WebToken
from keyquorum_core.attestation.formats.reference_fields import bad, one_of
from keyquorum_core.attestation.services import MAX_SERVICES, TYPES
from keyquorum_core.attestation.unverified_hardware import hardware_item
from keyquorum_core.encoding.setting_fields import TABLES, SettingsTable, items, read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.evidence.external import ask, read_url, run
from keyquorum_gpu_worker.evidence.source import Binding, read_bounded
from keyquorum_runtime.system.logs import logger

_WHAT = "[service-tokens] of worker.toml"

GetToken = Callable[[EvidenceItem, bytes, Binding], str]
"""Takes a ``sev-snp`` or ``tdx`` item, the claims of Azure's paravisor (empty elsewhere), and the binding."""


class _Section(SettingsTable):
    services: Annotated[list[object], items(TABLES, MAX_SERVICES, min_items=1)]
    """[Attestation services](../spec/evidence-services.md#configuration): ``api`` with ``url`` and ``api_key_file``, or
    with ``program``."""


@dataclass(frozen=True)
class ServiceTokens:
    """The tokens of the configured services. If a service fails, its token is left out: the custodians that do not
    require it may be a quorum."""

    type: ClassVar[str] = SERVICE_TOKENS
    section: ClassVar[object] = _Section
    development: ClassVar[bool] = False

    services: tuple[GetToken, ...]

    @classmethod
    def from_section(cls, section: Fields, base: Path) -> Callable[[], ServiceTokens]:
        """``[service-tokens]`` of worker.toml."""
        settings = read_table(_Section, section, base)
        return partial(cls, tuple(_service(Fields(service, _WHAT), base) for service in settings.services))

    def collect(self, binding: Binding) -> EvidenceItem:
        item = next((each for each in binding.items if each.type in TYPES), None)
        if item is None:
            raise bad(_WHAT, "services", f"also a section for {' or '.join(TYPES)}", "none")
        hardware = hardware_item(item)
        claims = b"" if hardware is item else AzureEvidence.parse(item.type, item.evidence).hcl.claims
        tokens = []
        for get in self.services:
            try:
                token = get(hardware, claims, binding)
                WebToken.parse(token)
                tokens.append(token)
            except KeyquorumError as error:
                logger().warning("an attestation service gave no token", why=str(error))
        return EvidenceItem(self.type, json.dumps(tokens).encode(), ())


def _service(fields: Fields, base: Path) -> GetToken:
    api = one_of(fields, _WHAT, "api", "azure", "intel", "program")
    if api == "program":
        get = partial(_program, str(base / fields.text("program", max_length=4096)))
    else:
        url = read_url(fields, "url")
        if urlsplit(url).scheme != "https" and urlsplit(url).hostname not in ("127.0.0.1", "::1"):
            raise bad(_WHAT, "url", "https, or http on this machine", "http")
        get = partial(_azure, url) if api == "azure" else partial(_intel, url, base / fields.text("api_key_file"))
    fields.done()
    return get


def _azure(url: str, item: EvidenceItem, claims: bytes, binding: Binding) -> str:
    body: dict[str, object] = {"quote": base64url.encode(item.evidence)}
    if item.type == "sev-snp":
        chain = "".join(map(ssl.DER_cert_to_PEM_cert, item.endorsements[:3])).encode()
        report = {"SnpReport": base64url.encode(item.evidence), "VcekCertChain": base64url.encode(chain)}
        body = {"report": base64url.encode(json.dumps(report).encode())}
    if claims:
        body["runtimeData"] = {"data": base64url.encode(claims), "dataType": "JSON"}
    return ask("Azure Attestation", url, {}, body).text("token", max_length=MAX_TOKEN)


def _intel(url: str, key_file: Path, item: EvidenceItem, claims: bytes, binding: Binding) -> str:
    if item.type != "tdx":
        raise bad(_WHAT, "api", "intel only with TDX", item.type)
    key = read_bounded(key_file, "the API key", 4096, "Check `api_key_file` in worker.toml.").strip().decode("latin-1")
    body = {"quote": _base64(item.evidence)}
    if claims:  # Intel compares the SHA-512 of user_data with the user-data in the claims
        bound = report_transcript(binding.hpke_key, binding.signing_key, binding.challenge, binding.gpu_digest)
        body |= {"runtime_data": _base64(claims), "user_data": _base64(bound)}
    return ask("Intel Trust Authority", url, {"x-api-key": key}, body).text("token", max_length=MAX_TOKEN)


def _program(path: str, item: EvidenceItem, claims: bytes, binding: Binding) -> str:
    given = {
        "type": item.type,
        "evidence": _base64(item.evidence),
        "endorsements": [_base64(each) for each in item.endorsements],
        "runtime_data": _base64(claims),
    }
    return run([path], "Check `program` in worker.toml.", json.dumps(given).encode()).strip().decode("latin-1")


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
