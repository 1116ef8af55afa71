"""Writes docs/spec/vectors/delegations.json: lists of delegations, tokens, key sets, logins and a key request."""

from __future__ import annotations

import json
from dataclasses import replace

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from keyquorum_core.attestation.formats.base64url import encode
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.release.key_request import KeyRequest, delegate_sha256
from keyquorum_core.workloads import KEY_SET_SECONDS, FetchedKey, IssuerKeys, Login, audience, sealing_info
from scripts.vectors.vector_files import NOW, Vector, b64, fixed, identity, recipient, write

CLUSTER_ID = fixed("cluster id").hex()
LAB, BOB, WORKLOAD = identity("lab"), identity("bob"), identity("workload")
FETCHER = identity("fetcher")
AUDIENCE = audience(CLUSTER_ID, WORKLOAD.public.fingerprint)
URL = "https://issuer.example"
PERSON = Delegation(
    name="bob", actions=("decrypt", "store"), not_after=NOW, nonce="01" * 16, fingerprint=BOB.public.fingerprint
)
CI = Delegation(
    name="ci", actions=("submit",), not_after=NOW, nonce="02" * 16, issuer="github", claims={"sub": "repo:acme/app:*"}
)
_KEY = ec.derive_private_key(int.from_bytes(fixed("issuer", 31), "big"), ec.SECP256R1())


def jwk() -> dict[str, object]:
    point = _KEY.public_key().public_numbers()
    x, y = (encode(each.to_bytes(32, "big")) for each in (point.x, point.y))
    return {"kty": "EC", "crv": "P-256", "x": x, "y": y}


def issuers() -> dict[str, object]:
    return {"github": {"url": URL, "keys": [jwk()]}, "eks": {"url": URL, "fetcher": FETCHER.public.fingerprint}}


def key_set() -> IssuerKeys:
    return IssuerKeys(CLUSTER_ID, "eks", URL, FETCHER.public, NOW, (FetchedKey(jwk()),))


