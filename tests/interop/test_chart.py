"""The chart with the real Helm and API server, and the job that renews the workers' Secret."""

import base64
import json
import time
import tomllib
from pathlib import Path

import pytest
import yaml

from keyquorum_admission.config import parse_config
from keyquorum_coordinator.api.certificates import load_authority
from keyquorum_coordinator.config import load_config
from keyquorum_runtime.tls.pairs import DAY, dates_of
from tests.support.cluster import lay_out
from tests.support.outside.deployment import DEPLOY, THREE
from tests.support.outside.kubernetes import MANIFESTS, control_plane
from tests.support.outside.programs import running, until

CHART = DEPLOY / "helm" / "keyquorum"
BACKUP = {"schedule": "@daily", "recipientsConfigMap": "recipients", "recipients": ["a.pub"], "claim": "backups"}
COMMON = {
    "annotations": {"team": "keys"},
    "podAnnotations": {"mesh": "off"},
    "podLabels": {"tier": "keys"},
    "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]}},
    "extraVolumes": [{"name": "vendor", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "vendor", "mountPath": "/opt/vendor"}],
}
VALUES = {
    "coordinator": {
        "coordinator": {
            "replicas": 2,
            "database": "postgresql+psycopg://kq@db/kq",
            "databaseSecret": "db",
            "workloads": True,
            "channels": True,
        },
        "storage": {"existingClaim": "shared"},
    },
    "custodian": {"custodian": {"sealing": "pkcs11", "token": "vault", "module": "/opt/vendor/a.so", "backup": BACKUP}},
    "worker": {"worker": {"evidence": "development", "poolSecret": "pool"}, "link": "", "words": ""},
    "webhook": {"webhook": {"tlsSecret": "own", "caBundle": "PEM"}},
    "gateway": {"gateway": {"replicas": 1}},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as made:
        made.namespace("keys", **{"pod-security.kubernetes.io/enforce": "restricted"})
        yield made


def helm(cluster, command, name, role, *more, values=None, fails=False):
    given = "-n", "keys", "-f", DEPLOY / "helm" / "examples" / f"{role}.yaml", "-f", "-", *more
    return cluster.run("helm", *command.split(), name, CHART, *given, text=json.dumps(values or {}), fails=fails)


@pytest.mark.parametrize("role", VALUES)
def test_each_role_gets_a_pod_under_restricted_pod_security(cluster, role):
    assert f"helm -n keys test {role}" in helm(cluster, "install", role, role, values=COMMON | VALUES[role])
    path = f"/api/v1/namespaces/keys/pods?labelSelector=app.kubernetes.io/instance%3D{role}"
    pod, *_ = until(lambda: (cluster.get(path) or {}).get("items"), "a pod")
    assert (pod["metadata"]["annotations"]["mesh"], pod["metadata"]["labels"]["tier"]) == ("off", "keys")
    assert pod["spec"]["affinity"] == COMMON["affinity"]
    assert COMMON["extraVolumeMounts"][0] in pod["spec"]["containers"][0]["volumeMounts"]
    cluster.kubectl(
        "-n keys create --dry-run=server -f -", text=cluster.run("helm", "get", "hooks", role, "-n", "keys")
    )
    if role == "webhook":
        text = cluster.get("/api/v1/namespaces/keys/configmaps/webhook")["data"]["admission.toml"]
        assert parse_config(text.encode(), Path("/"))[1].worker.devices["kata-qemu-snp"] == "/dev/sev-guest"
        for name in ("60-webhooks.yaml", "alerts.yaml"):
            (source,) = (each for each in DEPLOY.rglob(name) if CHART not in each.parents)
            assert (CHART / "files" / name).read_text() == source.read_text(), "run scripts/gen_manifests.sh"
    cluster.run("helm", "uninstall", role, "-n", "keys")


def test_a_changed_value_takes_effect_or_is_refused(cluster):
    def upgrade(*values, fails=False):
        return helm(cluster, "upgrade --install", "ch", "custodian", *(f"--set={each}" for each in values), fails=fails)

    path = "/apis/apps/v1/namespaces/keys/statefulsets/ch"
    assert "placeholder" in upgrade("address=HOST:7443", fails=True)
    upgrade()
    upgrade("address=192.0.2.1:7443", "custodian.accept=automatic")
    arguments = cluster.get(path)["spec"]["template"]["spec"]["initContainers"][0]["args"]
    assert {"--address=192.0.2.1:7443", "--accept=automatic", "--update"} <= set(arguments)
    assert 'id is stored on the volume as "ch-1"' in upgrade("custodian.id=ch-2", fails=True)

    def admitted():  # says what the kubelet would say
        ready = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
        pod = cluster.get("/api/v1/namespaces/keys/pods/ch-0")
        if pod and "--accept=automatic" in str(pod["spec"]):
            cluster.kubectl("-n keys patch pod ch-0 --subresource=status -p", json.dumps(ready))
        return (cluster.get(path) or {}).get("status", {}).get("readyReplicas")

    until(admitted, "a ready pod")
    assert "address is stored on the volume" in upgrade("address=192.0.2.2:7443", fails=True)
    upgrade("address=192.0.2.2:7443", "allowChange={address}")


@pytest.mark.parametrize(("name", "port"), [("workloads", 7445), ("channels", 7446)])
def test_a_port_that_the_volume_lacks_is_not_opened_unnoticed(cluster, name, port):
    def upgrade(*values, fails=False):
        settings = (f"--set={each}" for each in values)
        return helm(cluster, "upgrade --install", name, "coordinator", *settings, fails=fails)

    upgrade()
    assert f"{name} is stored on the volume" in upgrade(f"coordinator.{name}=true", fails=True)
    upgrade(f"coordinator.{name}=true", f"allowChange={{{name}}}")
    ports = cluster.get(f"/api/v1/namespaces/keys/services/{name}")["spec"]["ports"]
    assert {each["name"]: each["port"] for each in ports}[name] == port
    pod = cluster.get(f"/apis/apps/v1/namespaces/keys/statefulsets/{name}")["spec"]["template"]["spec"]
    assert f"--{name}-listen=0.0.0.0:{port}" in pod["initContainers"][0]["args"]
    cluster.run("helm", "uninstall", name, "-n", "keys")


def test_the_rules_of_the_chart_are_those_of_its_role(cluster, tmp_path):
    values = {"monitoring": {"serviceMonitor": True, "prometheusRule": True}}
    text = helm(cluster, "template", "ch", "custodian", "-s", "templates/monitoring.yaml", values=values)
    rules = {each["kind"]: each["spec"] for each in yaml.safe_load_all(text) if each}["PrometheusRule"]
    assert [each["name"] for each in rules["groups"]] == ["keyquorum-processes", "keyquorum-custodian"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    assert "SUCCESS" in cluster.run("promtool", "check", "rules", tmp_path / "rules.yaml")


def test_the_renewal_job_keeps_the_certificate_in_the_secret(cluster, tmp_path):
    cluster.kubectl("apply", *(f"-f={each}" for each in sorted(MANIFESTS.glob("[089]0-*"))))
    root = lay_out(tmp_path / "cluster", **THREE).root
    (coordinator,), (worker, *_) = root.rglob("coordinator.toml"), sorted(root.rglob("worker.toml"))
    settings = tomllib.loads(worker.read_text())
    authority = load_authority(load_config(coordinator.parent))
    old = authority.issue(settings["cluster"], "worker", settings["name"], now=int(time.time()) - 300 * DAY)
    files = {name: (worker.parent / settings[name]).read_text() for name in ("roster", "operators")}
    text = "".join(f'{name} = "{settings[name]}"\n' for name in ("name", "cluster", "coordinator", "coordinator_name"))
    text += 'roster = "roster"\noperators = "operators"\ntls_certificate = "tls.crt"\ntls_key = "tls.key"\n[sev-snp]\n'
    pair = {"tls.crt": old.certificate.decode(), "tls.key": old.key.decode()}
    for kind, name, data in (
        ("ConfigMap", "keyquorum-worker", {"data": files | {"worker.toml": text}}),
        ("Secret", "keyquorum-worker-tls", {"stringData": pair}),
    ):
        cluster.apply(
            {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": "keyquorum-jobs"}, **data}
        )
    (tmp_path / "token").write_text(cluster.kubectl("-n keyquorum-admission create token keyquorum-admission-renewal"))
    (tmp_path / "ca.crt").write_bytes(cluster.certificate.read_bytes())
    job = cluster.get("/apis/batch/v1/namespaces/keyquorum-admission/cronjobs/keyquorum-admission-renewal")
    arguments = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"]
    api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(cluster.port)}

    def renew(**options):
        return cluster.run("keyquorum-worker", *arguments, f"--account={tmp_path}", **api, **options)

    def ready():
        return '"ready"' in (tmp_path / "keyquorum-coordinator.log").read_text()

    assert "was not renewed" in renew(fails=True)
    with running("keyquorum-coordinator", "serve", "--dir", coordinator.parent, folder=tmp_path, ready=ready):
        renew()
    stored = cluster.get("/api/v1/namespaces/keyquorum-jobs/secrets/keyquorum-worker-tls")["data"]
    assert base64.b64decode(stored["tls.key"]) == old.key
    assert dates_of(base64.b64decode(stored["tls.crt"]))[1] > dates_of(old.certificate)[1] + 290 * DAY
