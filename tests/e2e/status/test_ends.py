"""Real clusters in which a date passes, or a custodian comes back from the past. The status must tell the truth."""

import copy
import shutil
import time

import pytest

import keyquorum
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import WORKER
from tests.support import forked
from tests.support.agents import Agent, describe
from tests.support.cluster import Running, eventually, lay_out, sign_again
from tests.support.json_members import JOB, write_job
from tests.support.processes.aging import KEY, THREE, aging
from tests.support.software import write

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.release_check,
]


@pytest.fixture
def site(tmp_path):
    with aging(tmp_path) as made:
        yield made


def status_of(site, status=None):
    return site.client("cluster", "status", status=status)


def service_in(site):
    (found,) = (each for each in status_of(site)["prospects"] if each["kind"] == "service")
    return found


def test_the_end_of_an_image_is_announced_stops_its_job_and_quarantines_nothing(tmp_path):
    layout = lay_out(tmp_path / "cluster", custodians=THREE, quorum={"at_least": 2})
    files = [layout.custodian(name) / "bulletins/reference-values.json" for name, _ in THREE]
    with Cluster(layout, spawn=forked.Popen) as cluster, (running := Running(layout, cluster)).connect() as client:
        client.key_create(KEY, policy=keyquorum.KeyPolicy(reattest_seconds=4))
        client.service_create(describe(tmp_path / "service", "model"), key=KEY, until="7d")
        sleeper = write(tmp_path / "long", JOB | {"main.py": "import time; time.sleep(600)"})
        long = client.submit(sleeper, key=KEY, regions=["eu"])
        eventually(lambda: client.job(long.id).state == "running", "the job runs", 120)
        body, end = copy.deepcopy(dict(peek_bulletin(files[0].read_bytes()).body)), int(time.time()) + 15
        images = body["sev-snp"]["images"]
        images[:] = [images[0] | {"until": end}, images[0] | {"name": "new image", "measurement": "ab" * 48}]
        sign_again(running, files, body=body)

        def stops():
            return [(each.stops_at, each.stops_because) for each in client.status().prospects if each.kind == "service"]

        eventually(lambda: stops() == [(end + 1, "the grace period of image development platform expires")], "a date")
        assert any("grace period" in each.about for each in client.status().findings)
        eventually(lambda: client.job(long.id).state != "running", f"the lease ends; see {cluster.worker.log}", 60)
        client.cancel(long.id)
        (layout.worker / "platform/measurement").write_text("ab" * 48)
        cluster.worker.stop()
        cluster.start([cluster.worker])
        client.result(client.submit(write_job(tmp_path / "short"), key=KEY, regions=["eu"]).id, timeout=90)
        status = client.status()
        assert not [each for each in status.findings if each.about == "quarantine"]
        stopped = [each.label for each in status.prospects if not each.works]
        assert stopped == ["service alice/model"]
        assert not status.healthy


def test_a_cluster_that_was_off_for_400_days_comes_back_by_the_documented_steps(site):
    file = site.encrypt()
    site.cluster.stop()
    site.go_to(400)
    assert "roster change" in status_of(site, 1)["error"]["next_step"]
    site.change_roster("--certificates")
    site.coordinator("renew-authority")
    site.issue_certificate("owner", "alice")
    site.issue_certificate("operator", "ops")
    site.coordinator("issue-cert", "--role", "worker", "--name", WORKER, "--out", new := site.new_path())
    for each in new.glob(f"{WORKER}-*.pem"):
        each.replace(site.layout.worker / each.name)
    site.restart(*site.cluster.processes)

    def ended():
        return {each["about"] for each in status_of(site, 1)["findings"] if "EXPIRED" in each["text"]}

    documents = {"policy, version 1", "inventory, version 1", "the coordinator's policy version 1"}
    eventually(lambda: documents <= ended(), "the status names what has ended", 90)
    site.renew_bulletins()
    site.settle()
    status_of(site, 0)
    site.read(file)
    site.run_job()


def test_a_custodian_that_was_off_beyond_its_roster_and_its_documents_comes_back(site):
    file = site.encrypt()
    late, others = site.cluster.custodians["is-1"], [site.cluster.custodians[name] for name in ("ch-1", "de-1")]
    late.stop()
    site.change_roster("--expires", 500)
    shutil.copy(site.layout.coordinator / "roster.json", second := site.new_path())
    site.change_roster("--expires", 800)
    site.renew_bulletins(days=800)
    for name, _ in THREE:
        (site.layout.custodian(name) / "rosters").mkdir(exist_ok=True)
        shutil.copy(second, site.layout.custodian(name) / "rosters/2.json")
    site.go_to(340)
    site.restart(site.cluster.coordinator, *others)
    site.client("job", "list")  # certificates are renewed when they are used
    eventually(lambda: "cosigned" in site.findings("ch-1"), "two of three cannot decide for so long", 90)
    site.go_to(370)
    site.restart(late)
    site.settle()
    site.read(file)
    assert {each["losses"] for each in status_of(site, 0)["prospects"] if each["kind"] == "key"} == {1}


def test_a_custodian_on_an_older_copy_is_named_and_learns_what_it_missed(site):
    folder, process = site.layout.custodian("is-1"), site.cluster.custodians["is-1"]
    site.client("service", "create", describe(site.new_path(), "model"), "--key", KEY, "--expires", "7d")
    process.stop()
    shutil.copytree(folder, older := site.new_path())
    site.restart(process)
    site.settle()
    site.client("key", "rotate", KEY)
    site.client("service", "revoke", "model")
    process.stop()
    shutil.rmtree(folder)
    older.rename(folder)
    site.restart(process)
    eventually(lambda: "OLDER COPY" in site.findings("is-1"), "the status names it", 90)
    assert "OLDER COPY" in str(site.custodian("is-1", "status", status=None)["warnings"])


def test_a_service_survives_as_many_losses_after_a_restore_as_the_status_says(site):
    site.client("service", "create", describe(site.new_path(), "model"), "--key", KEY, "--expires", "7d")
    vault, backup = site.new_path(), site.new_path()
    unlock = "--recipient-passphrase-file", site.layout.owner_passphrase
    site.run("keyquorum-custodian", "backup", "keygen", vault, *unlock)
    site.custodian("is-1", "backup", "--to", f"{vault}.pub", "--out", backup)
    site.cluster.custodians["is-1"].kill()
    shutil.rmtree(site.layout.custodian("is-1"))
    assert service_in(site)["losses"] == 0
    operators = "--operators", site.layout.root / "operators.json"
    site.change_roster(
        "--card", site.custodian("is-1", "restore", backup, "--recipient-key", vault, *unlock, *operators)["card"]
    )
    site.restart(site.cluster.coordinator, *site.cluster.custodians.values())
    for name, _ in THREE:  # docs/guides/operator/rosters.md: two of three are no deciding set
        site.approve(name)
    eventually(lambda: service_in(site)["losses"] == 1, "the restored custodian serves the service", 120)
    site.cluster.custodians["ch-1"].stop()
    assert service_in(site)["serving"] == ["de-1", "is-1"]
    with Agent(site.layout, "run", "alice/model") as agent:
        agent.ready()
