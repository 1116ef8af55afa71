"""The real Prometheus with the shipped rules and the dashboard's queries."""

import json
import re
import time

import pytest
import yaml

from tests.support.boards.linked import COORDINATOR, CUSTODIANS, linked  # noqa: F401
from tests.support.outside.deployment import DEPLOY, write_job
from tests.support.outside.programs import until
from tests.support.outside.prometheus import RULES, prometheus, serve_metrics

WITHOUT_BACKUPS = {"BackupOutdated", "EpochWithoutBackup", "CoordinatorWithoutBackup"}
OF_A_TEST_CLUSTER = WITHOUT_BACKUPS | {"DevelopmentHardwareTrusted", "ClockStandsStill"}
"""The last one is pending only until Prometheus has seen a second window."""


def test_prometheus_loads_every_rule_and_runs_every_query_of_the_dashboard(tmp_path):
    panels = json.loads((DEPLOY / "monitoring" / "dashboard.json").read_text())["panels"]
    with prometheus(tmp_path) as server:
        groups = server.get("rules")["groups"]
        for target in (target for panel in panels for target in panel.get("targets", ())):
            assert server.query(target["expr"].replace("$job", "none").replace("$__rate_interval", "1m")) == []
    shipped = yaml.safe_load(RULES.read_text())["groups"]
    assert {rule["name"] for group in groups for rule in group["rules"]} == {
        rule["alert"] for group in shipped for rule in group["rules"]
    }


@pytest.fixture
def watched(linked, tmp_path_factory):  # noqa: F811
    targets = serve_metrics(linked, (COORDINATOR, *CUSTODIANS))
    with prometheus(tmp_path_factory.mktemp("prometheus"), targets) as server:
        until(lambda: server.query("count(up == 1)") == [({}, len(targets))], "the first scrapes")
        yield linked, server


@pytest.mark.timeout(900)
def test_passed_drills_raise_no_alert(watched):
    cluster, server = watched
    cluster.run("olga", "keyquorum key create canary --canary --retain 0s")
    for kind in ("full", "firmware"):
        cluster.run("olga", f"keyquorum drill run {kind}")
    until(lambda: len(server.query('keyquorum_custodian_drill_refusals_total{reason="SIGNATURE"}')) == 3, "a scrape")
    time.sleep(12)
    ever = {labels["alertname"] for labels, _ in server.query('max_over_time(ALERTS{alertstate="firing"}[1h])')}
    assert ever <= {"KeyquorumDevelopmentHardwareTrusted"}
    until(lambda: server.alerts() <= OF_A_TEST_CLUSTER, "the end of all pending alerts", 60)


def test_backups_end_their_alerts(watched):
    cluster, server = watched
    until(lambda: server.alerts() >= WITHOUT_BACKUPS, "the alerts about backups")
    cluster.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = "for the vault"
    cluster.run("olga", f"keyquorum-custodian backup keygen {cluster.root}/vault")
    for name in CUSTODIANS[:2]:
        cluster.run(name, f"keyquorum-custodian backup --dir DIR --to {cluster.root}/vault.pub --out backup")
    cluster.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out backup")
    until(lambda: server.alerts() & WITHOUT_BACKUPS == {"BackupOutdated"}, "a quorum's backups")
    assert len(server.query('ALERTS{alertname="KeyquorumBackupOutdated"}')) == 1


def test_the_query_for_keda_follows_the_queue_down_to_zero(watched):
    cluster, server = watched
    (trigger,) = yaml.safe_load((DEPLOY / "monitoring" / "keda.yaml").read_text())["spec"]["triggers"]

    def wants(workers):
        until(lambda: server.query(trigger["metadata"]["query"]) == [({}, workers)], f"a size of {workers}")

    wants(0)
    cluster.run("olga", "keyquorum key create scaled")
    folder = write_job(cluster.root / "queued", "import time; time.sleep(100)")
    said = cluster.run("alice", f"keyquorum job submit {folder} --key scaled --array 0-2")
    wants(3)
    cluster.run("alice", f"keyquorum job cancel --array {re.findall(r'(?m)^[a-z2-7]{26}', said)[0]}")
    wants(0)
