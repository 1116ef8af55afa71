"""Fixtures for workers in clouds: appraisal of their evidence, attestation tokens, and a service on loopback."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from keyquorum_core.attestation.appraisal import appraise
from keyquorum_core.attestation.binding import gpu_digest
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.attestation.unverified_hardware import UnverifiedEvidence, claims_development
from keyquorum_core.release.protocol import WINDOW_SECONDS, challenge
from keyquorum_gpu_worker.evidence import Binding
from tests.support import vendor
from tests.support.machines import soft_tpm
from tests.support.vendors import azure, composite, nitro_vendor

NOW = composite.NOW
NONCE = WindowNonce("ch-1", NOW // WINDOW_SECONDS, b"n" * 32)
BINDING = Binding(b"an HPKE key", b"\5" * 1984, challenge({"ch-1": NONCE.nonce}))
ISSUER = "https://attest.example.org"
TPM_PCRS = {index: bytes([index + 1] * 48) for index in range(10)} | {12: bytes(48)}


def bound_to(gpus):
    return BINDING.with_gpus(gpu_digest([gpus.evidence])).report_data


def reference_body(**vtpm):
    body = composite.reference_body()
    image = {"name": "ami", "pcrs": {str(index): TPM_PCRS[index].hex() for index in (2, 4, 7, 9, 12)}}
    vtpm = {"pcrs": {str(index): [value.hex()] for index, value in azure.BOOT_PCRS.items()}} | vtpm
    return body | {
        azure.SNP: {"sev-snp": body["sev-snp"] | {"vmpl": [0, 2]}, "tpm2": body["tpm2"] | vtpm},
        azure.TDX: {"tdx": body["tdx"] | {"allow_sept_ve": True}, "tpm2": body["tpm2"] | vtpm},
        "nitro-tpm": body["nitro"] | {"images": [image]},
    }


def appraised(*items, reference=None, inventory=None, services=()):
    """A custodian's appraisal. The coordinator must see the same in the document."""
    document = EvidenceDocument((NONCE,), BINDING.hpke_key, BINDING.signing_key, items)
    appraisal = appraise(
        document.to_bytes(),
        vendor.read_reference(reference or reference_body()),
        vendor.read_inventory(inventory or composite.inventory_body()),
        required_types=[items[0].type],
        now=NOW,
        own_id="ch-1",
        current_nonces={NONCE.window: NONCE.nonce},
        services=services,
    )
    assert claims_development(document) == appraisal.development
    assert all(UnverifiedEvidence(document).measurement(each.type, each.measurement) for each in appraisal.items)
    return appraisal


def nitro_tpm(**changes):
    made = nitro_vendor.nitro_vendor()
    members = made.members(
        module_id=f"{nitro_vendor.INSTANCE}-tpm{0:016}",
        nitrotpm_pcrs=TPM_PCRS,
        public_key=BINDING.report_data,
        nonce=BINDING.challenge,
    )
    del members["pcrs"]
    return EvidenceItem("nitro-tpm", made.sign(nitro_vendor.payload_of(members | changes)), ())


def service_json(**changes):
    return {
        "issuer": ISSUER,
        "evidence": "sev-snp",
        "keys": [soft_tpm.soft_key().pem, soft_tpm.soft_key("p256").pem],
        "report_data_claim": "tee.data",
        "measurement_claim": "image",
        "claims": {"tee.debug": False},
    } | changes


def token(data=BINDING.report_data, *, alg="RS256", key=None, header=None, debug=False, **claims):
    said = {"iss": ISSUER, "exp": NOW + 100, "nbf": NOW, "ver": 1.5, "image": vendor.MEASUREMENT.hex()}
    said |= {"tee": {"data": data.hex().upper(), "debug": debug}} | claims
    signed = ".".join(
        azure.b64(json.dumps(each).encode()).rstrip("=") for each in ({"alg": alg} | (header or {}), said)
    )
    kind, scheme, form = {
        "RS": ("rsa", "rsassa", "plain"),
        "PS": ("rsa", "rsapss", "plain"),
        "ES": ("p256", "", "fixed"),
    }[alg[:2]]
    signature = (key or soft_tpm.soft_key(kind)).sign(signed.encode(), scheme, f"sha{alg[2:]}", form=form)
    return f"{signed}.{azure.b64(signature).rstrip('=')}"


@contextmanager
def http_service(answer):
    """Serves ``answer(body)``, a status and a JSON value. Yields its address and the (path, headers, body) it got."""
    asked = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
            asked.append((self.path, self.headers, body))
            status, value = answer(body)
            self.send_response_only(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(json.dumps(value).encode())

        def do_GET(self):
            self.do_POST()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", asked
        finally:
            server.shutdown()
