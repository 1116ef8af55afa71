"""Real custodians open data sets, while the coordinator, the job's owner or a custodian is hostile."""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.data.key_requests import make_request
from keyquorum.jobs.folders.settings import read_settings
from keyquorum.sharing.grants.named_data import with_digests
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.datasets.code import code_digest
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.parts import DataInput, encode_parts, inputs_digest
from keyquorum_core.datasets.sealing_key import assemble, endorse
from keyquorum_core.errors import Reason
from keyquorum_core.job.manifest import Subject
from keyquorum_core.job.shared_fields import CHANNEL
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.protocol import LeaseTerms, ReleaseEntry
from keyquorum_core.revocations import REVOCATIONS, Revocations
from keyquorum_custodian.keys import seeds
from keyquorum_custodian.keystore.restore_state import RestoreRecord
from keyquorum_gpu_worker.data.data_sets import JobData
from tests.support import policies
from tests.support.bed.clock import START
from tests.support.bed.operator_changes import commit_policy
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.data_sets import FIVE, SECRET, ListingScene, Scene, key_request, offers_of, sealing_key_of
from tests.support.rights.stored_revocations import store_revocation


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = ListingScene(tmp_path_factory.mktemp("data-sets"))
    yield made
    made.committee.close()


@pytest.mark.slow
@pytest.mark.parametrize("liar", [name for name, _ in FIVE])
def test_a_lying_custodian_is_blamed_and_the_others_open_the_data(scene, liar, monkeypatch):
    def parts(data, data_epochs, computed):
        found = honest_parts(data, data_epochs, computed)
        return found[:-32] + bytes(32) if data_epochs._me == liar else found

    honest_parts = seeds._parts
    monkeypatch.setattr(seeds, "_parts", parts)
    honest = [name for name in scene.committee.ids if name != liar]
    assert scene.answers(scene.request(), [liar]).blamed == (liar,)
    assert scene.answers(scene.request(), [liar, *honest[:2]]).failure().reason is Reason.BLAME
    answers = scene.answers(scene.request(), [liar, *honest[:3]])
    assert (answers.combination(confirmed=False).blamed, answers.parts.key(0)) == ((liar,), SECRET)


def test_one_custodian_that_knows_all_parts_does_not_release_a_packed_job(scene):
    request = scene.request()
    complete, alone = (scene.answers(request, scene.committee.ids[:count]) for count in (3, 1))
    alone.parts.add(encode_parts(inputs_digest(request.data), complete.parts._found))
    alone._terms = complete.lease()
    alone.parts.gives_key = complete.parts.gives_key = True
    assert (alone.parts.missing, alone.combination(confirmed=False)) == ((), None)
    assert complete.combination(confirmed=True).key.root == SECRET


@pytest.mark.slow
def test_parts_that_were_released_for_a_short_lease_open_nothing_under_a_longer_one(scene, monkeypatch):
    """A quorum of an earlier roster can invent a certificate with a long lease, and with a rule that it satisfies."""
    monkeypatch.setattr("tests.support.data_sets.Answers", partial(Answers, terms=LeaseTerms(604800, 604800)))
    answers = scene.answers(scene.request(), scene.committee.ids)
    assert set(answers.blamed) == set(scene.committee.ids)
    assert answers.parts.missing


@pytest.mark.slow
def test_a_coordinator_cannot_show_the_worker_a_wider_grant_or_get_custodians_blamed(scene):
    wider = scene.grant()
    request = scene.request(grant=scene.grant(outputs={"mean": 8}))
    answers = scene.answers(request, scene.committee.ids, [DataInput(scene.header.encoded, wider)])
    assert (answers.combination(confirmed=False), answers.blamed, answers.failure().reason) == (None, (), Reason.DIGEST)


def test_a_worker_checks_what_the_coordinator_supplies(scene):
    class Coordinator:
        channel = Mock()

        async def unary(self, *_):
            return self

    link = Coordinator()
    data = JobData(SimpleNamespace(link=link))

    def supply(*inputs):
        link.data = [DataInput(header.encoded, grant) for header, grant in inputs]
        asyncio.run(data.parts(SimpleNamespace(job_id="j", manifest=scene.job())))

    refused(Reason.DIGEST, supply)
    refused(Reason.DIGEST, supply, (scene.sealed(name="other"), scene.grant()))
    refused(Reason.GRANT, supply, (scene.header, b""))
    supply((scene.header, scene.grant()))
    refused(Reason.GRANT, supply, (scene.header, scene.grant(outputs={"mean": 8})))


