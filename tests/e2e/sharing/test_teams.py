"""Members and workloads act for an owner on a real cluster. alice is the team, and the hospital its member."""

import asyncio
import hashlib
import io
import json
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory

import keyquorum
from keyquorum import Reason
from keyquorum.cli import run
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.sealed.key_release import fetch_sealing_key
from keyquorum.data.sealed.sealing import Sealer
from keyquorum.jobs import separate_inputs
from keyquorum.jobs.folders.digests import LARGE_BYTES
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed.packing import pack
from keyquorum_coordinator.sharing.delegates import _NEEDS
from keyquorum_core.changes.approvals import ApprovalRequest
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job.attachments import NO_DIGEST
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.job.manifest import KeyCommitment, sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.workloads import COORDINATOR, audience, custodian_audience
from keyquorum_protos.v1.coordinator_pb2 import CommitRequest, PlaceBlocksRequest, SubmitRequest
from keyquorum_protos.v1.data_notices_pb2 import ListDependentsRequest
from keyquorum_protos.v1.data_notices_pb2_grpc import DataNoticesStub
from keyquorum_protos.v1.workloads_pb2 import SvidRequest, SvidResponse
from keyquorum_runtime.caller.transfer import ArtifactTransfer
from keyquorum_runtime.rpc.unverified import shown as as_unverified
from tests.support import forked
from tests.support.ceremonies import refused
from tests.support.cluster import KEY, deciding, eventually, make_quick_to_open, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.fakes.fake_issuer import Issuer
from tests.support.lies.liar import Liar, Lie
from tests.support.processes.gateway import Gateway, allow, b64
from tests.support.processes.teams import github_actions, published_keys, team_cluster
from tests.support.processes.two_owners import add_hospital

pytestmark = pytest.mark.slow

RESEARCH = {"classification": "research"}
REPOSITORY = {"issuer": "github", "claims": {"sub": "repo:acme/app:*"}, "until": "1h"}


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    with team_cluster(tmp_path_factory.mktemp("team")) as made:
        yield made


@pytest.fixture(scope="module")
def issuer(team):
    made = Issuer()
    team.list_issuer("github", made.entry())
    return made


@pytest.fixture
def runner(issuer, monkeypatch):
    with github_actions(issuer) as server:
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def ci(team, runner, tmp_path):
    return team.workload_profile(tmp_path / "ci", "ci", "github", "github")


def secrets_of(client, **options):
    return client.cipher(KEY, name="app", stock=0, **RESEARCH, **options)


def echo(client, job):
    with client.result(job, timeout=120) as result:
        return json.loads(result.files["result.json"])["echo"]


def plain(folder, name, text="Ada,30"):
    (folder / name).write_text(text)
    return folder / name


# -- people ------------------------------------------------------------------------------------------------------------


def test_data_keys_and_results_stay_the_teams_when_a_member_leaves(team, job, tmp_path):
    alice = team.client
    with team.member() as stranger:
        refused(Reason.UNKNOWN_OWNER, stranger.data_sets)
    assert alice.team_add("hospital", until="1h").state == "active"
    with (job / "job.toml").open("a") as file:
        file.write('[data]\ncohort = "/data/cohort"\n')
    with team.member() as member:
        assert [each.name for each in member.team()] == ["hospital"]
        member.encrypt(KEY, plain(tmp_path, "a"), tmp_path / "a.kqs", name="cohort", **RESEARCH)
        member.encrypt(KEY, tmp_path / "a", tmp_path / "a.kqd", data_key=True, **RESEARCH)
        member.data_push(tmp_path / "a.kqs")
        secret = secrets_of(member).encrypt(b"password")
        submitted = member.submit(job, key=KEY, regions=[team.running.region])
        assert "4711" in echo(member, submitted)
        refused(Reason.DELEGATION, lambda: member.team_add("alice", until="1h"))
        refused(Reason.DELEGATION, lambda: member.grant_create("cohort", to="hospital", until="1h", decrypt=True))
        alice.team_remove("hospital")
        refused(Reason.DELEGATION, member.decrypt, tmp_path / "a.kqs", tmp_path / "late")
        refused(Reason.DELEGATION, member.jobs)
    refused(Reason.NOT_FOUND, alice.team_remove, "hospital")
    with team.running.connect() as elsewhere:
        (listed,) = [each for each in elsewhere.jobs() if each.id == submitted.id]
        assert (listed.owner, listed.as_dict()["delegate"]) == ("alice", "hospital")
        (team.client.profile.state_dir / "jobs" / f"{submitted.id}.sealed").unlink(missing_ok=True)
        assert "4711" in echo(elsewhere, submitted.id)
    alice.data_pull("cohort", tmp_path / "pulled.kqs")
    for name in ("pulled.kqs", "a.kqd"):
        alice.decrypt(tmp_path / name, tmp_path / f"{name}.plain")
        assert (tmp_path / f"{name}.plain").read_text() == "Ada,30"
    assert secrets_of(alice).decrypt(secret) == b"password"
    assert secrets_of(alice).state().epochs[0].kept


