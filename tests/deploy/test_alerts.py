"""Prometheus itself evaluates the rules: none fires in a healthy cluster, and each fault fires exactly its alert."""

import re

import pytest
import yaml

from tests.support.outside.deployment import DEPLOY, ROOT, tool

pytestmark = pytest.mark.slow

FILE = DEPLOY / "monitoring" / "alerts.yaml"
RULES = [rule for group in yaml.safe_load(FILE.read_text())["groups"] for rule in group["rules"]]
CO, CU = "keyquorum_coordinator_", "keyquorum_custodian_"
# One value a minute. Prometheus's clock begins at 0 in tests.
ZERO, ONE, NOW, FAR, SOON = "0+0x30", "1+0x30", "0+60x30", "9000000+0x30", "90000+0x30"
RISES, APPEARS = "1+0x25 2+0x4", "_x25 1+0x5"
CASES = [  # series, when healthy, with the fault, alert
    ('up{job="keyquorum"}', ONE, ZERO, "ProcessDown"),
    ('up{job="keyquorum"}', ONE, "1x5 stale", "ProcessVanished"),
    (CO + 'key_losses_survivable{key="k"}', ONE, "-1+0x30", "KeyHasNoQuorum"),
    (CO + 'key_losses_survivable{key="k"}', ONE, ZERO, "KeySurvivesNoLoss"),
    (CO + 'custodian_reachable{custodian="a"}', "1+0x28 0 0", ZERO, "CustodianUnreachable"),
    (CO + 'custodian_circuit{custodian="a"}', ZERO, ONE, "CustodianUnreachable"),
    (CO + "release_outages_total", ZERO, RISES, "ReleasesFail"),
    (CO + 'database_works{database="ledger"}', ONE, ZERO, "DatabaseFails"),
    (CO + "disk_free", "0.3+0x30", "0.1+0x30", "DiskFills"),
    (CU + "disk_free", "0.3+0x30", "0.45-0.001x30", "DiskFills"),
    (CO + "store_works", ONE, ZERO, "StoreFails"),
    (CO + 'state{state="failing"}', ZERO, ONE, "ClusterFailing"),
    (CO + "ledger_checkpoint_time", NOW, ZERO, "LedgerStandsStill"),
    (CO + "workers_quarantined_total", ZERO, RISES, "WorkerQuarantined"),
    (CO + "jobs_waiting_seconds", ONE, SOON, "JobsWait"),
    (CO + "collateral_warnings", ZERO, ONE, "Collateral"),
    (CO + "drill_passed", ONE, ZERO, "DrillFailed"),
    (CO + 'calendar_due{kind="certificate"}', ZERO, ONE, "CoordinatorCertificateExpires"),
    (CO + 'calendar_due{kind="grace"}', ZERO, ONE, "SomethingEnds"),
    (CO + 'prospects{kind="service",state="fails"}', ZERO, ONE, "SomethingCannotBeReleased"),
    (CU + "ledger_alarms", ZERO, ONE, "LedgerAlarm"),
    (CU + "quarantined", ZERO, ONE, "Quarantine"),
    (CU + "operator_recovery", ZERO, SOON, "OperatorsBeingReplaced"),
    (CU + "development_hardware_trusted", ZERO, ONE, "DevelopmentHardwareTrusted"),
    (CU + "quota_used", "0.4+0x30", ONE, "QuotaHalfUsed"),
    (CU + "sealed", ZERO, ONE, "Sealed"),
    (CU + "serving", ONE, ZERO, "NotServing"),
    (CU + "ledger_witnessed", NOW, ZERO, "LedgerNotCosigned"),
    (CU + "ledger_decided", NOW, "-50000+0x30", "LedgerNotDecided"),
    (CU + 'refusals_total{reason="BINDING"}', ONE, RISES, "ForgedRequests"),
    (CU + 'refusals_total{reason="BINDING"}', ONE, APPEARS, "ForgedRequests"),
    (CU + "window", NOW, ONE, "ClockStandsStill"),
    (CU + 'bulletin_refused{kind="policy"}', ZERO, ONE, "DocumentRefused"),
    (CU + "owner_files_skipped", ZERO, ONE, "DocumentRefused"),
    (CU + 'calendar_due{kind="document"}', ZERO, ONE, "DocumentExpires"),
    (CU + 'calendar_due{kind="grace"}', ZERO, ONE, "DocumentExpires"),
    (CU + 'calendar_due{kind="roster"}', ZERO, ONE, "CustodianCertificateExpires"),
    ('keyquorum_gateway_key_works{key="k"}', ONE, ZERO, "GatewayKey"),
    ("keyquorum_gateway_config_refused", ZERO, ONE, "GatewayConfiguration"),
    ("keyquorum_admission_certificate_expires", FAR, SOON, "WebhookCertificate"),
    ("keyquorum_admission_certificate_refused", ZERO, ONE, "WebhookCertificate"),
]
HEALTHY = {series: values for series, values, _, _ in CASES}
HEALTHY |= {CO + 'jobs{state="running"}': ONE, CU + 'refusals_total{reason="POLICY"}': RISES}
HEALTHY |= {CO + 'calendar_due{kind="rotation"}': ONE, CO + 'prospects{kind="grant",state="ended"}': ONE}
HEALTHY |= {CO + 'release_failures_total{recipient="owner"}': RISES, CO + 'state{state="degraded"}': ONE}
HEALTHY |= {CO + 'prospects{kind="data",state="needs_owner"}': ONE}
HEALTHY |= {CU + 'drill_refusals_total{reason="SIGNATURE"}': RISES}
# One value every five minutes. Each of these faults ends after a day, with the next daily backup, or stays.
BACKUP_CASES = [
    (CO + "epochs_without_backup", "1+0x288 0+0x72", "1+0x360", "EpochWithoutBackup"),
    (CO + "backup_time", "0+0x288 1+0x72", "0+0x360", "CoordinatorWithoutBackup"),
    (CU + "epochs_without_backup", "1+0x288 0+0x72", "1+0x360", "BackupOutdated"),
]


