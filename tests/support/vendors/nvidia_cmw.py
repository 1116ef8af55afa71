"""Writes CMW files as NVIDIA's attestation SDK does."""

import json
import ssl

from keyquorum_core.attestation.formats.base64url import encode
from keyquorum_core.attestation.nvidia.report import parse_exchange


def cmw_of(*devices):
    items = {
        f"gpu_{index}": {
            "__cmwc_t": "tag:nvidia.com,2026:evidence-item/v1",
            "evidence": ["application/vnd.nvidia.spdm-measurement-transcript", encode(device.report)],
            "certificate": [
                "application/vnd.nvidia.pem-cert-chain",
                encode("".join(map(ssl.DER_cert_to_PEM_cert, device.chain)).encode()),
            ],
            "nonce": ["application/octet-stream", encode(parse_exchange(device.report).nonce)],
            "hints": ["application/json", encode(b"{}")],
        }
        for index, device in enumerate(devices)
    }
    return json.dumps({"__cmwc_t": "tag:nvidia.com,2026:verifier-input/profiles/base/pre-1.0.0", **items}).encode()