def test_a_member_moves_and_removes_only_the_data_that_it_was_given(team, tmp_path):
    alice = team.client
    alice.key_create("rotated")
    for name in ("open", "closed"):
        alice.encrypt("rotated", plain(tmp_path, name), tmp_path / f"{name}.kqs", name=name, **RESEARCH)
        alice.data_push(tmp_path / f"{name}.kqs")
    alice.key_rotate("rotated")
    alice.team_add("hospital", until="1h", names="open", actions=["store", "decrypt"])
    with team.member() as member:
        refused(Reason.DELEGATION, member.data_rewrap, "closed")
        refused(Reason.DELEGATION, member.data_remove, "closed")
        refused(Reason.DELEGATION, member.jobs)
        assert member.data_rewrap("open").epoch == alice.data_set("open").epoch == 2
        member.data_remove("open")
    assert {"open", "closed"} & {each.name for each in alice.data_sets()} == {"closed"}


def test_a_delegate_that_may_only_read_does_not_spoil_a_file_by_rewrapping_it(team, ci, tmp_path):
    alice, file = team.client, tmp_path / "a.kqs"
    alice.key_create("read-only")
    alice.encrypt("read-only", plain(tmp_path, "a"), file, name="shared", **RESEARCH)
    alice.key_rotate("read-only")
    before = file.read_bytes()
    alice.team_add("ci", actions="decrypt", **REPOSITORY)
    with keyquorum.connect(ci) as workload:
        refused(Reason.DELEGATION, workload.rewrap, file)
    assert file.read_bytes() == before
    alice.team_add("hospital", until="1h", actions=["store", "decrypt"])
    with team.member() as member:
        assert member.rewrap(file).epoch == 2
    alice.decrypt(file, tmp_path / "b")
    assert (tmp_path / "b").read_text() == "Ada,30"


@pytest.mark.parametrize("limit", ["classifications", "keys"])
def test_a_member_ends_no_name_and_no_grant_of_data_beyond_its_limits(team, tmp_path, limit):
    alice, name = team.client, f"beyond-{limit}"
    alice.encrypt(KEY, plain(tmp_path, "a"), tmp_path / "a.kqs", name=name, **RESEARCH)
    digest = alice.data_push(tmp_path / "a.kqs").digest
    alice.team_add("hospital", until="1h", actions="store", **{limit: "public"})
    with team.member() as member:
        refused(Reason.DELEGATION, lambda: member.data_remove(name, force=True))
    assert alice.data_set(name).digest == digest


def test_a_member_deletes_no_job_beyond_its_limits(team, job):
    alice = team.client
    submitted = alice.submit(job, key=KEY, regions=[team.running.region])
    assert "4711" in echo(alice, submitted)
    for limit in ("classifications", "keys"):
        alice.team_add("hospital", until="1h", **{limit: "other"})
        with team.member() as member:
            refused(Reason.DELEGATION, member.delete, submitted.id)
    alice.team_add("hospital", until="1h", keys=KEY)
    with team.member() as member:
        member.delete(submitted.id)
    refused(Reason.NOT_FOUND, alice.job, submitted.id)


def naming(message, things):
    """The request, with the job or data set in each field that can name one."""
    for field in message.DESCRIPTOR.fields:
        if field.name in ("start", "block"):
            naming(getattr(message, field.name), things)
        elif field.name in things:
            setattr(message, field.name, things[field.name])
    return message


def test_no_call_of_a_member_reaches_a_job_or_data_set_beyond_its_limits(team, job, tmp_path):
    """It walks over the table of delegates' calls, so a new call must check the limits too."""
    alice = team.client
    alice.encrypt(KEY, plain(tmp_path, "a"), tmp_path / "a.kqs", name="walked", **RESEARCH)
    digest, header = alice.data_push(tmp_path / "a.kqs").digest, read_sealed(tmp_path / "a.kqs").encoded
    submitted = alice.submit(job, key=KEY, regions=[team.running.region])
    things = {"job_id": submitted.id, "name": digest, "data_set": digest, "header": header, "kind": "result"}
    calls = {each for each in _NEEDS if each.startswith(("Jobs/", "Artifacts/", "DataStore/"))}
    calls -= {"Jobs/Submit", "Jobs/List", "DataStore/List", "DataStore/Get"}  # custodians judge the first one
    of_data_sets = {call for call in calls if call.startswith("DataStore/")} - {
        "DataStore/GetOutputs"
    }  # it names a job

    async def reason(connection, name):
        method = descriptor_pool.Default().FindMethodByName(f"keyquorum.v1.{name.replace('/', '.')}")
        request = naming(message_factory.GetMessageClass(method.input_type)(), things).SerializeToString()
        call = connection.channel.stream_stream(f"/keyquorum.v1.{name}")([request])
        try:
            return [each async for each in call]
        except grpc.aio.AioRpcError as error:
            return error.details()

    async def walk(member, names):
        return {name: await reason(member._session.connection("owner"), name) for name in names}

    for limit, word in (("classifications", "classification research"), ("keys", f"key {KEY}"), ("names", "name")):
        alice.team_add("hospital", until="1h", **{limit: "other"})
        with team.member() as member:
            names = [each for each in calls if limit != "names" or each in of_data_sets]
            found = member._run(walk(member._async, names))
        assert {name: said for name, said in found.items() if f"does not allow the {word}" not in said} == {}
    assert "4711" in echo(alice, submitted)


