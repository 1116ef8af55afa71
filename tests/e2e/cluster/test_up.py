"""``keyquorum up`` keeps running when a custodian dies, and stops and starts processes for another command."""

import json
import os
import signal
import subprocess
from contextlib import closing

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_local.cluster import Cluster
from keyquorum_local.differences import differences
from keyquorum_local.layout import open_layout, open_or_create, program, set_workers
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, lay_out
from tests.support.software import wheel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_people_can_try_a_failure(tmp_path, job):
    three = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
    layout, log = lay_out(tmp_path / "local", custodians=three, quorum={"at_least": 2}), tmp_path / "log"
    up = [*program("keyquorum"), "up", "--dir", str(layout.root)]

    def tell(*arguments, status=0):
        done = forked.run([*up, *arguments], capture_output=True, text=True)
        assert done.returncode == status, done.stderr
        return " ".join((done.stdout + done.stderr).split())

    assert "is not running" in tell("--stop", "ch-1", status=1)
    with (
        log.open("w") as errors,
        subprocess.Popen(
            [*up, "--workers", "2", "--json"], stdout=subprocess.PIPE, stderr=errors, text=True
        ) as running,
    ):
        try:
            ready = json.loads(running.stdout.readline())
            pids = ready["processes"]
            assert {"setting": "hardware", "local": "simulated", "production": "confidential"} in ready["differences"]
            assert "is already running" in tell("--workers", "3", status=1)
            assert open_layout(layout.root).worker_count == 2
            assert "ch-1, de-1, is-1, coordinator, gpu-1, gpu-2" in tell("--stop", "jp-1", status=1)
            with Running(layout, None).connect() as client:

                def derive():
                    return client.derive_key("data", "x", key=KEY, classification="research")

                client.key_create(KEY)
                key = derive()
                assert {prospect.state for prospect in client.status().prospects} == {"works"}
                tell("--stop", "gpu-1")
                assert "result.json" in client.result(client.submit(job, key=KEY, regions="eu").id, timeout=120).files
                os.kill(pids["ch-1"], signal.SIGKILL)
                eventually(lambda: "--start ch-1" in log.read_text(), "it says how to start the custodian")
                assert derive() == key

                (layout.custodian("ch-1") / "roster.json").rename(tmp_path / "roster.json")
                assert "stopped before it was ready" in tell("--start", "ch-1", status=1)
                (tmp_path / "roster.json").rename(layout.custodian("ch-1") / "roster.json")
                (started,) = json.loads(tell("--start", "ch-1", "--json"))["processes"]
                assert (started["running"], started["changed"]) == (True, True)
                eventually(lambda: not any(each.why for each in client.status().custodians), "all serve", 90)
                assert tell("--stop", "de-1", "--start", "ch-1") == "de-1 is stopped. ch-1 was already running."
                assert derive() == key
            assert log.read_text().count("unexpectedly") == 1
        finally:
            running.terminate()
    assert running.returncode == 0
    with pytest.raises(ProcessLookupError):
        os.kill(started["pid"], 0)


def test_a_cluster_that_cannot_start_in_the_background_says_why(tmp_path):
    three = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
    layout = lay_out(tmp_path / "local", custodians=three, quorum={"at_least": 2})
    (layout.custodian("ch-1") / "roster.json").unlink()
    up = [*program("keyquorum"), "up", "--detach", "--json", "--dir", str(layout.root)]
    done = forked.run(up, capture_output=True, text=True)
    assert done.returncode == 1, done.stderr
    assert "ch-1 stopped before it was ready" in json.loads(done.stdout)["error"]["message"]


def test_a_stopped_cluster_leaves_no_files_of_a_crashed_worker(tmp_path, job):
    layout, scratch = lay_out(tmp_path / "local"), tmp_path / "scratch"
    scratch.mkdir()
    settings = layout.worker / "worker.toml"
    settings.write_text(f'scratch = "{scratch}"\n{settings.read_text()}')
    (job / "main.py").write_text("import solver")
    wheel(job / "wheels", "solver", {"solver.py": ""})
    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:
        client.key_create(KEY)
        installed = client.submit(job, key=KEY, regions="eu")
        with closing(client.watch(installed)) as events:
            next(event for event in events if event.phase == "installing")
        installing = client.job(installed).as_dict()
        assert (installing["state"], installing["phase"]) == ("attesting", "installing")
        assert client.wait(installed, timeout=120) == client.job(installed).phase == "completed"
        cluster.worker.kill()
        assert list(scratch.iterdir())
    assert not list(scratch.iterdir())


def test_each_worker_keeps_its_own_chip(tmp_path):
    layout = lay_out(tmp_path / "local", workers=3)
    inventory = layout.custodian("ch-1") / "bulletins/inventory.json"
    signed = inventory.read_bytes()
    assert len({machine["hardware"]["sev-snp"][0] for machine in peek_bulletin(signed).body["machines"]}) == 3
    assert list(set_workers(layout, 1).workers) == ["gpu-1"]
    assert set_workers(open_layout(layout.root), 3) == layout
    assert inventory.read_bytes() == signed


def test_a_file_chooses_the_custodians_and_the_rule(tmp_path):
    file, root = tmp_path / "quorum.yaml", tmp_path / "local"
    custodians = "custodians: [{id: home, jurisdiction: CH}, {id: near, jurisdiction: IS}, {id: far, jurisdiction: JP}]"
    file.write_text(f"{custodians}\nquorum: {{at_least: 2, include: {{custodian: home}}}}")
    layout = open_or_create(root, file)
    assert dict(layout.custodians) == {"home": "CH", "near": "IS", "far": "JP"}
    assert layout.roster().quorum == {"at_least": 2, "include": {"custodian": "home"}}
    assert open_or_create(root, file) == open_or_create(root, None) == layout

    file.write_text(f"{custodians}\nquorum: {{at_least: 2}}")
    with pytest.raises(KeyquorumError, match="another quorum rule"):
        open_or_create(root, file)


@pytest.mark.parametrize(
    ("name", "at_least", "reason"),
    [
        ("coordinator", 2, "MALFORMED"),
        ("gpu-2", 2, "MALFORMED"),
        ("../x", 2, "QUORUM_RULE"),
        ("is-1", 1, "QUORUM_RULE"),
    ],
)
def test_a_refused_quorum_file_creates_nothing(tmp_path, name, at_least, reason):
    custodians = [{"id": "ch-1", "jurisdiction": "CH"}, {"id": name, "jurisdiction": "IS"}]
    (tmp_path / "quorum.json").write_text(json.dumps({"custodians": custodians, "quorum": {"at_least": at_least}}))
    with pytest.raises(KeyquorumError) as refused:
        open_or_create(tmp_path / "local", tmp_path / "quorum.json")
    assert refused.value.reason == reason
    assert not (tmp_path / "local").exists()


def test_the_differences_follow_the_files(tmp_path):
    layout = lay_out(tmp_path / "local")
    file = layout.custodian("jp-1") / "custodian.toml"
    file.write_text(file.read_text().replace("max_cosignature_age = 600", "max_cosignature_age = 900"))
    local = {difference.setting: difference.local for difference in differences(layout)}
    assert local["max_cosignature_age"] == "900 at jp-1"
    assert "releases_per_owner_per_hour" not in local
