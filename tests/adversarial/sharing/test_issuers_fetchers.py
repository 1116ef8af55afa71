"""A fetcher speaks only for its issuer, and the coordinator cannot bring back a key that has ended."""

import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.addons.collateral.issuer_keys import merged
from keyquorum.addons.collateral.key_sets import IssuerAccess, fetch_keys, read_keys
from keyquorum.admin.proposals.planning import _issuer
from keyquorum_coordinator.sharing.issuer_keys import FetchedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import MAX_LIFETIME
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.workloads import KEY_SET_SECONDS, FetchedKey, IssuerKeys, Issuers
from keyquorum_custodian.trust.issuer_keys import RetainedIssuerKeys
from scripts.vectors.owners import make_delegation_vectors as samples
from scripts.vectors.vector_files import b64
from tests.support.ceremonies import refused
from tests.support.fakes.fake_issuer import Issuer
from tests.support.processes.teams import published_keys
from tests.support.rights.teams import NOW, own
from tests.support.scenes.changes import enter

__all__ = ["own"]
FETCHER = Identity.generate()


def appoint(own, fetcher):
    entry = {"url": own.issuer.url, "fetcher": fetcher.public.fingerprint}
    enter(own.committee, own.operators_sign("issuers", {"github": entry, "other": own.issuer.entry()}))
    own.node.ledger_documents.update()


def signed(own, *keys, by=FETCHER, **changes):
    keys = keys or (FetchedKey(own.issuer.jwk()),)
    return replace(IssuerKeys(own.cluster_id, "github", own.issuer.url, by.public, NOW, keys), **changes).sign(by)


def test_only_the_appointed_fetcher_brings_keys_and_only_for_its_issuer(own):
    own.delegate(own.ci("decrypt"))
    appoint(own, FETCHER)
    take, thief = own.node.issuer_keys.take, Identity.generate()
    for envelope in (signed(own, by=thief), signed(own, issuer="other"), signed(own, url="https://other.example")):
        refused(Reason.TOKEN, lambda envelope=envelope: take(envelope))
    refused(Reason.NOT_YET_VALID, lambda: take(signed(own, issued_at=NOW + 3600)))
    assert "have arrived" in own.refuses(own.asks(own.workload()), "TOKEN", "delegate").message
    take(signed(own))
    own.serves(own.asks(own.workload()))
    appoint(own, Identity.generate())
    own.refuses(own.asks(own.workload()), "TOKEN", "delegate")


def test_a_retired_key_serves_only_its_jobs_and_does_not_come_back(own):
    own.delegate(own.ci("decrypt", "submit"))
    appoint(own, FETCHER)
    kept, earlier, old = own.node.issuer_keys, signed(own), own.workload()
    kept.take(earlier)
    retired = FetchedKey(own.issuer.jwk(), NOW + 5)
    own.issuer.change_key()
    own.committee.clock.now += 10
    kept.take(signed(own, FetchedKey(own.issuer.jwk()), retired, issued_at=NOW + 5))
    own.serves(own.asks(own.workload()))
    own.refuses(own.asks(old), "TOKEN", "delegate")
    own.serves(own.runs(old, issued_at=NOW, not_before=NOW))
    restarted = RetainedIssuerKeys(kept._folder, own.node.sources, own.committee.clock)
    for each in (kept, restarted):
        refused(Reason.ROLLBACK, lambda each=each: each.take(earlier))


def test_a_forgotten_key_does_not_come_back_as_a_retired_one(own):
    own.delegate(own.ci("submit"))
    appoint(own, FETCHER)
    kept, thief, stolen = own.node.issuer_keys, own.workload(), own.issuer.jwk()
    kept.take(signed(own))
    own.serves(own.runs(thief, issued_at=NOW, not_before=NOW))
    own.issuer.change_key()
    current = FetchedKey(own.issuer.jwk())
    own.committee.clock.now += 10
    kept.take(signed(own, current, issued_at=NOW + 5))
    kept.take(signed(own, current, FetchedKey(stolen, NOW + 6), issued_at=NOW + 6))
    own.refuses(own.runs(thief, issued_at=NOW, not_before=NOW), "TOKEN", "delegate")
    restarted = RetainedIssuerKeys(kept._folder, own.node.sources, own.committee.clock)
    assert restarted.key_ids("github", FETCHER.public.fingerprint) == (current.id,)
    restarted.take(signed(own, current, FetchedKey(stolen), issued_at=NOW + 7))
    assert FetchedKey(stolen).id in restarted.key_ids("github", FETCHER.public.fingerprint)