def test_a_member_cannot_spoil_the_large_files_that_later_jobs_of_its_team_use(team, job, tmp_path, monkeypatch):
    """They have no digest, so the commit would not notice. The damage would outlast the member's removal."""
    alice, folder, upload, errors = team.client, shutil.copytree(job, tmp_path / "large"), separate_inputs.upload, []
    (folder / "input").write_bytes(bytes(LARGE_BYTES))
    alice.team_add("hospital", until="1h", actions="submit")

    async def spoil(job_id, kind, size):
        connection = member._async._session.connection("owner")
        noise = SimpleNamespace(size=size, sha256=NO_DIGEST, piece=lambda at: bytes(min(1 << 20, size - at)))
        transfer = ArtifactTransfer(
            connection, job_id, kind, backoff=connection.backoff(), waits=print, stall_seconds=60
        )
        with pytest.raises(grpc.aio.AioRpcError):  # a refusal during a write can lose its reason
            await transfer.send(noise, 0)
        with pytest.raises(keyquorum.KeyquorumError) as caught:
            await connection.unary(connection.artifacts.Place, PlaceBlocksRequest(job_id=job_id, kind=kind, size=size))
        errors.append(caught.value.reason)

    async def spoiled(connection, job_id, kind, part, *rest, **options):
        await upload(connection, job_id, kind, part, *rest, **options)
        for each in (kind, "bundle"):  # the other jobs of an array use the bundle
            await asyncio.to_thread(member._run, spoil(job_id, each, part.size))

    monkeypatch.setattr(separate_inputs, "APART_BYTES", LARGE_BYTES)
    with team.member() as member:
        with monkeypatch.context() as patch:
            patch.setattr(separate_inputs, "upload", spoiled)
            first = alice.submit(folder, key=KEY, regions=[team.running.region])
        own = member.submit(folder, key=KEY, regions=[team.running.region])
        assert "4711" in echo(member, own)
    alice.team_remove("hospital")
    later = alice.submit(folder, key=KEY, regions=[team.running.region])
    assert later.job.manifest.options.apart == {"inputs": first.id}
    assert "4711" in echo(alice, later)
    assert errors == [Reason.DELEGATION] * 2


def answer(client, method, request):
    """``method`` finds the call in a connection."""

    async def call():
        connection = client._async._session.connection("owner")
        return as_unverified(await connection.unary(method(connection), request))

    return client._run(call())


def test_a_member_cannot_commit_the_job_of_another(team, job):
    alice, signer = team.client, team.client._run(team.client._async._session.unlocked("owner")).identity
    alice.team_add("hospital", until="1h", actions="submit")
    real = alice.job(alice.submit(job, key=KEY, regions=[team.running.region]).id).manifest
    request = SubmitRequest(manifest=sign_manifest(replace(real, nonce="0" * 32), signer))
    waiting = answer(alice, lambda each: each.jobs.Submit, request).job_id
    opening = KeyCommitment(waiting, "0" * 32, hashlib.sha256(b"bundle").hexdigest(), 6, True).sign(signer)
    with team.member() as member:
        for reason, members in (
            (Reason.MALFORMED, {}),
            (Reason.DELEGATION, {"bundle": b"bundle"}),
            (Reason.DELEGATION, {"bundle": b"bundle", "opening": opening}),
        ):
            refused(reason, answer, member, lambda each: each.jobs.Commit, CommitRequest(job_id=waiting, **members))
    assert alice.job(waiting).state == "submitted"
    alice.cancel(waiting)


