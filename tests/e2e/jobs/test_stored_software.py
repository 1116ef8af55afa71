"""Wheels and layers are uploaded once, or come from a public source. alice is a team, and the hospital its member."""

import hashlib
import os
import shutil

import pytest

import keyquorum
from keyquorum import Reason
from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION
from tests.support import forked
from tests.support.agents import Agent, describe
from tests.support.cluster import KEY, Running, deciding, eventually, files_in, lay_out, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.fakes.public_sources import public_sources
from tests.support.processes.aging import configure
from tests.support.processes.teams import Team
from tests.support.samples.marks import forms_of
from tests.support.software import shell_layer, tar, wheel, write

pytestmark = pytest.mark.slow

confined = pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces")
LABELS = f'classification = "research"\nregions = ["{REGION}"]\n'
MAIN = "import bulky, secretsauce\nprint(bulky.TEXT, secretsauce.TEXT, flush=True)\n"
SMALLEST_BLOCK = 4096


@pytest.fixture(scope="module")
def sources():
    with public_sources() as server:
        yield server


@pytest.fixture(scope="module")
def team(tmp_path_factory, sources):
    layout = lay_out(tmp_path_factory.mktemp("software") / "local")
    configure(layout.worker / "worker.toml", public_sources=[sources.index, sources.registry])
    with Cluster(layout, spawn=forked.Popen) as cluster, (running := Running(layout, cluster)).connect() as client:
        client.key_create(KEY)
        yield Team(running, "", client)


@pytest.fixture
def folder(tmp_path):
    made = write(tmp_path / "job", {"job.toml": f'entrypoint = "python main.py"\n{LABELS}', "main.py": MAIN})
    wheel(made / "wheels", "bulky", {"bulky.py": "TEXT = 'large'", "bulky.bin": os.urandom(9 << 20)})
    change_small_wheel(made, "first")
    return made


def change_small_wheel(folder, text):
    return wheel(folder / "wheels", "secretsauce", {"secretsauce.py": f"TEXT = {text!r}"})


def add_settings(folder, line):
    (folder / "job.toml").write_text(f"{(folder / 'job.toml').read_text()}{line}\n")


def publish(folder, server):
    """Moves the large wheel to an index, from which pip then gets it. The small one stays a private file."""
    (bulky,), (small,) = folder.glob("wheels/bulky*"), folder.glob("wheels/secretsauce*")
    server.add_wheel(bulky := bulky.rename(folder.parent / bulky.name))
    write(folder, {"requirements.txt": f"--index-url {server.index}\nbulky\n./wheels/{small.name}\n"})
    add_settings(folder, 'packages = "requirements.txt"')
    return bulky


def blocks(team):
    """Each stored block with its inode, which a second upload would change."""
    return {path: path.stat().st_ino for path in team.running.layout.coordinator.glob("artifacts/software/*/blocks/*")}


def written_since(team, earlier):
    return [path for path, _ in blocks(team).items() - earlier.items()]


def log_of(client, job):
    with client.result(job, timeout=60) as result:
        return result.log.decode().strip()


def hand_in(client, folder, **options):
    """Submits a job that no worker takes."""
    job = client.submit(folder, key=KEY, evidence="tdx", **options)
    client.cancel(job)
    return job


def test_only_a_changed_wheel_is_uploaded_and_no_node_can_name_it(team, folder):
    alice = team.client
    assert log_of(alice, alice.submit(folder, key=KEY)) == "large first"
    earlier = blocks(team)
    small = change_small_wheel(folder, "second")
    jobs = alice.submit_array(folder, range(2), key=KEY)
    assert [path.stat().st_size for path in written_since(team, earlier)] == [SMALLEST_BLOCK]
    assert log_of(alice, jobs[1]) == "large second"
    bundled = [path for path in team.running.layout.coordinator.glob("artifacts/jobs/**/*") if path.is_file()]
    assert 0 < sum(path.stat().st_size for path in bundled) < 1 << 20, "no bundle has another copy of the wheels"

    marks = (*forms_of("secretsauce"), *forms_of(hashlib.sha256(small.read_bytes()).hexdigest()))
    assert not [path for path, data in files_in(team.running.layout.coordinator) if any(mark in data for mark in marks)]


