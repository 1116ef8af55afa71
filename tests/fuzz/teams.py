"""Targets for delegations and the tokens of workloads."""

import json

from keyquorum.addons.collateral.key_sets import read_keys
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.encoding.record_fields import read_members, write_members
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.workloads import IssuerKeys, Issuers, Login, read_token
from scripts.vectors.owners import make_delegation_vectors as samples
from tests.fuzz.target import Target


def _issuers(body):
    return Issuers.read(Bulletin("demo", "issuers", 1, 1, 2, body))


def _token(data):
    token = read_token(data.decode("latin-1"))
    samples.CI.require_claims(token)
    _issuers(samples.issuers()).get("github").verify(token, samples.AUDIENCE, samples.NOW)


TEAMS = (
    Target(
        "delegation",
        lambda data: read_members(Delegation, Fields(loads(data, "delegation"), "delegation")),
        lambda: [json.dumps(write_members(each)).encode() for each in (samples.PERSON, samples.CI)],
    ),
    Target(
        "issuers",
        lambda data: _issuers(Fields(loads(data, "issuers"), "issuers").rest()),
        lambda: [json.dumps(samples.issuers()).encode()],
    ),
    Target("workload-token", _token, lambda: [samples.token().encode()]),
    Target("issuer-keys", IssuerKeys.parse, lambda: [samples.key_set().payload()]),
    Target("published-keys", read_keys, lambda: [json.dumps({"keys": [samples.jwk()]}).encode()]),
    Target("login", Login.parse, lambda: [samples.login().payload()]),
)