def test_no_other_owner_learns_whether_a_file_is_registered(team):
    secrets_of(team.client).encrypt(b"password")
    files = [slots_file("alice", "app")]
    request = ListDependentsRequest(key_id=KEY, epoch=team.client.key(KEY).epoch, owner="alice", files=files)
    with keyquorum.connect(team.own_profile, passphrase=PASSPHRASE) as hospital:
        for client, unknown in ((team.client, []), (hospital, files)):
            assert answer(client, lambda each: DataNoticesStub(each.channel).List, request).unregistered == unknown


def test_a_member_submits_a_job_that_its_team_has_packed(team, job, tmp_path):
    alice, folder, session = team.client, read_folder(job), team.client._async._session
    folder = replace(folder, settings=folder.settings.overridden(regions=[team.running.region]))
    to, keys = alice._run(fetch_sealing_key(session, KEY, alice.key(KEY).epoch)), alice._run(session.unlocked("owner"))
    packed = pack(folder, tmp_path / "job.kqj", to, keys, int(time.time()) + 3600, silent, tmp_path / "job.key")
    alice.team_add("hospital", until="1h", actions="submit")
    with team.member() as member:
        assert member.submit_packed(tmp_path / "job.kqj").id == packed


@pytest.mark.parametrize("posing", ["as the team", "as a workload", "as itself with other keys"])
def test_a_member_submits_no_job_in_the_name_of_another(team, job, posing):
    alice, made_up = team.client, Identity.generate()
    alice.team_add("ci", **REPOSITORY)
    alice.team_add("hospital", until="1h", actions="submit")
    real = alice.job(alice.submit(job, key=KEY, regions=[team.running.region]).id).manifest
    changes = {
        "as the team": {"owner_identity": made_up.public},
        "as a workload": {"options": JobOptions(delegate=Delegate("ci", made_up.public, "github"))},
        "as itself with other keys": {"options": JobOptions(delegate=Delegate("hospital", made_up.public))},
    }[posing]
    request = SubmitRequest(manifest=sign_manifest(replace(real, **changes), made_up))
    with team.member() as member:

        async def submit():
            connection = member._async._session.connection("owner")
            await connection.unary(connection.jobs.Submit, request)

        refused(Reason.DELEGATION, member._run, submit())


@pytest.mark.parametrize("layout", ["file", "job"])
def test_a_file_that_a_stranger_has_sealed_does_not_pass_as_the_owners(team, tmp_path, layout):
    alice, forged = team.client, tmp_path / "forged.kqs"
    alice.encrypt(KEY, plain(tmp_path, "a"), tmp_path / "a.kqs", name="real", **RESEARCH)
    real = read_sealed(tmp_path / "a.kqs")
    to = alice._run(fetch_sealing_key(alice._async._session, KEY, real.epoch))
    about = replace(real.description, layout=layout)
    Sealer(about, to, Identity.generate(), lambda _: None).seal(io.BytesIO(b"false"), forged)
    assert "a stranger" in refused(Reason.UNKNOWN_OWNER, alice.decrypt, forged, tmp_path / "b").message
    assert "a stranger" in refused(Reason.UNKNOWN_OWNER, alice.data_push, forged).message


def test_a_removed_delegate_keeps_its_keys_only_until_its_reuse_ends(team):
    team.client.team_add("hospital", until="1h", actions=["encrypt", "decrypt"])
    other = secrets_of(team.client).encrypt(b"other")
    with team.member() as member:
        long, short = secrets_of(member, reuse="1h"), secrets_of(member, reuse=1)
        kept, brief = long.encrypt(b"kept"), short.encrypt(b"brief")
        team.client.team_remove("hospital")
        assert long.decrypt(kept) == b"kept"
        late = long.encrypt(b"late")
        refused(Reason.DELEGATION, long.decrypt, other)
        time.sleep(1)
        refused(Reason.DELEGATION, short.decrypt, brief)
        refused(Reason.DELEGATION, short.encrypt, b"more")
    assert secrets_of(team.client).decrypt_many([kept, brief, late]) == [b"kept", b"brief", b"late"]


def test_a_grant_lets_another_owner_pull_and_decrypt(team, tmp_path):
    alice, sealed = team.client, tmp_path / "shared.kqs"
    alice.encrypt(KEY, plain(tmp_path, "a"), sealed, name="shared", **RESEARCH)
    alice.data_push(sealed)
    alice.grant_create("shared", to="hospital", until="1h", unrestricted=True)
    with keyquorum.connect(team.own_profile, passphrase=PASSPHRASE) as hospital:
        assert "--decrypt" in refused(Reason.UNKNOWN_OWNER, hospital.decrypt, sealed, tmp_path / "b").next_step
        refused(Reason.UNKNOWN_OWNER, hospital.data_pull, "alice/shared", tmp_path / "pulled.kqs")
        grant = alice.grant_create("shared", to="hospital", until="1h", decrypt=True)
        hospital.data_pull("alice/shared", tmp_path / "pulled.kqs")
        hospital.decrypt(tmp_path / "pulled.kqs", tmp_path / "b")
        assert (tmp_path / "b").read_text() == "Ada,30"
        alice.grant_revoke(grant.id)
        refused(Reason.REVOKED, hospital.decrypt, sealed, tmp_path / "c")