def test_a_member_and_a_new_epoch_reuse_the_blocks_and_another_owner_does_not(team, folder):
    alice = team.client
    hand_in(alice, folder)
    stored = blocks(team)
    alice.key_rotate(KEY)
    alice.team_add("hospital", until="1h", actions="submit")
    shutil.rmtree(alice.profile.state_dir / "software")
    with team.member() as member:
        hand_in(member, folder)
    hand_in(alice, folder)
    assert blocks(team) == stored

    with keyquorum.connect(team.own_profile, passphrase=PASSPHRASE) as hospital:
        hand_in(hospital, folder)
    own = {path.name for path in written_since(team, stored)}
    assert len(own) == 3
    assert own.isdisjoint(path.name for path in stored)


def test_a_job_runs_although_a_policy_refuses_data_keys(team, folder, caplog):
    running, forbid = team.running, '@id("no-keys") forbid(principal, action, resource is Job) when {'
    forbid += ' resource.purposes.contains("data") };'
    team.client.key_create("strict")
    with deciding(running, operator_of(running), forbid, *running.cluster.custodians):
        eventually(lambda: is_refused_a_data_key(team.client), "the policy is in force")
        assert log_of(team.client, team.client.submit(folder, key="strict")) == "large first"
    assert "is not shared with your team's other members" in caplog.text
    eventually(lambda: not is_refused_a_data_key(team.client), "the policy has ended")


def is_refused_a_data_key(client):
    try:
        client.derive_key("data", "probe", key=KEY, classification="research")
    except RefusedError:
        return True
    return False


@confined
def test_a_service_reuses_the_blocks_of_a_job(team, folder, tmp_path):
    hand_in(team.client, folder)
    stored = blocks(team)
    settings = f'entrypoint = "python main.py"\nlogs = true\npackages = "{folder / "wheels"}"'
    service = describe(tmp_path / "packaged", "packaged", settings, files={"main.py": MAIN})
    team.client.service_create(service, key=KEY, until="1h")
    assert blocks(team) == stored
    with Agent(team.running.layout, "exec", "alice/packaged") as agent:
        agent.ends(0)
        assert "large first" in agent.output


def test_a_damaged_block_is_refused_and_uploaded_again(team, folder):
    alice, earlier = team.client, blocks(team)
    hand_in(alice, folder)
    damaged = max(written_since(team, earlier), key=lambda path: path.stat().st_size)
    damaged.write_bytes(bytes(damaged.stat().st_size))
    with pytest.raises(KeyquorumError, match="the store lacks a block"):
        log_of(alice, alice.submit(folder, key=KEY))
    earlier = blocks(team)
    assert log_of(alice, alice.submit(folder, key=KEY)) == "large first"
    assert written_since(team, earlier) == [damaged]


def test_a_public_wheel_comes_from_the_index_and_then_from_the_cache(team, folder, sources):
    alice, earlier, bulky = team.client, blocks(team), publish(folder, sources)
    add_settings(folder, f'public_sources = ["{sources.index}/"]')
    assert hand_in(alice, folder).job.manifest.options.sources == (sources.index,)
    sources.files[f"/files/{bulky.name}"] = bytes(bulky.stat().st_size)
    with pytest.raises(KeyquorumError, match="different digest than in the manifest"):
        log_of(alice, alice.submit(folder, key=KEY))

    sources.add_wheel(bulky)
    assert log_of(alice, alice.submit(folder, key=KEY)) == "large first"
    change_small_wheel(folder, "second")
    hand_in(alice, folder)  # pip downloads again
    del sources.files[f"/files/{bulky.name}"]
    assert log_of(alice, alice.submit(folder, key=KEY)) == "large second"
    assert blocks(team) == earlier
    assert not [path for path in sources.asked if "secretsauce" in path]