def test_a_job_whose_outputs_are_limited_cannot_signal_by_the_blocks_that_it_reads(scene):
    manifest = scene.job()
    streamed = SimpleNamespace(job_id="j", manifest=replace(manifest, options=replace(manifest.options, stream=True)))

    def supply(grant):
        supplied = SimpleNamespace(data=[DataInput(scene.header.encoded, grant)])
        data = JobData(SimpleNamespace(link=SimpleNamespace(channel=Mock(), unary=AsyncMock(return_value=supplied))))
        return asyncio.run(data.parts(streamed))

    assert supply(scene.grant())
    refused(Reason.GRANT, supply, scene.grant(outputs={"mean": 8}))


def test_data_that_does_not_fit_into_the_scratch_space_is_not_downloaded(scene, tmp_path):
    header = scene.sealed(body_size=1 << 40)
    supplied = SimpleNamespace(data=[DataInput(header.encoded, scene.grant(header))])
    data = JobData(SimpleNamespace(link=SimpleNamespace(channel=Mock(), unary=AsyncMock(return_value=supplied))))
    documents = SimpleNamespace(job_id="j", manifest=scene.job(header))
    asyncio.run(data.parts(documents))
    folder = SimpleNamespace(path=tmp_path, free_bytes=lambda: 1 << 39)
    refused(Reason.STORAGE, asyncio.run, data.decrypt(documents, folder, None, None, None))


@pytest.mark.parametrize(
    "table",
    ["A = 1", 'A = "data"', 'A = "/"', 'A = "/a/../b"', 'v1.2 = "/a"', 'A = "/a"\nB = "/a/b"', 'offline = "/a"'],
)
def test_a_data_table_that_cannot_be_used(tmp_path, table):
    (tmp_path / "job.toml").write_text(f"[data]\n{table}")
    refused(Reason.MALFORMED, lambda: with_digests(read_settings(tmp_path), {"A": "a" * 64, "B": "b" * 64}))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"to": "bob"}, "GRANT"),
        ({"data_sha256": "00" * 32}, "GRANT"),
        ({"regions": ("DE",)}, "REGION"),
        ({"not_after": START}, "EXPIRED"),
    ],
)
def test_a_grant_that_does_not_fit(scene, changes, reason):
    scene.refuses(scene.request(grant=scene.grant(**changes)), reason)


def test_a_grant_that_no_list_has_must_be_younger_than_the_custodian(scene):
    header = scene.sealed(name="unlisted")
    scene.refuses(scene.request(header, Scene.grant(scene, header, issued_at=START - 1)), "STALE")


@pytest.mark.slow
def test_a_grant_pins_everything_that_changes_the_code(scene):
    job = scene.job()
    code = code_digest(job.entrypoint, job.subjects, job.options, scene.header.digest)
    assert code == "5097c3a03dc3953de77e7a38ad776e297ddf663b8f4b63097bb54c8764711c48"
    grant = scene.grant(entrypoint_sha256=code)
    assert scene.node.gate.release(scene.request(grant=grant))
    for other in (
        scene.job(entrypoint=("cat", "/data")),
        scene.job(subjects=(*job.subjects, Subject("json.py", "00" * 32))),
        scene.job(options={"env": {"PYTHONPATH": "/data"}}),
        scene.job(options={"data": {"/other": scene.header.digest}}),
    ):
        scene.refuses(scene.request(grant=grant, job=other), "GRANT")
    limited = Grant.peek(scene.grant(outputs={"mean": 8}))
    refused(Reason.GRANT, limited.require_job, scene.job(options={"egress": ("lab.example:443",)}))


