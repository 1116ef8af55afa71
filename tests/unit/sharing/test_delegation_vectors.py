"""Runs docs/spec/vectors/delegations.json, and pins the bytes of delegations and logins."""

import base64
import json
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.changes.owners import open_owners
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import read_members, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.release.key_request import delegate_sha256, open_owned
from keyquorum_core.workloads import IssuerKeys, Issuers, Login, read_token, sealing_info
from scripts.vectors.owners.make_delegation_vectors import CI, key_set, login
from tests.support.ceremonies import refused
from tests.support.fakes.fake_issuer import Issuer

FILE = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/delegations.json").read_text())
VECTORS = {each["name"]: each for each in FILE["vectors"]}
TEAM = PublicIdentity.from_bytes(base64.b64decode(FILE["team"]))


def issuers(body):
    return Issuers.read(Bulletin("demo", "issuers", 1, 1, 2, body))


def envelope_of(vector):
    given = vector["envelope"]
    if isinstance(given, str):
        return base64.b64decode(given)
    base = envelope_of(VECTORS[given["base"]])
    return base[: given["at"]] + base64.b64decode(given["insert"]) + base[given["at"] + given["remove"] :]


def run(vector):
    if vector["operation"] == "list":
        listed = open_owners(envelope_of(vector))[1].delegations
        assert [[each.id for each in listed], [each.digest(TEAM) for each in listed]] == [
            vector["ids"],
            vector["digests"],
        ]
    elif vector["operation"] == "token":
        token = read_token(vector["token"])
        issuers(FILE["issuers"]).get("github").verify(token, FILE["audience"], FILE["now"])
        read_members(Delegation, Fields(dict(FILE["delegation"]), "delegation")).require_claims(token)
    elif vector["operation"] == "key-set":
        fetched = IssuerKeys.open(envelope_of(vector), FILE["audience"].split(":")[1])
        issuer = issuers(FILE["issuers"]).get("eks").with_fetched(fetched, at=FILE["now"], now=FILE["now"])
        issuer.verify(read_token(VECTORS["a valid token"]["token"]), FILE["audience"], FILE["now"])
    elif vector["operation"] == "request":
        request = open_owned(envelope_of(vector), TEAM).document
        assert (request.context().hex(), delegate_sha256(request)) == (vector["context"], vector["delegate_sha256"])
    else:
        assert Login.open(envelope_of(vector)).owner == "lab"


@pytest.mark.parametrize("name", VECTORS)
def test_vector(name):
    try:
        run(VECTORS[name])
    except KeyquorumError as error:
        found = str(error.reason)
    else:
        found = "ok"
    assert found == VECTORS[name]["expect"]


def test_the_bytes_are_pinned():
    assert jcs.dumps(write_members(CI)) == (
        b'{"actions":["submit"],"claims":{"sub":"repo:acme/app:*"},"classifications":[],"fingerprint":"",'
        b'"issuer":"github","keys":[],"name":"ci","names":[],"nonce":"02020202020202020202020202020202",'
        b'"not_after":1800000000}'
    )
    members = json.loads(login().payload())
    assert [*members, *members["delegate"]] == [
        "cluster_id",
        "delegate",
        "owner",
        "signing_request",
        "identity",
        "issuer",
        "name",
        "token",
    ]
    members = json.loads(key_set().payload())
    assert [*members, *members["keys"][0]] == ["cluster_id", "fetcher", "issued_at", "issuer", "keys", "url", "jwk"]
    assert IssuerKeys.PAYLOAD_TYPES == ("application/vnd.keyquorum.issuer-keys.v1+json",)
    _, cluster_id, fingerprint = FILE["audience"].split(":")
    assert sealing_info(cluster_id, "ch-1", fingerprint).hex() == FILE["sealing_info"]


@pytest.mark.parametrize(
    "changes",
    [{"claims": {"ref": "main"}}, {"claims": {"sub": "repo:*:*"}}, {"actions": ("store",)}, {"fingerprint": "0" * 64}],
)
def test_a_delegation_that_would_surprise_its_owner_is_refused(changes):
    with pytest.raises(MalformedError):
        replace(CI, **changes)


def test_claims_can_be_nested_and_only_texts_fit():
    nested = replace(CI, claims={"sub": "a", "kubernetes.io/pod/name": "7"})
    nested.require_claims(read_token(Issuer().token("", 0, sub="a", **{"kubernetes.io": {"pod": {"name": "7"}}})))
    for other in ({"pod": {"name": 7}}, {"pod": "7"}, None):
        with pytest.raises(RefusedError, match="does not fit"):
            nested.require_claims(read_token(Issuer().token("", 0, sub="a", **{"kubernetes.io": other})))


def test_a_spiffe_issuer_vouches_only_for_its_trust_domain():
    spire = Issuer("spiffe://example.org")
    listed = issuers({"spire": spire.entry()}).get("spire")
    listed.verify(read_token(spire.token("a", 5, iss=None, iat=None, sub="spiffe://example.org/app")), "a", 5)
    with pytest.raises(RefusedError, match="another issuer"):
        listed.verify(read_token(spire.token("a", 5, sub="spiffe://example.org.evil/app")), "a", 5)


@pytest.mark.parametrize("change", [{"d": "AQ"}, {"x": "AQ"}, {"kty": "oct"}, {"kty": "RSA", "n": "_w", "e": "Aw"}])
def test_private_weak_and_broken_keys_of_issuers_are_refused(change):
    with pytest.raises(MalformedError):
        issuers({"a": {"url": "https://a.example", "keys": [Issuer().jwk() | change]}})


@pytest.mark.parametrize("members", [{}, {"fetcher": "0" * 63}, {"fetcher": "0" * 64, "keys": [Issuer().jwk()]}])
def test_an_issuer_has_either_keys_or_a_fetcher(members):
    with pytest.raises(MalformedError):
        issuers({"a": {"url": "https://a.example", **members}})


def test_a_delegation_to_a_person_has_no_claims():
    """A person shows no token, so the claims would limit nothing."""
    person = replace(CI, fingerprint="0" * 64, issuer="", claims={})
    refused(Reason.MALFORMED, lambda: replace(person, claims=CI.claims))


def test_a_claim_cannot_end_with_both_kinds_of_wildcard():
    error = refused(Reason.MALFORMED, lambda: replace(CI, claims={"sub": "repo:acme/*:*"}))
    assert "has a * that cannot be used" in error.message
