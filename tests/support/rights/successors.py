"""Successors of an owner in a running cluster."""

import time
from dataclasses import replace

import pytest

from keyquorum.data.sealed.sealing import describe
from keyquorum_coordinator.cli import init
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.job.options import JobOptions
from tests.support.bed.clock import START
from tests.support.bed.cluster import connect
from tests.support.data_sets import SECRET
from tests.support.rights.teams import Team
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.coordinator import Caller
from tests.support.scenes.transfers import Scene


@pytest.fixture
def dora(owners):
    return owners.new("dora")


@pytest.fixture
async def heir(owners, dora, monkeypatch):
    """Alice's client for the name dora, which she has inherited."""
    await owners.transfer(dora, owners.alice)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as client:
        monkeypatch.delenv("KEYQUORUM_FOR")
        yield client


@pytest.fixture
def local(tmp_path):
    made = Scene(tmp_path)
    yield made
    made.committee.close()


def granted_job(local, **limits):
    """Bob inherits the hospital, and grants it his own data. Alice is its member. Returns her job and its input."""
    local.transfer()
    committee, bob, alice = local.committee, local.bob.identity, local.committee.owner.identity
    header, end = local.sealed(local.bob), START + 9999
    grant = Grant(header.digest, "hospital", START, end, "0" * 32, to_identity=bob.public.fingerprint, listed=True)
    grant = replace(grant, **limits)
    member = Delegation(
        name="alice",
        fingerprint=alice.public.fingerprint,
        actions=("submit", "use-data"),
        not_after=end,
        nonce="0" * 32,
    )
    listed = (ListedGrant.of(grant),)
    for value in (
        Delegations(owner="hospital", identity=bob.public, delegations=(member,)),
        DataSetValue(owner="bob", identity=bob.public, name="cohort", digest=header.digest, grants=listed),
    ):
        enter(committee, owners_change(committee, bob, value))
    local.hospital = local.heir
    keys = Team.acting(local, alice, "alice")
    key = Team.job_key(local, keys).encoded
    options = JobOptions(sealed_key=key, delegate=keys.delegate, data={"/d": header.digest})
    job = committee.manifest(owner="hospital", owner_identity=bob.public, options=options)
    given = DataInput(header.encoded, grant.sign(bob))
    request = Team.logged(local, sign_manifest(job, alice), local.evidence, (given,), data=options.data_sets)
    assert local.outcome(request) == "ok"
    return job, given


def successor_of_alice(config):
    out = config.directory / "callers/owner"
    for each in out.glob("alice-*"):
        each.unlink()
    init.issue_certificate(config.directory, "owner", "alice", out, now=int(time.time()) + 1, replace=True)
    return Caller(config, "owner", "alice")


def forged(local):
    """Bob inherits the hospital. Alice has left that team, and is still in Bob's. Returns her header and change."""
    local.transfer()
    committee, bob, alice = local.committee, local.bob.identity, local.committee.owner.identity
    terms = {"name": "alice", "fingerprint": alice.public.fingerprint, "actions": ("store",), "not_after": START + 9999}
    for team, nonces in (("hospital", "0"), ("hospital", ""), ("bob", "1")):
        members = tuple(Delegation(nonce=each * 32, **terms) for each in nonces)
        value = Delegations(owner=team, identity=bob.public, delegations=members)
        enter(committee, owners_change(committee, bob, value))
    false = make_header(describe(local.to, local.heir, "scans", "internal"), SECRET, local.to, alice)
    member = Delegate("alice", alice.public)
    value = DataSetValue(owner="bob", identity=bob.public, name="scans", digest=false.digest, delegate=member)
    return false, owners_change(committee, alice, value)
