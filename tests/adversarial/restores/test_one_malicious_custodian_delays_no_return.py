"""One invalid answer blocks no restore or repair, and a custodian that connects gets the ledger."""

import asyncio
import dataclasses
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.admin.keys.certificates import fetch_certificate
from keyquorum_coordinator.ledger.restoring import rejoin
from keyquorum_core.backup.recovery_statement_checks import open_testimony
from keyquorum_core.backup.recovery_statements import KnownEpoch, sign_testimony
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.errors import Reason
from keyquorum_protos.v1 import custodian_pb2, restoration_pb2
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.committee import committee_with_key, found_committee
from tests.support.ceremonies import refused
from tests.support.scenes.restoring import approve, wreck_and_restore

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    made = committee_with_key(tmp_path_factory.mktemp("liar"))
    made.close()
    return made


@pytest.fixture
def committee(original, tmp_path):
    made = original.copy(tmp_path / "all")
    yield made
    made.close()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("lie", ["rubbish", "another date", "another author", "too large"])
async def test_a_bad_testimony_only_makes_its_author_missing(committee, monkeypatch, lie):
    wreck_and_restore(committee, "ch-1")
    nodes = {name: committee.open(name) for name in committee.ids}
    restored, carried = nodes["ch-1"], []
    approve(restored)
    nonce, _ = restored.restoration.challenge()
    honest, own = (nodes[name].restoration.testify("ch-1", nonce, {})[0] for name in ("is-1", "no-1"))
    said = open_testimony(own, "ch-1", nonce, committee.roster)
    false = {
        "rubbish": b"rubbish",
        "another date": sign_testimony(dataclasses.replace(said, time=1), nodes["no-1"].keystore.identity()),
        "another author": honest,
        "too large": own + b" " * len(honest),
    }[lie]
    monkeypatch.setattr(rejoin, "_MAX_CARRIED", 5 * len(honest) // 2)

    async def vouch(request, **_):
        carried.append(request)
        restored.restoration.vouch(request.nonce, list(request.testimonies), list(request.documents))
        return restoration_pb2.VouchResponse()

    def link(name, **calls):
        return SimpleNamespace(id=name, restoration=SimpleNamespace(**calls))

    def testify(testimony):
        return AsyncMock(return_value=restoration_pb2.TestifyResponse(testimony=testimony, documents=[b"rubbish"]))

    challenge = AsyncMock(return_value=restoration_pb2.ChallengeResponse(nonce=nonce))
    links = [
        link("ch-1", Challenge=challenge, Vouch=vouch),
        link("no-1", Testify=testify(false)),
        link("is-1", Testify=testify(honest)),
    ]
    fanout = SimpleNamespace(roster=committee.roster, links={each.id: each for each in links})
    vouching = rejoin.RejoinRelay(fanout, committee.clock)
    await vouching.vouch("ch-1")
    assert (carried[0].testimonies, carried[0].documents) == ([honest], [])
    assert "the recovery statement of no-1 is missing" in restored.restoration.waits_for
    (row,) = restored.ceremonies.approvals.pending()
    restored.ceremonies.approvals.decide(row.request_id, row.subject, approve=True)
    await vouching.vouch("ch-1")
    assert not restored.restore_state.restored


CLAIMS = {
    "newer roster": {"roster_version": 99},
    "other roster": {"roster_digest": "ab" * 32},
    "other log": {"log": "ab" * 32},
    "longer ledger": {"ledger_size": 10**9, "ledger_root": "ab" * 32},
    "newer document": {"documents": {"inventory": (99, "ab" * 32)}},
    "other certificate": {"epochs": {("key-1", 1): KnownEpoch("destroyed", "ab" * 32)}},
    "high number": {"signed": {"key-1": 10**9}},
    "high number of a future key": {"signed": {"next-key": 10**9}},
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("claim", CLAIMS)
def test_an_objection_without_proof_makes_its_author_missing_unless_a_quorum_objects(original, tmp_path, claim):
    now = [int(original.clock())]
    committee = original.copy(tmp_path / "all", lambda: now[0])
    try:
        wreck_and_restore(committee, "ch-1")
        nodes = {name: committee.open(name) for name in committee.ids}
        restored, approvals = nodes["ch-1"], nodes["ch-1"].ceremonies.approvals
        approve(restored)

        def vouch(**claims):
            nonce, given = restored.restoration.challenge()[0], []
            for name in ("is-1", "no-1"):
                honest = nodes[name].restoration.testify("ch-1", nonce, {})[0]
                said = open_testimony(honest, "ch-1", nonce, committee.roster)
                known = dataclasses.replace(said.known, **claims.get(name[:2], {}))
                given.append(sign_testimony(dataclasses.replace(said, known=known), nodes[name].keystore.identity()))
            return restored.restoration.vouch(nonce, given)

        refused(Reason.RESTORED, lambda: vouch(no=CLAIMS[claim]))
        assert not approvals.pending(), "the proof may still arrive"
        now[0] += 60
        refused(Reason.RESTORED, lambda: vouch(no=CLAIMS[claim]))
        (row,) = approvals.pending()
        assert row.difference[1].startswith("- no-1 objects, but no proof has arrived: ")
        approvals.decide(row.request_id, row.subject, approve=True)
        for _ in range(2):
            refused(Reason.RESTORED, lambda: vouch(no=CLAIMS[claim], **{"is": CLAIMS["newer roster"]}))
            now[0] += 60
        assert not approvals.pending(), "no approval overrides a quorum"
        proof = vouch(no=CLAIMS[claim])
        assert (proof.missing, proof.signed, proof.withhold) == (("no-1",), {"key-1": 1}, {})
        assert not restored.restore_state.restored
    finally:
        committee.close()


@pytest.mark.parametrize("knows_roster", [True, False])
async def test_the_right_payload_with_false_signatures_is_not_used_for_a_repair(committee, knows_roster):
    real = committee.open("ch-1").keystore.epoch("key-1", 1).certificate
    found = peek_certificate(real)
    false = sign_many([Identity.generate()], CERTIFICATE_TYPE, found.to_payload())
    answers = (AsyncMock(return_value=custodian_pb2.GetCertificateResponse(certificate=c)) for c in (false, real, real))
    links = {n: SimpleNamespace(ceremonies=SimpleNamespace(GetCertificate=each)) for n, each in enumerate(answers)}
    assert await fetch_certificate(links, [committee.roster] * knows_roster, "key-1", 1, found.digest) == real


async def test_a_custodian_that_connects_is_asked_to_cosign_without_a_new_leaf(tmp_path):
    async with with_coordinator(found_committee(tmp_path / "custodians"), tmp_path / "coordinator") as scene:
        witnesses = scene.running.server.witnesses
        witnesses._interval = 3600

        async def cosigners_are(*names):
            while witnesses._cosigned_last != set(names):  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.05)

        async with asyncio.timeout(50):
            await scene.down("no-1")
            while scene.running.server.fanout.links["no-1"].connected:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            witnesses.poke()
            await cosigners_are("ch-1", "is-1")
            await scene.up("no-1")
            await cosigners_are("ch-1", "is-1", "no-1")