def test_a_withheld_key_set_ends_the_one_before_it(own):
    own.delegate(own.ci("decrypt"))
    appoint(own, FETCHER)
    own.node.issuer_keys.take(signed(own, issued_at=NOW - KEY_SET_SECONDS + 5))
    own.serves(own.asks(own.workload()))
    own.committee.clock.now += 10
    own.refuses(own.asks(own.workload()), "EXPIRED", "delegate")


@pytest.mark.parametrize(("days", "said"), [(0, ""), (2, "expire at"), (3, "workloads get no keys")])
async def test_the_coordinator_warns_before_a_key_set_ends(days, said):
    listed = Issuers.read(Bulletin("demo", "issuers", 1, 1, 2, samples.issuers()))
    teams = SimpleNamespace(issuers=AsyncMock(return_value=listed))
    database = SimpleNamespace(read=AsyncMock(return_value=samples.key_set().sign(samples.FETCHER)))
    fanout = SimpleNamespace(links={}, roster=SimpleNamespace(is_at_least=lambda _: True))
    warnings = await FetchedKeys(teams, database, fanout).relay(samples.NOW + days * 86400)
    assert [said in each for each in warnings] == ([True] if said else [])


def test_a_retired_key_is_kept_as_long_as_a_job_can_last():
    first, second = FetchedKey(Issuer().jwk()), FetchedKey(Issuer().jwk())
    rotated = merged([second], [first], NOW)
    assert rotated == merged([second], rotated, NOW + MAX_LIFETIME - 1) == (second, FetchedKey(first.jwk, NOW))
    assert merged([second], rotated, NOW + MAX_LIFETIME) == (second,)
    assert merged([first, second], rotated, NOW + 1) == (first, second)


def test_keys_are_not_fetched_in_the_clear_or_from_another_issuer():
    refused(Reason.TOKEN, lambda: fetch_keys("spiffe://example.org", None))
    with published_keys() as issuer:
        address, issuer.url = issuer.url, "https://other.example"
        refused(Reason.TOKEN, lambda: fetch_keys(address, None))
        assert fetch_keys(issuer.url, f"{address}/keys") == [FetchedKey(issuer.jwk())]


@pytest.mark.parametrize("change", [{"d": "AQ"}, {"use": "enc"}])
def test_a_private_key_or_a_set_without_signing_keys_is_refused(change):
    refused(Reason.MALFORMED, lambda: read_keys(json.dumps({"keys": [Issuer().jwk() | change]}).encode()))


UNSUPPORTED = {
    "Ed25519": {"kty": "OKP", "crv": "Ed25519", "x": "A" * 43},
    "ML-DSA": {"kty": "AKP", "alg": "ML-DSA-65", "pub": "A" * 2603},
    "another curve": {"kty": "EC", "crv": "secp256k1", "x": "A" * 43, "y": "A" * 43},
    "short RSA": {"kty": "RSA", "e": "AQAB", "n": "_" * 170 + "8"},
    "incomplete": {"kty": "RSA"},
}


@pytest.mark.parametrize("other", UNSUPPORTED.values(), ids=UNSUPPORTED)
def test_the_fetcher_and_a_plan_skip_keys_of_unsupported_types(other, tmp_path):
    supported = Issuer().jwk()
    published = json.dumps({"keys": [*[other] * 40, supported]})
    assert read_keys(published.encode()) == [FetchedKey(supported)]
    (tmp_path / "keys.json").write_text(published)
    assert _issuer("eks", {"url": "https://a.example", "keys": "keys.json"}, tmp_path)["keys"] == [supported]
    refused(Reason.MALFORMED, read_keys, json.dumps({"keys": [other]}).encode())
    refused(Reason.MALFORMED, read_keys, json.dumps({"keys": [other | {"d": "AQ"}, supported]}).encode())


def test_a_token_that_cannot_be_sent_is_not_shown(tmp_path):
    (tmp_path / "token").write_text("first-secret\nsecond-secret\n")
    with published_keys() as issuer:
        error = refused(Reason.MALFORMED, fetch_keys, issuer.url, None, IssuerAccess(tmp_path / "token"))
    assert "-secret" not in str(error)


def test_a_plan_names_a_fetcher_by_its_key_file(tmp_path):
    (tmp_path / "fetcher.pub.json").write_text(json.dumps({"identity": b64(FETCHER.public.to_bytes())}))
    entry = _issuer("eks", {"url": "https://a.example", "fetcher": "fetcher.pub.json"}, tmp_path)
    assert entry == _issuer("eks", entry, tmp_path) == entry | {"fetcher": FETCHER.public.fingerprint}