# -- workloads ---------------------------------------------------------------------------------------------------------


def test_a_workload_submits_jobs_and_by_default_opens_no_stored_data(team, ci, job, tmp_path):
    alice = team.client
    alice.team_add("ci", **REPOSITORY)
    alice.encrypt(KEY, plain(tmp_path, "a"), tmp_path / "a.kqs", name="stored", **RESEARCH)
    digest = alice.data_push(tmp_path / "a.kqs").digest
    before = {path: path.read_bytes() for path in ci.parent.rglob("*")}
    where = {"key": KEY, "regions": [team.running.region]}
    with keyquorum.connect(ci) as workload:
        submitted = workload.submit(job, **where)
        assert "4711" in echo(workload, submitted)
        refused(Reason.DELEGATION, workload.decrypt, tmp_path / "a.kqs", tmp_path / "b")
        refused(Reason.DELEGATION, secrets_of(workload).decrypt, secrets_of(alice).encrypt(b"password"))
        with (job / "job.toml").open("a") as file:
            file.write(f'[data]\n{digest} = "/data/stored"\n')
        refused(Reason.DELEGATION, lambda: workload.submit(job, **where))
    with keyquorum.connect(ci) as next_run:
        refused(Reason.DELEGATION, echo, next_run, submitted.id)
    assert "4711" in echo(alice, submitted.id)
    assert {path: path.read_bytes() for path in ci.parent.rglob("*")} == before
    assert not any(b"PRIVATE" in data for data in before.values())


def test_a_workloads_next_process_finds_its_job_by_the_idempotency_key(team, ci, job):
    def submit(**more):
        with keyquorum.connect(ci) as workload:
            return workload.submit(job, key=KEY, regions=[team.running.region], idempotency_key="build 7", **more)

    team.client.team_add("ci", actions=["submit", "results"], **REPOSITORY)
    assert submit().id == submit().id
    refused(Reason.EXISTS, lambda: submit(env={"N": "2"}))


def test_a_workload_renews_its_token_and_follows_an_issuer_that_changes_its_keys(team, issuer, runner, ci):
    team.client.team_add("ci", actions=["encrypt", "decrypt"], **REPOSITORY)
    runner.seconds = 8
    with keyquorum.connect(ci) as workload:
        cipher = secrets_of(workload)
        secret, given = cipher.encrypt(b"password"), runner.given
        eventually(lambda: runner.given > given, "a new token without a call")
        old = issuer.jwk()
        runner.seconds = 600
        issuer.change_key()
        with keyquorum.connect(ci) as early:
            assert "operators" in refused(Reason.TOKEN, secrets_of(early).decrypt, secret).next_step
        for keys in ([old, issuer.jwk()], [issuer.jwk()]):
            team.list_issuer("github", {"url": issuer.url, "keys": keys})
            eventually(lambda: cipher.decrypt_many([secret]) == [b"password"], "the new key")
        team.client.team_add("ci", actions="encrypt", **REPOSITORY)
        refused(Reason.DELEGATION, cipher.decrypt, secret)
        assert secrets_of(team.client).decrypt(cipher.encrypt(b"more")) == b"more"


@pytest.mark.parametrize(
    ("claims", "reason", "words"),
    [
        ({"exp": 1_000_000_000}, Reason.EXPIRED, "token has expired"),
        ({"aud": "https://github.com/acme"}, Reason.TOKEN, "another audience or cluster"),
        ({"aud": audience("0" * 64, COORDINATOR)}, Reason.TOKEN, "another audience or cluster"),
        ({"sub": "repo:thief/app:ref:refs/heads/main"}, Reason.TOKEN, "claim sub"),
    ],
)
def test_a_wrong_token_gets_no_login(team, runner, ci, claims, reason, words, monkeypatch):
    monkeypatch.setattr("keyquorum.cluster.workloads.workload._require_audience", lambda *_: None)  # as a thief would
    team.client.team_add("ci", **REPOSITORY)
    runner.claims = claims
    with keyquorum.connect(ci) as workload:
        assert words in refused(reason, workload.jobs).message


