"""Traces, probes, the dashboard and the alerts, against a cluster of real processes."""

import hashlib
import json
import re
import socket
import tomllib
from types import SimpleNamespace

import httpx
import promql_parser
import pytest
import yaml
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

import keyquorum
from keyquorum.addons.gateway.calls import GatewayMetrics
from keyquorum_admission.metrics import AdmissionMetrics as WebhookMetrics
from keyquorum_coordinator.metrics import CoordinatorMetrics
from keyquorum_core.drill_report import NAMES
from keyquorum_core.errors import Reason
from keyquorum_gpu_worker.cli.health_probes import answering_probes
from keyquorum_local.cluster import Cluster
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.readiness.calendar import NOTICE_DAYS
from tests.support.cluster import KEY, Running, deciding, eventually, lay_out, operator_of
from tests.support.outside.deployment import DEPLOY, THREE, collecting, facts, tool, write_job

pytestmark = pytest.mark.slow

SECRET = "a secret of the owner 4711"
ALERTS = DEPLOY / "monitoring" / "alerts.yaml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
PANELS = json.loads((DEPLOY / "monitoring" / "dashboard.json").read_text())["panels"]
TARGETS = [target for panel in PANELS for target in panel.get("targets", ())]
OWNER = f"""
import keyquorum, sys
with keyquorum.connect(sys.argv[1], passphrase=open(sys.argv[2]).read()) as client:
    job = client.submit(sys.argv[3], key={KEY!r}, env={{"TOKEN": {SECRET!r}}})
    client.result(job).close()
    print(job.id, "opentelemetry" in sys.modules)
"""


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    """A cluster in which one job has run, and one was refused."""
    folder = tmp_path_factory.mktemp("observed")
    layout = lay_out(folder / "cluster", **THREE)
    job = write_job(folder / "job", f"print({SECRET!r})")
    cluster, port = Cluster(layout), choose_port()
    cluster.worker.command += ["--health-listen", f"127.0.0.1:{port}"]
    running = Running(layout, cluster)

    def run(**variables):
        return tool("python", "-c", OWNER, layout.profile, layout.owner_passphrase, job, **variables)

    with collecting() as collector:
        for process in cluster.processes:
            process.environment |= collector.variables
        with cluster, running.connect() as client:
            client.key_create(KEY)
            done = run(**collector.variables).stdout.split()[0]
            forbidden = '@id("none") forbid(principal, action, resource);'
            with (
                deciding(running, operator_of(running), forbidden, "ch-1", "de-1"),
                pytest.raises(keyquorum.KeyquorumError, match="POLICY") as refused,
            ):
                client.submit(job, key=KEY)
            yield SimpleNamespace(
                layout=layout, collector=collector, run=run, port=port, done=done, refused=refused.value.details["job"]
            )


def test_one_trace_follows_a_job_through_all_roles(scene):
    def tree():
        spans = scene.collector.spans(scene.done)
        names = {span.span_id: span.name for _, span in spans} | {b"": ""}
        return {(names.get(span.parent_span_id), facts(span).get("custodian", role), span.name) for role, span in spans}

    releases = "release to owner", "release to worker"
    expected = {("", "client", "submit"), ("submit", "client", "result"), ("submit", "worker", "attempt")}
    expected |= {("submit", "coordinator", name) for name in (*releases, "job ready", "job claimed", "job completed")}
    expected |= {(release, name, "decide") for release in releases for name, _ in THREE["custodians"]}
    expected |= {("attempt", "worker", name) for name in ("attesting", "downloading", "running", "uploading")}
    eventually(lambda: expected <= tree(), "all spans arrive")
    spans = [span for _, span in scene.collector.spans(scene.done)]
    assert {span.trace_id for span in spans} == {hashlib.sha256(scene.done.encode()).digest()[:16]}
    assert len({span.span_id for span in spans}) == len(spans)
    assert not any(span.status.code for span in spans)


def test_a_trace_shows_who_refused_in_which_check(scene):
    def failures():
        spans = [span for _, span in scene.collector.spans(scene.refused) if span.status.code]
        return {(facts(span).get("custodian"), facts(span).get("check"), span.status.message) for span in spans}

    eventually(lambda: len(failures()) == 4, "all spans arrive")
    release, job = (None, None, "NO_QUORUM"), (None, None, "POLICY")
    assert failures() == {("ch-1", "policy", "POLICY"), ("de-1", "policy", "POLICY"), release, job}


def test_spans_contain_only_names_and_reason_codes(scene):
    failing = f"from keyquorum_runtime.tracing import Span\nwith Span('client', 'x', 'j'): int({SECRET!r})"
    assert SECRET in tool("python", "-c", failing, fails=True, **scene.collector.variables).stderr
    assert [span.status.message for _, span in scene.collector.spans("j")] == ["ValueError"]
    sent = b"".join(scene.collector.bodies)
    for secret in (SECRET, "main.py", str(scene.layout.root), scene.layout.passphrase("ch-1").read_text()):
        assert secret.encode() not in sent
    spans = [span for job in (scene.done, scene.refused) for _, span in scene.collector.spans(job)]
    values = {value for span in spans for part in (span, *span.events) for value in facts(part).values()}
    assert scene.done in values
    assert values <= {scene.done, scene.refused, "ch-1", "de-1", "is-1", "gpu-1", "policy"}