def test_no_source_is_used_without_the_consent_of_both_owner_and_admin(team, folder, sources):
    alice = team.client
    with public_sources() as other:
        sources.add_wheel(publish(folder, other))
        assert hand_in(alice, folder).job.manifest.options.sources == ()
        for server in (sources, other):
            server.asked.clear()
        assert hand_in(alice, folder, public_sources=sources.index).job.manifest.options.sources == ()
        assert (sources.asked, other.asked) == ([], []), "no index is asked about a wheel from elsewhere"
        job = alice.submit(folder, key=KEY, public_sources=other.index)
        eventually(lambda: f"may not download from {other.index}" in alice.job(job).waits_for, "the reason")
        alice.cancel(job)
        assert not [path for path in other.asked if path.startswith("/files/")]


@confined
def test_a_pinned_image_comes_from_its_registry_or_else_through_home(team, tmp_path, sources):
    def run(text, consent):
        layers = [shell_layer(), tar({"greeting": text.encode(), "ballast": os.urandom(1 << 20)})]
        image = sources.add_image(layers, Cmd=["/bin/cat", "/greeting"])
        earlier, folder = blocks(team), write(tmp_path / text, {"job.toml": LABELS + consent})
        assert log_of(team.client, team.client.submit(folder, key=KEY, image=image)) == text
        return written_since(team, earlier)

    assert not run("direct", f'public_sources = ["{sources.registry}"]')
    assert len(run("uploaded", "")) == 3
    assert len(run("changed", "")) == 2  # the configuration and the upper layer


def test_all_jobs_of_an_array_read_one_version_although_a_push_comes_between_them(team, tmp_path):
    alice, job = team.client, write(tmp_path / "job", {"job.toml": LABELS, "README": ""})
    labels = {"name": "weights", "key": KEY, "classification": "research", "new_version": True}
    pushed = [alice.data_push(write(tmp_path / "one", {"weights": "one"}), **labels)]

    def push_once(progress):
        if progress.stage is keyquorum.Stage.UPLOAD and len(pushed) == 1:
            with team.running.connect() as colleague:
                pushed.append(colleague.data_push(write(tmp_path / "two", {"weights": "two"}), **labels))

    options = {"entrypoint": "cat /model/weights", "data": {"weights": "/model"}, "progress": push_once}
    jobs = alice.submit_array(job, range(2), key=KEY, **options)
    assert [stored.version for stored in pushed] == [1, 2]
    assert [log_of(alice, submitted) for submitted in jobs.values()] == ["one", "one"]


def test_a_registry_cannot_send_another_image(team, tmp_path, sources):
    image = sources.add_image([tar({"a": b"1"})], Cmd=["a"])
    sources.files[f"/v2/team/base/manifests/{image.partition('@')[2]}"] += b" "
    with pytest.raises(KeyquorumError, match="has sent another image") as caught:
        team.client.submit(write(tmp_path, {"job.toml": LABELS}), key=KEY, image=image)
    assert caught.value.reason is Reason.DIGEST


def test_a_member_needs_store_for_an_output_and_signs_it_after_a_rotation(team, tmp_path):
    alice, job = team.client, write(tmp_path, {"job.toml": LABELS, "README": ""})
    options = {"key": KEY, "entrypoint": "touch made", "outputs": {"made": "made"}}
    alice.team_add("hospital", until="1h", actions=["submit", "results"])
    newest = alice.jobs(limit=1)
    with team.member() as member, pytest.raises(RefusedError, match="store"):
        member.submit(job, **options)
    assert [each.id for each in alice.jobs(limit=1)] == [each.id for each in newest]

    alice.team_add("hospital", until="1h", actions=["submit", "results", "store"])
    with team.member() as member:
        submitted = member.submit(job, **options)
        eventually(lambda: member.job(submitted).final, "the job ends", 90)
        alice.key_rotate(KEY)
        with member.result(submitted) as result:
            assert result.outputs["made"].reference == "made@1"
    with alice.result(alice.submit(job, key=KEY, entrypoint="cat /made", data={"made": "/made"})) as result:
        assert result.log == b""