def token(algorithm: str = "ES256", **changes: object) -> str:
    claims = {"iss": URL, "sub": "repo:acme/app:ref:refs/heads/main", "aud": AUDIENCE, "exp": NOW + 600} | changes
    signed = ".".join(encode(json.dumps(each).encode()) for each in ({"alg": algorithm}, claims))
    pair = decode_dss_signature(_KEY.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
    return f"{signed}.{encode(b''.join(each.to_bytes(32, 'big') for each in pair))}"


def login() -> Login:
    return Login(CLUSTER_ID, "lab", Delegate("ci", WORKLOAD.public, "github", token()), b"signing request")


def _listed(name: str, expect: str, *entries: dict[str, object]) -> Vector:
    body = Delegations(owner="lab", identity=LAB.public).body() | {"delegations": list(entries)}
    change = Bulletin("demo", Delegations.KIND, 1, NOW, NOW + 600, body, cluster_id=CLUSTER_ID)
    return {"name": name, "operation": "list", "envelope": b64(sign_bulletin(change, [LAB])), "expect": expect}


def _lists() -> list[Vector]:
    person, ci = write_members(PERSON), write_members(CI)
    known = {"ids": [PERSON.id, CI.id], "digests": [each.digest(LAB.public) for each in (PERSON, CI)]}
    return [
        _listed("a person and workloads", "ok", person, ci) | known,
        _listed("a name twice", "MALFORMED", person, person),
        _listed("all repositories", "MALFORMED", ci | {"claims": {"sub": "repo:*"}}),
        _listed("a star inside a name", "MALFORMED", ci | {"claims": {"sub": "repo:acme*"}}),
    ]


def _tokens() -> list[Vector]:
    cases = (
        ("a valid token", "ok", token()),
        ("one audience in a list", "ok", token(aud=[AUDIENCE])),
        ("two audiences", "TOKEN", token(aud=[AUDIENCE, "other"])),
        ("another identity", "TOKEN", token(aud=audience(CLUSTER_ID, BOB.public.fingerprint))),
        ("another cluster", "TOKEN", token(aud=audience("0" * 64, WORKLOAD.public.fingerprint))),
        ("another issuer", "TOKEN", token(iss=URL + "/other")),
        ("another repository", "TOKEN", token(sub="repo:acme/app-2:ref:refs/heads/main")),
        ("the algorithm none", "TOKEN", token("none")),
        ("its end is now", "EXPIRED", token(exp=NOW)),
        ("an end that is no number", "TOKEN", token(exp=float("nan"))),
        ("valid for a week", "TOKEN", token(exp=NOW + 7 * 86400)),
        ("not valid yet", "NOT_YET_VALID", token(nbf=NOW + 121)),
        ("two parts", "MALFORMED", token().rpartition(".")[0]),
    )
    return [{"name": name, "operation": "token", "token": text, "expect": expect} for name, expect, text in cases]


def _key_sets() -> list[Vector]:
    valid = key_set()
    cases = (
        ("a fetcher's key set", "ok", valid, FETCHER),
        ("a key that was retired later", "ok", replace(valid, keys=(FetchedKey(jwk(), NOW + 1),)), FETCHER),
        ("a retired key", "TOKEN", replace(valid, keys=(FetchedKey(jwk(), NOW),)), FETCHER),
        ("a key set that another has signed", "SIGNATURE", valid, BOB),
        ("a fetcher that is not appointed", "TOKEN", replace(valid, fetcher=BOB.public), BOB),
        ("a key set for another name", "TOKEN", replace(valid, issuer="github"), FETCHER),
        ("a key set of another url", "TOKEN", replace(valid, url=URL + "/other"), FETCHER),
        ("a key set for another cluster", "TOKEN", replace(valid, cluster_id="0" * 64), FETCHER),
        ("a key set of three days", "EXPIRED", replace(valid, issued_at=NOW - KEY_SET_SECONDS), FETCHER),
        ("a key set from the future", "NOT_YET_VALID", replace(valid, issued_at=NOW + 121), FETCHER),
    )
    return [
        {"name": name, "operation": "key-set", "envelope": b64(keys.sign(signer)), "expect": expect}
        for name, expect, keys, signer in cases
    ]


def _signed() -> list[Vector]:
    request = KeyRequest(
        key_id="key-1",
        epoch=1,
        purpose="data",
        name="app",
        classification="internal",
        export_control="",
        owner="lab",
        owner_identity=LAB.public,
        owner_hpke=recipient("bob", "MLKEM768_X25519").public,
        not_before=NOW,
        not_after=NOW + 600,
        issued_at=NOW,
        nonce="03" * 16,
        delegate=Delegate("bob", BOB.public),
    )
    known = {"context": request.context().hex(), "delegate_sha256": delegate_sha256(request)}
    cases: tuple[tuple[str, str, str, bytes, dict[str, str]], ...] = (
        ("a member's request", "request", "ok", request.sign(BOB), known),
        ("signed by the team, not the delegate", "request", "SIGNATURE", request.sign(LAB), {}),
        ("another team", "request", "UNKNOWN_OWNER", replace(request, owner_identity=BOB.public).sign(BOB), {}),
        ("a login", "login", "ok", login().sign(WORKLOAD), {}),
        ("a login with another's token and identity", "login", "SIGNATURE", login().sign(BOB), {}),
    )
    return [
        {"name": name, "operation": operation, "envelope": b64(envelope), "expect": expect, **more}
        for name, operation, expect, envelope, more in cases
    ]


if __name__ == "__main__":
    write(
        "delegations",
        "Open each list, request or login of `team`. Verify each token at `now`, for `audience`, with `issuers` and the"
        " claims of `delegation`. With each key set, verify `a valid token` for the issuer eks."
        " `sealing_info` is for custodian ch-1 and that audience (docs/spec/delegations.md).",
        [*_lists(), *_tokens(), *_signed(), *_key_sets()],
        team=b64(LAB.public.to_bytes()),
        now=NOW,
        audience=AUDIENCE,
        issuers=issuers(),
        delegation=write_members(CI),
        sealing_info=sealing_info(CLUSTER_ID, "ch-1", WORKLOAD.public.fingerprint).hex(),
    )