def test_without_a_collector_nothing_is_imported(scene):
    assert scene.run().stdout.split()[1] == "False"


@pytest.mark.parametrize(
    ("variables", "before", "warning"),
    [
        ({"OTEL_SDK_DISABLED": "true"}, "", ""),
        ({"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0"}, "", ""),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "", "http/protobuf"),
        ({}, "import sys; sys.modules['opentelemetry'] = None", "install the extra 'tracing'"),
    ],
)
def test_settings_that_send_nothing(scene, variables, before, warning):
    program = f"{before}\nfrom keyquorum_runtime.tracing import Span\nSpan('client', 'x', 'unsent').end()"
    said = tool("python", "-c", program, **scene.collector.variables, **variables).stderr
    assert warning in said if warning else not said
    assert scene.collector.spans("unsent") == []


def test_a_failing_collector_stops_no_job(scene, monkeypatch):
    monkeypatch.setattr(scene.collector, "status", 503)
    assert scene.run(**scene.collector.variables).stdout.split()[1] == "True"


def test_the_worker_answers_probes_whatever_others_send(scene):
    address = "127.0.0.1", scene.port
    with socket.create_connection(address), socket.create_connection(address) as noisy:
        noisy.sendall(bytes(10_000))
        assert httpx.get(f"http://127.0.0.1:{scene.port}/healthz", trust_env=False).status_code == 200
    assert "unexpected error" not in (scene.layout.logs / "gpu-1.log").read_text()


async def test_a_port_for_probes_that_is_in_use_is_refused(scene):
    with pytest.raises(keyquorum.UnavailableError, match="probes cannot be answered"):
        await answering_probes(f"127.0.0.1:{scene.port}").__aenter__()


@pytest.fixture(scope="module")
def samples(scene):
    """What the processes serve, and what the code of the webhook, the gateway and drills would serve."""

    def scrape(file):
        address = tomllib.loads(file.read_text())["metrics_listen"]
        return httpx.get(f"http://{address}/metrics", trust_env=False, timeout=30).text

    files = scene.layout.coordinator / "coordinator.toml", scene.layout.custodian("ch-1") / "custodian.toml"
    eventually(lambda: "losses_survivable{" in scrape(files[0]), "the coordinator has looked at the key", 90)
    eventually(lambda: "calendar_due{" in scrape(files[0]), "the coordinator has a calendar", 90)
    drilled = CoordinatorMetrics()
    record = SimpleNamespace(last_passed=1, passed=True, detect_ms=1, recover_ms=1, duration_ms=1)
    drilled.track_drills(lambda: dict.fromkeys(NAMES, record), lambda: 2)
    texts = [*map(scrape, files), WebhookMetrics().text().decode(), generate_latest(drilled.registry).decode()]
    gateway = GatewayMetrics()
    gateway.key_works.labels(KEY).set(1)
    texts.append(generate_latest(gateway.registry).decode())
    return [each for text in texts for family in text_string_to_metric_families(text) for each in family.samples]


def labels_of(node, samples):
    """The labels of a query's result. Fails for a metric, label or label value that does not exist."""
    match node:
        case promql_parser.VectorSelector():
            found = [each.labels for each in samples if each.name == node.name]
            assert found or node.name == "up", f"no metric {node.name}"
            for matcher in (each for each in node.matchers.matchers if each.name != "job"):
                values = {labels.get(matcher.name) for labels in found}
                values = set(Reason) if values <= set(Reason) else values
                values = set(NOTICE_DAYS) if node.name.endswith("_calendar_due") else values
                assert set(matcher.value.split("|")) <= values, f"no {matcher.name} {matcher.value}"
            discovered = {"namespace", "service"} if node.name == "up" else set()  # from a ServiceMonitor
            return {"job", "instance"}.union(discovered, *found)
        case promql_parser.MatrixSelector():
            return labels_of(node.vector_selector, samples)
        case promql_parser.AggregateExpr():
            assert set(node.modifier.labels) <= labels_of(node.expr, samples), "no such label"
            return set(node.modifier.labels)
        case promql_parser.BinaryExpr():
            return labels_of(node.lhs, samples) | labels_of(node.rhs, samples)
        case promql_parser.Call():
            return set().union(*(labels_of(each, samples) for each in node.args))
        case promql_parser.NumberLiteral():
            return set()
    return labels_of(node.expr, samples)


def test_the_dashboard_and_the_alerts_use_metrics_and_labels_that_exist(samples):
    queries = [(each["expr"].replace("$__rate_interval", "5m"), each["legendFormat"]) for each in TARGETS]
    queries += [(each["expr"], each["annotations"]["summary"]) for each in RULES]
    assert len(queries) > 40
    for query, text in queries:
        assert set(re.findall(r"(\w+) ?}}", text)) <= labels_of(promql_parser.parse(query), samples), query


@pytest.mark.parametrize(
    "query",
    [
        "rate(keyquorum_custodian_releases[5m])",
        'keyquorum_coordinator_jobs{state="done"}',
        "sum by (owner) (keyquorum_coordinator_jobs)",
    ],
)
def test_a_wrong_query_would_be_noticed(samples, query):
    with pytest.raises(AssertionError, match=r"^no "):
        labels_of(promql_parser.parse(query), samples)
