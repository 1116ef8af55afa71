"""Writes docs/spec/vectors/joining.json."""

from keyquorum_core.joining.fingerprint_phrase import WORDS
from keyquorum_core.joining.link import BoardLink, pin_of
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import sponsor_phrase
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_runtime.joining.roster_reports import RosterReport
from scripts.vectors.vector_files import b64, fixed, identity, write


def main() -> None:
    parts = {"csr": b"request", "development_root": b"", "hardware": b"{}"}
    request = JoinRequest("demo", "worker", "gpu-1", fixed("ticket").hex(), parts)

    def signed(kind: str, body: dict[str, str]) -> bytes:
        return sign_bulletin(Bulletin("demo", kind, 1, 1000, 2000, body), [identity("olga")])

    cases = [
        ("request", request.encode(), ""),
        ("request with a space", request.encode() + b" ", "MALFORMED"),
        ("request of an unknown role", request.encode().replace(b"worker", b"guest"), "ROLE"),
        ("request with another role's parts", request.encode().replace(b"worker", b"owner"), "MALFORMED"),
        ("request with a path as its name", request.encode().replace(b"gpu-1", b"../x"), "MALFORMED"),
        ("members", signed("members", {"worker gpu-1": request.digest}), ""),
        ("members of an unknown role", signed("members", {"guest gpu-1": request.digest}), "ROLE"),
        ("refusal", signed("refusal", {"refused": request.digest, "reason": "not ours"}), ""),
        ("bulletin that poses as a roster", signed("roster", {}), "BULLETIN"),
    ]
    report = RosterReport(bytes(range(16)), "ch-1", "ab" * 32, 3, b"signature")
    write(
        "joining",
        "docs/spec/joining.md. The link has the certificate 'certificate' and an invitation of zeros.",
        [{"name": name, "envelope": b64(data), "error": error} for name, data, error in cases],
        link=BoardLink("127.0.0.1:7444", "demo", pin_of(b"certificate"), bytes(20)).encode(),
        words_of_request=request.words,
        roster_sha256=fixed("roster").hex(),
        words_with_roster=sponsor_phrase(request, fixed("roster").hex()),
        roster_report={"item": report.encode().decode(), "message": report.message.hex()},
        word_list=" ".join(WORDS),
        identities={"olga": {"public": b64(identity("olga").public.to_bytes())}},
    )


if __name__ == "__main__":
    main()