def test_a_workload_without_its_source_says_so_and_looks_nowhere_else(runner, ci, monkeypatch):
    monkeypatch.setenv("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "wrong")
    with keyquorum.connect(ci) as workload:
        assert runner.given == 0
        assert "id-token: write" in refused(Reason.TOKEN, workload.jobs).next_step
        monkeypatch.delenv("ACTIONS_ID_TOKEN_REQUEST_URL")
        assert "ACTIONS_ID_TOKEN_REQUEST_URL is not set" in refused(Reason.TOKEN, workload.jobs).message
    assert runner.given == 1


def test_a_spiffe_workload_asks_its_agent(team, tmp_path, tmp_path_factory, monkeypatch):
    spire, name = Issuer("spiffe://example.org"), "spiffe://example.org/billing"
    team.list_issuer(
        "spire", {"url": spire.url, "keys": [Issuer().jwk() | {"use": "x509-svid"}, spire.jwk() | {"use": "jwt-svid"}]}
    )
    team.client.team_add("billing", until="1h", issuer="spire", claims={"sub": name}, actions="decrypt")

    def fetch(request, context):
        assert dict(context.invocation_metadata())["workload.spiffe.io"] == "true"
        token = spire.token(list(request.audience), time.time(), iss=None, sub=name)
        return SvidResponse(svids=[SvidResponse.Svid(spiffe_id=name, svid=token)])

    method = grpc.unary_unary_rpc_method_handler(fetch, SvidRequest.FromString, SvidResponse.SerializeToString)
    socket = f"unix://{tmp_path_factory.mktemp('s')}/agent"
    monkeypatch.setenv("SPIFFE_ENDPOINT_SOCKET", socket)
    with ThreadPoolExecutor(1) as pool:
        agent = grpc.server(pool, [grpc.method_handlers_generic_handler("SpiffeWorkloadAPI", {"FetchJWTSVID": method})])
        agent.add_insecure_port(socket)
        agent.start()
        try:
            with keyquorum.connect(team.workload_profile(tmp_path / "p", "billing", "spire", "spiffe")) as workload:
                assert secrets_of(workload).decrypt(secrets_of(team.client).encrypt(b"password")) == b"password"
        finally:
            agent.stop(0).wait()


def test_tokens_with_fixed_audiences_are_sealed_to_each_custodian(team, issuer, tmp_path):
    team.client.team_add("pod", actions="decrypt", **REPOSITORY)
    cluster_id, secret = team.roster.cluster_id, secrets_of(team.client).encrypt(b"password")
    shared = issuer.token(audience(cluster_id, COORDINATOR), time.time())
    (tmp_path / COORDINATOR).write_text(shared)
    for each in team.roster.custodians[1:]:  # a quorum is enough
        (tmp_path / f"custodian-{each.id}").write_text(
            issuer.token(custodian_audience(cluster_id, each.id), time.time())
        )
    profile = team.workload_profile(tmp_path / "p", "pod", "github", "files", folder=str(tmp_path))
    with keyquorum.connect(profile) as workload:
        assert secrets_of(workload).decrypt(secret) == b"password"
    (tmp_path / f"custodian-{team.roster.custodians[0].id}").write_text(shared)
    with keyquorum.connect(profile) as workload:
        assert "another audience" in refused(Reason.TOKEN, workload.keys).message
    # The coordinator could use a token that is meant for someone else. So the workload itself must refuse it.
    (tmp_path / f"custodian-{team.roster.custodians[0].id}").unlink()
    (tmp_path / COORDINATOR).write_text(issuer.token("https://kubernetes.default.svc", time.time()))
    with keyquorum.connect(profile) as workload:
        assert "token for the coordinator is for another audience" in refused(Reason.TOKEN, workload.keys).message


def test_a_gateway_serves_as_a_workload_without_a_key_file(team, ci, tmp_path):
    team.client.team_add("ci", actions=["encrypt", "decrypt"], names="app", **REPOSITORY)
    token = allow(tmp_path / "gateway.toml", "shop", "app", key=KEY)
    with Gateway(team.running, tmp_path / "gateway.toml", profile=ci) as gateway:
        secret = gateway.data(token, "encrypt/app", plaintext=b64(b"password"))["ciphertext"]
        assert gateway.data(token, "decrypt/app", ciphertext=secret)["plaintext"] == b64(b"password")
        team.client.team_remove("ci")
        assert gateway.call(token, "decrypt/app", ciphertext=secret).status_code == 403


def test_commands(team, runner, tmp_path):
    layout = team.running.layout

    def run(line, profile=layout.profile, text=b"", **variables):
        command = [str(Path(sys.executable).with_name("keyquorum")), *line.split(), "--profile", str(profile)]
        with plain(tmp_path, "input", text.decode()).open() as given:
            done = forked.run(command, stdin=given, capture_output=True, env=os.environ | variables)
        assert done.returncode == 0, done.stderr
        print("$", line, done.stdout.decode(), done.stderr.decode(), sep="\n")
        return done.stdout

    own = {"KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text()}
    run("team add deploy --expires 90d --issuer github --claim sub=repo:acme/app:* --may encrypt --only app", **own)
    assert b"tokens of github with sub=repo:acme/app:*" in run("team show", **own)
    run(f"team profile deploy --source github --login {team.login} --out {tmp_path}/ci", **own)
    secret = run(
        f"secret encrypt --key {KEY} --name app --classification research --base64",
        tmp_path / "ci/profile.toml",
        b"password",
    )
    assert run(f"secret decrypt - --key {KEY} --name app --classification research", text=secret, **own) == b"password"
    assert run("team remove deploy", **own) == b"removed deploy\n"


# -- approvals ---------------------------------------------------------------------------------------------------------

FOUR_EYES = """@id("four-eyes") forbid (principal, action == Action::"release", resource)
unless { context.approvals.by.contains("bob") };
"""


@pytest.fixture(scope="module")
def bobs_profile(team):
    profile = add_hospital(team.running.layout, "bob")
    make_quick_to_open(profile.with_name("bob.key.json"), PASSPHRASE)
    return profile


@pytest.fixture
def bob(team, bobs_profile):
    """Every release needs his approval."""
    running = team.running
    with (
        deciding(running, operator_of(running), FOUR_EYES, *(name for name, _ in running.layout.custodians)),
        keyquorum.connect(bobs_profile, passphrase=PASSPHRASE) as client,
    ):
        yield client


def approved(bob, call):
    """The call's result, and the text of the one request that bob approves for it."""
    with ThreadPoolExecutor(1) as pool:
        running, found = pool.submit(call), []

        def asked():
            found.extend(each for each in bob.approvals() if each.state == "waiting")
            return found or running.done()

        eventually(asked, "a request")
        assert found, running.result()
        (request,) = found
        bob.approve(request.digest)
        return running.result(60), "\n".join((request.title, *request.changes))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("who", ["alice", "hospital for alice", "ci for alice"])
def test_owners_members_and_workloads_get_approvals_for_small_secrets(team, ci, bob, who):
    team.client.team_add("hospital", until="1h")
    team.client.team_add("ci", actions=["encrypt", "decrypt"], **REPOSITORY)
    profile, passphrase = {
        "alice": (team.running.layout.profile, team.running.layout.owner_passphrase.read_text()),
        "hospital for alice": (team.member_profile, PASSPHRASE),
        "ci for alice": (ci, None),
    }[who]
    with keyquorum.connect(profile, passphrase=passphrase, reason="ticket 7") as asker:
        cipher = asker.cipher(KEY, name="guarded", **RESEARCH)
        secret, shown = approved(bob, lambda: cipher.encrypt(b"password"))
        assert shown.startswith(f"request of {who} for approvals")
        assert ("workload with a token of issuer github" in shown) == (who == "ci for alice")
        opened, shown = approved(bob, lambda: cipher.decrypt(secret))
        assert (opened, "1 key to decrypt secrets named guarded" in shown) == (b"password", True)


def test_a_workloads_job_waits_for_its_approval(team, ci, bob, job):
    team.client.team_add("ci", **REPOSITORY)
    with keyquorum.connect(ci, reason="ticket 8") as workload:
        submitted, shown = approved(bob, lambda: workload.submit(job, key=KEY, regions=[team.running.region]))
        assert "is for the asker, alice, and its delegates who may read results" in shown
        assert "4711" in echo(workload, submitted)


def test_a_members_job_without_a_reason_runs_when_it_is_approved_later(team, bob, job):
    team.client.team_add("hospital", until="1h")
    with team.member() as member:
        submitted = member.submit(job, key=KEY, regions=[team.running.region])
        eventually(lambda: "APPROVAL" in member.job(submitted.id).waits_for, "the refusal of its worker")
        bob.approve(member.approval_ask("bob", "ticket 9", job=submitted.id).digest)
        assert "4711" in echo(member, submitted)


def test_a_member_asks_for_a_period_and_sees_and_makes_only_its_own_requests(team, bob):
    team.client.team_add("hospital", until="1h", actions="encrypt")
    others = {
        bob.approval_ask("alice", "to the team", key=KEY, **RESEARCH).digest,
        team.client.approval_ask("bob", "of the team", key=KEY, **RESEARCH).digest,
    }
    with team.member() as member:
        refused(Reason.APPROVAL, secrets_of(member).encrypt, b"password")
        own = member.approval_ask("bob", "audit", key=KEY, **RESEARCH).digest
        shown = bob.approve(own).changes
        secret = secrets_of(member).encrypt(b"password")
        refused(Reason.APPROVAL, secrets_of(team.client).decrypt, secret)
        seen = {each.digest for each in member.approvals()}
        assert own in seen
        assert not seen & others
        assert {own, *others} <= {each.digest for each in team.client.approvals()}
        session = member._async._session
        signer = member._run(session.unlocked("owner")).identity
        assert any(signer.public.fingerprint[:16] in line for line in shown)
        identities = team.client._run(team.client._async._session.unlocked("owner")).identity, signer

        async def read():
            topics = [Topic(ApprovalRequest.KIND, "", each.public) for each in identities]
            return set((await session.changes("owner").read(topics, contents=True)).attachments)

        assert member._run(read()) == {own}
        posing = ApprovalRequest(
            owner="alice", identity=signer.public, to=("bob",), reason="x", not_after=2**32, key_id=KEY, **RESEARCH
        ).signed(signer, team.roster, int(time.time()))

        async def enter():
            await session.changes("owner").enter(posing, restricts=True)

        refused(Reason.DELEGATION, member._run, enter())


def test_custodians_take_a_members_cancellation_only_for_its_own_job(team, job, caplog):
    def waiting(client):
        return client.submit(job, key=KEY, regions=["ch"]).id

    team.client.team_add("hospital", until="1h", actions="submit")
    with team.member() as member:
        assert member.cancel(waiting(member)).state == team.client.cancel(waiting(member)).state == "cancelled"
        assert "cancel" not in caplog.text
        cancelled = member.cancel(waiting(team.client))
        assert (cancelled.state, cancelled.cancellation_confirmed) == ("cancelled", False)
        assert "custodians have not confirmed" in caplog.text
    team.client.team_remove("hospital")


def test_a_fetcher_follows_the_rotations_of_an_issuer_that_has_fixed_audiences(team, tmp_path, capsys):
    """As the guide sets up GitLab: the job writes a token for each audience into a file."""
    layout, subject = team.running.layout, "project_path:acme/app:ref_type:branch:ref:main"
    cluster_id = team.roster.cluster_id
    audiences = {f"custodian-{each.id}": custodian_audience(cluster_id, each.id) for each in team.roster.custodians}
    profile = team.workload_profile(tmp_path / "lab", "lab", "gitlab", "files", folder=str(tmp_path))

    def fetch(*more, machine=layout.profile):
        options = "--profile", str(machine), "--passphrase-file", str(layout.owner_passphrase), "--json"
        status = run(["collateral", "issuer", "gitlab", "--url", issuer.url, *options, *more])
        said = capsys.readouterr()
        return status, said.out + said.err

    def encrypt(by):
        for name, wanted in {**audiences, COORDINATOR: audience(cluster_id, COORDINATOR)}.items():
            (tmp_path / name).write_text(by.token(wanted, time.time(), sub=subject))
        with keyquorum.connect(profile) as client:
            return secrets_of(client).encrypt(b"secret")

    delegation = {"issuer": "gitlab", "actions": "encrypt", "until": "1h"}
    refused(Reason.MALFORMED, lambda: team.client.team_add("lab", claims={"sub": "project_path:*"}, **delegation))
    team.client.team_add("lab", claims={"sub": "project_path:acme/app:*"}, **delegation)
    secrets_of(team.client).prepare()
    with published_keys() as issuer:
        team.list_issuer("gitlab", {"url": issuer.url, "fetcher": "0" * 64})
        status, said = fetch()
        assert status
        assert "not appointed" in said
        team.list_issuer("gitlab", {"url": issuer.url, "fetcher": operator_of(team.running).public.fingerprint})
        assert "have arrived" in refused(Reason.TOKEN, lambda: encrypt(issuer)).message
        assert fetch()[0] == 0
        assert secrets_of(team.client).decrypt(encrypt(issuer)) == b"secret"
        before = Issuer(issuer.url, issuer.key)
        issuer.change_key()
        refused(Reason.TOKEN, lambda: encrypt(issuer))
        assert json.loads(fetch()[1]).items() >= {"keys": 1, "retired": 1}.items()
        assert secrets_of(team.client).decrypt(encrypt(issuer)) == b"secret"
        refused(Reason.TOKEN, lambda: encrypt(before))
        laptop = layout.profile.with_name("laptop.toml")
        settings = [line for line in layout.profile.read_text().splitlines() if not line.startswith("state_dir")]
        laptop.write_text("\n".join(['state_dir = "laptop-state"', *settings]))
        with closing(Liar(layout)) as liar, liar.lying("/keyquorum.v1.Collateral/Publish", Lie.DROP, ()):
            deceived = laptop.with_name("deceived-laptop.toml")
            deceived.write_text(laptop.read_text().replace(team.client.profile.coordinator, liar.address))
            assert json.loads(fetch("--forget", machine=deceived)[1])["error"]["reason"] == "NO_QUORUM"
        for said in (fetch("--forget", machine=laptop)[1], fetch()[1]):
            assert json.loads(said).items() >= {"keys": 1, "retired": 0, "confirmed": True}.items()
