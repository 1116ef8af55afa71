"""AMD's, Intel's and NVIDIA's services on loopback, with their paths, headers and faults."""

import base64
import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import pairwise
from urllib.parse import quote

from cryptography.x509 import ocsp

from keyquorum.addons.collateral.folder import ADDRESSES
from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.vendors import intel_vendor, nvidia

DAY = 86400


def appoint(signer, operators, now, *, version=1, cluster="demo"):
    body = json.loads(PublicKeys("fetcher", "operator", signer.public, b"-").to_bytes())
    return sign_bulletin(Bulletin(cluster, "collateral-signer", version, now - 60, now + 365 * DAY, body), operators)


def pcs_answers(members, fmspc, choice="update=standard"):
    """What Intel's service answers for this collateral, by path."""

    def chain(header, name):
        return {header: quote(members[f"{name}_issuer_chain"], safe="+/")}

    def signed(member, name):
        return f'{{"{member}":{members[name]},"signature":"{members[f"{name}_signature"]}"}}'.encode()

    tdx, sgx = "/intel/tdx/certification/v4", "/intel/sgx/certification/v4"
    return {
        f"{tdx}/tcb?fmspc={fmspc}&{choice}": (
            signed("tcbInfo", "tcb_info"),
            chain("TCB-Info-Issuer-Chain", "tcb_info"),
        ),
        f"{tdx}/qe/identity?{choice}": (
            signed("enclaveIdentity", "qe_identity"),
            chain("SGX-Enclave-Identity-Issuer-Chain", "qe_identity"),
        ),
        f"{sgx}/pckcrl?ca=platform&encoding=der": (
            bytes.fromhex(members["pck_crl"]),
            chain("SGX-PCK-CRL-Issuer-Chain", "pck_crl"),
        ),
        "/intel_root_crl": (bytes.fromhex(members["root_ca_crl"]), {}),
    }


class VendorServices(HTTPServer):
    """``faults`` yields (status, body, headers) to send instead of the next answers. ``asked`` has (time, path)."""

    def __init__(self, clock):
        super().__init__(("127.0.0.1", 0), Handler)
        self.clock, self.faults, self.asked = clock, iter(()), []
        self.answers, self.roots, self.pairs, self.revoked = {}, set(), [], set()
        self.settings = []

    def configure(self, folder, appointment):
        """Every address is replaced, so that no test can reach a real vendor."""
        folder.mkdir(exist_ok=True)
        lines = [f'{name} = "http://127.0.0.1:{self.server_port}/{name}"' for name in ADDRESSES]
        (folder / "collateral.toml").write_text(
            "\n".join([*lines, *self.settings, f"development_roots = {sorted(self.roots)}"])
        )
        (folder / "signer.json").write_bytes(appointment)

    def amd(self, vendor, chip, *revoked, age=0):
        base, files, tcb = f"/amd/vcek/v1/{vendor.product}", vendor.to_files(), chip.tcb
        levels = f"blSPL={tcb[0]:02}&teeSPL={tcb[1]:02}&snpSPL={tcb[6]:02}&ucodeSPL={tcb[7]:02}"
        self.roots.add(vendor.root)
        self.answers |= {
            f"{base}/cert_chain": (files["ask.pem"] + files["ark.pem"], {}),
            f"{base}/crl": (vendor.revocation_list(*revoked, now=int(self.clock()) - age), {}),
            f"{base}/{chip.chip_id.hex()}?{levels}": (chip.endorsements[0], {}),
        }

    def intel(self, choice="update=standard", **changes):
        vendor, now = intel_vendor.intel_vendor(), int(self.clock())
        self.roots.add(vendor.fingerprint)
        members = vendor.members(**{"issued": now, "next_update": now + 30 * DAY} | changes)
        self.answers |= pcs_answers(members, intel_vendor.FMSPC.hex(), choice)

    def nvidia(self, rims, *chains):
        for name, rim in rims.items():
            answer = {"id": name, "rim": base64.b64encode(rim).decode(), "rim_format": "TCG"}
            self.answers[f"/nvidia_rim/v1/rim/{name}"] = json.dumps(answer).encode(), {}
        for chain in chains:
            self.roots.add(chain.root)
            self.pairs += pairwise(chain.links)

    def ocsp(self, data):
        asked, now = ocsp.load_der_ocsp_request(data), int(self.clock())
        subject, issuer = next(each for each in self.pairs if each[0].certificate.serial_number == asked.serial_number)
        status = ocsp.OCSPCertStatus.REVOKED if subject.der in self.revoked else ocsp.OCSPCertStatus.GOOD
        return nvidia.ocsp_response(
            subject, issuer, status=status, this_update=now, next_update=now + DAY, algorithm=asked.hash_algorithm
        )


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(self.server.answers.get(self.path))

    def do_POST(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        right = (self.path, self.headers["Content-Type"]) == ("/nvidia_ocsp/", "application/ocsp-request")
        self.answer((self.server.ocsp(data), {}) if right else None)

    def answer(self, found):
        self.server.asked.append((self.server.clock(), self.path))
        status, body, headers = next(self.server.faults, (200, *found) if found else (404, b"", {}))
        if status:  # otherwise the connection breaks
            self.send_response(status)
            for name, value in {"Content-Length": len(body), **headers}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *arguments):
        pass


@contextmanager
def vendor_services(monkeypatch, clock=time.time):
    monkeypatch.setenv("no_proxy", "*")
    with VendorServices(clock) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
