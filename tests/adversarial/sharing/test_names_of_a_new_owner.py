"""An heir has one identity for several names. What is signed for one name counts for no other."""

from contextlib import suppress
from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import decrypt_sealed, read_sealed
from keyquorum.data.sealed.key_release import open_header
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.jobs.outcomes.held import _shares
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.datasets.review import Reviewer, make_lock
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.options import JobOptions
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_protos.v1 import reviews_pb2 as pb
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.ceremonies import refused
from tests.support.data_sets import SECRET
from tests.support.keys.earlier_quorums import bobs_profile, push, with_bob
from tests.support.rights.services import owners
from tests.support.rights.successors import dora, heir
from tests.support.rights.teams import own

__all__ = ["dora", "heir", "own", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


async def test_a_request_is_not_for_an_heirs_other_name(owners, dora, heir, monkeypatch, tmp_path):
    (job := tmp_path / "job").mkdir()
    (job / "main.py").write_text("")
    settings = 'entrypoint = "python main.py"\nclassification = "personal"\nregions = ["ch"]\n'
    (job / "job.toml").write_text(f'{settings}[data]\n"dora/d" = "/data/a"\n')
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        await push(owners.scene, alice, tmp_path)
        to = await alice.key_export("key-1")
        Sealer(describe(to, dora, "d", "personal"), to, dora.identity, silent).seal(job, tmp_path / "dora.kqs")
        await heir.data_push(tmp_path / "dora.kqs")
        asked = (await bob.grant_request("dora/d", job)).id
        honest, other = ClientConnection.unary, ReviewMethods(heir._session)
        calls = {pb.ReviewId: "List", pb.ReviewPart: "ReadPart"}

        async def unary(self, method, request, **options):
            if isinstance(request, pb.ReviewDocument):
                return pb.ReviewDone()
            if type(request) in calls:
                method = getattr(other._reviews, calls[type(request)])
            answer = await honest(self, method, request, **options)
            for each in getattr(answer, "items", ()):
                each.owner = "alice"
            return answer

        with monkeypatch.context() as patch, suppress(RefusedError):
            patch.setattr(ClientConnection, "unary", unary)
            with await alice.grant_review(asked) as review:
                await alice.grant_approve(asked, review.digest)
        assert not [f"{each.owner}/{each.name}" for each in await bob.grants()]
        with await heir.grant_review(asked) as review:
            assert (await heir.grant_approve(asked, review.digest)).state == "approved"


async def test_an_approved_result_is_not_refused_under_an_heirs_other_name(owners, heir, monkeypatch):
    """The held result is a stand-in."""
    review = MagicMock(digest="0" * 64, request=None)
    review.__enter__.return_value = review
    review.manifest = owners.committee.manifest()
    monkeypatch.setattr(ReviewMethods, "grant_review", AsyncMock(return_value=review))
    monkeypatch.setattr(ReviewMethods, "_held_outcome", AsyncMock(return_value=(MagicMock(), [])))
    monkeypatch.setattr(ReviewMethods, "_decide", AsyncMock())
    await heir.grant_approve("a" * 26, review.digest)
    async with connect(owners.scene) as alice:
        assert alice.profile.state_dir == heir.profile.state_dir
        await fails(Reason.STATE, alice.grant_refuse("a" * 26, "no"))


async def test_a_member_reads_no_data_of_an_heirs_other_name(owners, heir, monkeypatch, tmp_path):
    async with connect(owners.scene) as alice:
        await push(owners.scene, alice, tmp_path)
    await heir.team_add("bob", until="1d", actions=["decrypt"])
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with bobs_profile(owners.scene) as bob:
        try:
            key = await open_header(bob._session, header := read_sealed(tmp_path / "d.kqs"), silent)
        except KeyquorumError as error:
            refusal = error.for_people()
        else:
            decrypt_sealed(key, tmp_path / "d.kqs", tmp_path / "read", silent, digest=header.digest)
            pytest.fail(f"bob has read {(tmp_path / 'read').read_text()!r}")
    assert "DELEGATION" in refusal


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("use", ["job", "result", "job key"])
def test_a_delegation_opens_nothing_of_another_name(own, use):
    keys = PublicKeys("ward", "owner", own.hospital.identity.public, own.hospital.recipient.public)
    add_owner(own.committee.directory("ch-1") / "owners", keys.to_bytes())
    own.delegate(own.person())

    def request(name):
        if use == "job":
            about = describe(own.to, replace(own.hospital, name=name), "d", "internal")
            return own.runs(own.alice, make_header(about, SECRET, own.to, own.hospital.identity))
        header = own.job_key(replace(own.alice, name=name))
        return own.asks(own.alice, header) if use == "result" else own.runs(own.alice, sealed_key=header.encoded)

    own.serves(request("hospital"))
    refused(Reason.GRANT if use == "job" else Reason.DELEGATION, own.node.gate.release, request("ward"))


async def test_an_heirs_approval_is_shown_only_under_its_own_name(owners, dora, monkeypatch):
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        await owners.transfer(dora, owners.alice)
        with monkeypatch.context() as patch:  # as a request from before the transfer, or from a changed client
            patch.setattr(bob._approvals, "_fingerprints", AsyncMock(return_value={"alice": "", "dora": ""}))
            asked = await bob.approval_ask(["alice", "dora"], "ticket", key="key-1", classification="personal")
        assert (await alice.approve(asked.digest)).approved_by == ("alice",)
        assert [each.approved_by for each in await bob.approvals()] == [("alice",)]


def test_an_heir_reviews_a_result_under_two_names():
    me = LoadedKeys("alice", "owner", Identity.generate(), RecipientKey.generate())
    reviewers = [Reviewer(name, me.identity.public, me.recipient.public) for name in ("alice", "dora")]
    lock, key = make_lock("a" * 26, "bob", reviewers)
    for each in reviewers:
        assert lock.key(_shares(lock, "", [], replace(me, name=each.name), None)) == key
    assert lock.key([lock.shares(each.identity, me.recipient, each.name)["bob"] for each in reviewers]) == key
    refused(Reason.GRANT, lock.shares, me.identity.public, me.recipient, "erin")


def test_workloads_of_an_heirs_two_names_share_no_software(own):
    def software_of(name):
        options = JobOptions(packages="python-3.11", delegate=own.workload().delegate)
        return own.committee.manifest(owner=name, options=options).software_digest

    assert software_of("ward") == software_of("ward") != software_of("hospital")