def case(changes, *alerts, base=HEALTHY, interval="1m", at="30m"):
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": at,
        "exp_samples": [{"labels": f'{{alertname="Keyquorum{name}"}}', "value": 1} for name in alerts],
    }
    series = [{"series": name, "values": values} for name, values in (base | changes).items()]
    return {"interval": interval, "input_series": series, "promql_expr_test": [firing]}


def run_cases(folder, tests, evaluation_interval):
    document = {"rule_files": [str(FILE)], "evaluation_interval": evaluation_interval, "tests": tests}
    (folder / "tests.yaml").write_text(yaml.safe_dump(document))
    assert "SUCCESS" in tool("promtool", "test", "rules", folder / "tests.yaml").stdout


def test_each_fault_fires_its_alert_and_no_other(tmp_path):
    assert {f"Keyquorum{each[3]}" for each in CASES + BACKUP_CASES} == {rule["alert"] for rule in RULES}
    sealed = {CU + name: ZERO for name in ("serving", "window", "ledger_witnessed")} | {CU + "sealed": ONE}
    tests = [case({}), case(sealed, "Sealed"), *(case({series: values}, alert) for series, _, values, alert in CASES)]
    consequences = {CO + 'state{state="failing"}': ONE, CO + 'prospects{kind="service",state="fails"}': ONE}
    tests.append(case(consequences, "SomethingCannotBeReleased"))
    tests.append(case(consequences | {CO + "store_works": ZERO}, "StoreFails"))
    tests.append(case({CO + "store_works": "1+0x29 0"}))  # one failed probe pages no one
    run_cases(tmp_path, tests, "1m")


def test_a_backup_that_is_missing_for_a_day_fires_its_alert(tmp_path):
    after_a_day = {"base": {}, "interval": "5m", "at": "27h"}
    tests = []
    for series, healthy, faulty, alert in BACKUP_CASES:
        tests += [case({series: healthy}, **after_a_day), case({series: faulty}, alert, **after_a_day)]
    run_cases(tmp_path, tests, "20m")  # promtool evaluates every rule at each step of the 27 hours


def test_each_alert_names_a_part_of_the_manual():
    for rule in RULES:
        page, _, anchor = rule["annotations"]["manual"].partition("#")
        headings = re.findall(r"^#+ (.*)", (ROOT / page).read_text(), re.MULTILINE)
        assert anchor in ["", *(each.lower().replace(" ", "-") for each in headings)]