def test_no_grant_covers_calls_to_a_running_job(scene):
    job, grant = scene.job(options={"egress": (CHANNEL,)}), scene.grant()
    refused(Reason.GRANT, Grant.peek(grant).require_job, job)
    # Custodians of an earlier release would answer, so the worker refuses too.
    supplied = SimpleNamespace(data=[DataInput(scene.header.encoded, grant)])
    data = JobData(SimpleNamespace(link=SimpleNamespace(channel=Mock(), unary=AsyncMock(return_value=supplied))))
    refused(Reason.GRANT, asyncio.run, data.parts(SimpleNamespace(job_id="j", manifest=job)))


def test_a_stored_revocation_counts_only_for_the_grants_owner(scene):
    request = scene.request()
    grant_id = Grant.peek(request.data[0].grant).id
    store_revocation(scene.node, "alice", grant_id)
    assert scene.node.gate.release(request)
    store_revocation(scene.node, "hospital", grant_id)
    scene.refuses(request, "REVOKED")


def test_headers_and_leaves_that_do_not_fit(scene):
    scene.refuses(scene.request(grant=b""), "GRANT")
    scene.refuses(scene.request(data=()), "LEAF", "leaf")
    scene.refuses(replace(scene.request(), data=()), "DIGEST")
    scene.refuses(scene.request(scene.sealed(name="other"), job=scene.job()), "DIGEST")
    scene.refuses(scene.request(scene.sealed(regions=("DE",))), "REGION")
    scene.refuses(scene.request(scene.sealed(purposes=("care",))), "POLICY")
    scene.refuses(scene.request(scene.sealed(to=replace(scene.to, epoch=7))), "EPOCH")
    scene.refuses(scene.request(scene.sealed(to=replace(scene.to, key_id="other"))), "UNKNOWN_KEY")
    scene.refuses(scene.request(scene.sealed(replace(scene.committee.owner, name="hospital")), b""), "UNKNOWN_OWNER")


def test_the_grantee_never_gets_parts_itself(scene):
    request = scene.request()
    scene.refuses(replace(scene.committee.owner_request(request.manifest), data=request.data), "RECIPIENT")
    for header, reason in ((scene.header, "DIGEST"), (scene.sealed(layout="job"), "UNKNOWN_OWNER")):
        packed = scene.job(options={"data": {}, "sealed_key": header.encoded})
        scene.refuses(replace(scene.request(job=packed), data=()), reason)

    def own(owner, **changes):
        asked = {"key_id": "key-1", "epoch": 1, "purpose": "data", "name": scene.header.digest}
        asked |= {"classification": "personal", "export_control": "", **changes}
        asked = make_request(owner, owner.recipient, now=START, **asked)
        return replace(key_request(scene.committee, asked, owner), data=(DataInput(scene.header.encoded, b""),))

    assert scene.node.gate.release(own(scene.hospital))
    scene.refuses(own(scene.committee.owner), "UNKNOWN_OWNER")
    # A grant in a key request asks to decrypt, which the ledger must show and the grant must allow.
    granted = replace(own(scene.committee.owner), data=request.data)
    scene.refuses(granted, "LEAF", "leaf")
    leaf = replace(ReleaseEntry.parse(granted.leaf), data=(scene.header.digest,)).to_bytes()
    scene.refuses(scene.committee.logged(replace(granted, leaf=leaf)), "GRANT")
    scene.refuses(own(scene.hospital, classification="public"), "POLICY")
    scene.refuses(own(scene.hospital, name="files"), "DIGEST")


def test_an_owners_request_cannot_open_data_of_another_key(scene):
    scene.committee.generate("other-key")
    asked = {"key_id": "other-key", "epoch": 1, "purpose": "data", "name": scene.header.digest}
    owner = scene.hospital
    asked = make_request(owner, owner.recipient, now=START, classification="personal", export_control="", **asked)
    request = replace(key_request(scene.committee, asked, owner), data=(DataInput(scene.header.encoded, b""),))
    scene.refuses(request, "EPOCH")


def test_a_packed_job_cannot_claim_another_classification_than_its_sealed_key(scene):
    header = scene.sealed(scene.committee.owner, layout="job")
    packed = scene.job(options={"data": {}, "sealed_key": header.encoded}, classification="internal")
    refusal = scene.refuses(replace(scene.request(job=packed), data=()), "POLICY")
    assert "differ in their classification" in refusal.message


