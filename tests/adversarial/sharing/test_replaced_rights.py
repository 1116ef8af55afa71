"""A later grant or appointment ends exactly the earlier ones that it should."""

import asyncio
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from keyquorum.cli.commands.sharing.grant import list_grants
from keyquorum.sharing.reviews import methods
from keyquorum_core.changes.rules import name_of
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.server.calls.collateral import CollateralStoreService
from keyquorum_protos.v1 import collateral_pb2 as pb
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.rights import clean_room
from tests.support.rights.clean_room import COPY, room, running
from tests.support.rights.owners_changes import scene
from tests.support.scenes.changes import enter, show
from tests.support.vendors.vendor_services import appoint

__all__ = ["room", "running", "scene"]
pytestmark = pytest.mark.slow


def pushed(room, name):
    file = room.folder / f"{name}.kqs"
    room.ward.encrypt(room.running.key, room.folder / "ward", file, classification="research", name=name)
    room.ward.data_push(file)
    return f'"ward/{name}" = "/data/a"'


def copied(room, folder):
    job = room.lab.submit(folder, key=room.running.key).id
    room.lab.wait(job, timeout=40)
    with room.lab.result(job) as result:
        return result.files["copy"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("differs", ["region", "code"])
def test_a_grant_that_goes_on_is_not_reported_as_replaced(room, caplog, differs):
    data, ward = pushed(room, differs), room.ward
    leaky, fixed = room.job(COPY, data), room.job(clean_room.START, data)
    first, second = {"regions": room.running.region}, {"regions": "JP"}
    if differs == "code":
        first, second = ({"entrypoint_sha256": ward.grant_digest(x)} for x in (leaky, fixed))
    ward.grant_create(differs, to="alice", until="1d", unrestricted=True, **first)
    new = ward.grant_create(differs, to="alice", until="1d", unrestricted=True, **second)
    assert (new.state, new.replaces) == ("active", ())
    assert "replaces grant" not in caplog.text
    assert copied(room, leaky) == b"Patient of ward"


def test_a_revoked_grant_is_not_reported_as_replaced(room, caplog):
    pushed(room, "again")
    create = partial(room.ward.grant_create, "again", to="alice", until="1d", unrestricted=True)
    room.ward.grant_revoke(create().id)
    second = create()
    assert second.replaces == ()
    assert "replaces grant" not in caplog.text
    # The coordinator's word alone hides nothing.
    room.sql("UPDATE grants SET revoked = 1 WHERE grant_id = ?", second.id)
    assert {each.id: each.state for each in room.ward.grants()}[second.id] == "revoked"
    assert create().replaces == (second.id,)


def test_the_list_shows_which_grant_gives_the_plaintext(room, capsys):
    for decrypt in (False, True):
        room.clinic.grant_create("set", to="ward", until="1d", decrypt=decrypt, unrestricted=True)
        list_grants(room.profiles["clinic"])
        assert ("decrypt  allowed on ward's own machine" in capsys.readouterr().out) is decrypt


def test_a_short_id_is_refused_with_the_way_to_the_whole_one(room):
    assert "keyquorum grant list" in refused(Reason.MALFORMED, room.ward.grant_revoke, "abcd1234").next_step
    assert "keyquorum key ceremonies" in refused(Reason.NOT_FOUND, room.lab.ceremony_cancel, "abcd1234").next_step


def test_the_status_advises_to_revoke_a_grant_to_a_removed_owner(room):
    grant = room.clinic.grant_create("set", to="gone", until="1d", identity="ab" * 32, unrestricted=True)
    assert "removed on purpose, revoke the grants to it" in str(room.clinic.status().prospects)
    room.clinic.grant_revoke(grant.id)


def test_one_request_gives_one_grant(room, monkeypatch):
    folder = room.job(COPY, pushed(room, "twice"))
    asked = room.lab.grant_request("ward/twice", folder, runs=1).id
    with monkeypatch.context() as lying:
        lying.setattr(methods.ReviewMethods, "_decide", AsyncMock(side_effect=UnavailableError(Reason.UNAVAILABLE, "")))
        refused(Reason.UNAVAILABLE, room.approve, room.ward, asked)
    assert copied(room, folder)
    with room.ward.grant_review(asked) as review:
        again = partial(room.ward.grant_approve, asked, review.digest, review_outputs=True)
    refused(Reason.STATE, again)
    room.ward.grant_revoke(next(each.id for each in room.ward.grants() if each.grant.nonce == asked))
    refused(Reason.STATE, again)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["higher version", "lower version", "cut off", "undecided", "during the call"])
def test_no_custodian_takes_a_replaced_signers_collateral(scene, how):
    committee, thief, good = scene.committee, Identity.generate(), Identity.generate()
    operators, node = [each.identity for each in committee.operators], scene.node

    def appointed(key, version, replaces=""):
        made = peek_bulletin(appoint(key, operators, START, version=version))
        return sign_bulletin(replace(made, cluster_id=committee.roster.cluster_id, replaces=replaces), operators)

    def keep(key=None, appointment=b"", work=on_the_spot):
        bundle = sign_bundle(CUSTODIANS, {}, appointment, key, version=1, now=int(committee.clock())) if key else b""
        service = CollateralStoreService(
            node.collateral,
            node.issuer_keys,
            node.sources,
            work,
            CollectorRegistry(),
            lambda: node.reader.require_current(int(committee.clock())),
        )
        return asyncio.run(service.Keep(pb.CollateralBundle(envelope=bundle), None)).warnings

    enter(committee, old := appointed(thief, 5))
    new = appointed(good, 4 if how == "lower version" else 6, name_of(old).digest)
    assert not keep(thief, old)
    names = [each for each in committee.ids if how != "cut off" or each != "ch-1"]
    if how == "undecided":
        enter(committee, new, names=["ch-1"], cosigners=["ch-1", "is-1"])
        refused(Reason.LEDGER_UNWITNESSED, keep, thief, old)
        refused(Reason.LEDGER_UNWITNESSED, keep, good, new)
        show(committee)
    elif how == "during the call":
        waiting, stored = [new], node.config.collateral.read_bytes()

        async def work(function, *arguments):
            if waiting:
                enter(committee, waiting.pop())
            return function(*arguments)

        committee.clock.now += 1
        refused(Reason.ROLLBACK, keep, thief, old, work)
        assert node.config.collateral.read_bytes() == stored
    else:
        enter(committee, new, names=names, cosigners=names)
    if how == "cut off":
        committee.clock.now += 2 * 86400
        refused(Reason.LEDGER_UNWITNESSED, keep, thief, old)
        show(committee)
    refused(Reason.ROLLBACK, keep, thief, old)
    assert "replaced signer" in keep()[0]
    assert keep()[0] in node.warnings()
    assert not keep(good, new)
    refused(Reason.ROLLBACK, keep, thief, old)