def test_a_grant_ends_when_the_datas_owner_is_revoked(scene, monkeypatch):
    entry = {"target": "owner", "subject": scene.hospital.identity.public.fingerprint, "reason": "left", "at": 1}
    bulletin = Bulletin(scene.committee.cluster, REVOCATIONS.name, 1, 1, 2, {"revoked": [entry], "lifted": []})
    monkeypatch.setattr(scene.node.revocations, "current", lambda: Revocations.read(bulletin))
    scene.refuses(scene.request(), "REVOKED")


@pytest.mark.slow
def test_data_of_a_withheld_epoch_is_not_opened_for_a_job_of_a_later_one(tmp_path, monkeypatch):
    scene = Scene(tmp_path, FIVE[:3], 2)
    try:
        Make.rotate(scene.committee, "key-1").activate()
        mark = RestoreRecord("backup", "statement", "request", 1, proved_at=2, withheld={("key-1", 1): ("de-1",)})
        monkeypatch.setattr(scene.node.restore_state, "mark", mark)
        scene.refuses(scene.request(job=scene.job(epoch=2)), "KEY_STATE")
    finally:
        scene.committee.close()


@pytest.mark.parametrize("action", ["open", "release"])
def test_policies_see_the_classification_of_the_data_whatever_the_job_says(scene, action, request):
    rule = f'@id("no") forbid (principal, action == Action::"{action}", resource)'
    commit_policy(scene.committee, policies.ALLOW_ALL + rule + ' when { resource.classification == "personal" };')
    request.addfinalizer(lambda: commit_policy(scene.committee, policies.ALLOW_ALL))
    scene.refuses(scene.request(), "POLICY")
    assert scene.node.gate.release(scene.request(scene.sealed(classification="research")))


@pytest.mark.slow
def test_a_retired_epoch_opens_data_until_it_is_destroyed_but_takes_none(scene):
    committee = scene.committee
    committee.generate("old", policy=KeyPolicy(retain_seconds=0))
    header = scene.sealed(to=sealing_key_of(committee, "old"))
    Make.rotate(committee, "old").activate()
    refused(Reason.KEY_STATE, sealing_key_of, committee, "old")
    request = scene.request(header, job=scene.job(header, key_id="old", epoch=2))
    assert scene.answers(request, committee.ids[:3]).parts.key(0) == SECRET
    held = scene.node.epochs.active("old", 1)
    assert list(held.opened_parts) == [header.encoded]
    Destroy(committee, "old", 1).approve().erase()
    assert (held.opened_parts, held.sealing_keys) == ({}, {})
    scene.refuses(request, "KEY_STATE")


@pytest.mark.slow
def test_a_custodian_that_endorses_its_own_keys_is_left_out(scene):
    committee, offers, keys = scene.committee, offers_of(scene.committee), [scene.worker.public] * 6
    about = {"cluster": "demo", "custodian": "ch-1", "key_id": "key-1", "epoch": 1, "not_after": START + 9}
    offers["ch-1"] = endorse(scene.node.keystore.identity(), committee.quorum, keys, **about), keys
    found = assemble(committee.roster_envelope, "key-1", 1, offers, START)
    assert (found.publics, found.confirmed, scene.to.confirmed) == (scene.to.publics, False, True)
    assert "ch-1" not in found.signers
    del offers["de-1"]
    refused(Reason.NO_QUORUM, assemble, committee.roster_envelope, "key-1", 1, offers, START)


@pytest.mark.slow
def test_one_custodian_cannot_end_the_sealing_key_early(scene):
    committee, offers = scene.committee, offers_of(scene.committee)
    keys, now, end = offers["ch-1"][1], START, scene.to.not_after

    def with_end(not_after):
        about = {"cluster": "demo", "custodian": "ch-1", "key_id": "key-1", "epoch": 1, "not_after": not_after}
        offers["ch-1"] = endorse(scene.node.keystore.identity(), committee.quorum, keys, **about), keys
        found = assemble(committee.roster_envelope, "key-1", 1, offers, now)
        return found.not_after, found.confirmed

    assert with_end(now + 1) == (end, False)
    assert with_end(end - 60) == (end - 60, True)
    assert with_end(2**40) == (end, True)
    del offers["de-1"]
    assert with_end(now + 1) == (now + 1, False)
