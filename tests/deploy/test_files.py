"""The systemd units, the compose file, the Helm chart and the manifests that are made from it."""

import json
import re
from importlib import import_module, resources

import jsonschema
import kubernetes_validate
import pytest
import typer.main
import yaml

import keyquorum
from deploy.images.roles import ROLES, STATE, USER
from keyquorum.addons.gateway.config import parse_config
from keyquorum.cli import build
from keyquorum_gpu_worker.jobs.network.settings import ADDRESS_VARIABLE, NetworkSettings
from tests.support.outside.deployment import DEPLOY, tool

pytestmark = pytest.mark.slow

SERVICES = "coordinator", "custodian", "worker"
CHART = DEPLOY / "helm" / "keyquorum"
COMPOSE = yaml.safe_load((DEPLOY / "compose" / "compose.yaml").read_text())
each_service = pytest.mark.parametrize("role", SERVICES)


def parse(role, arguments):
    """The options as the role's real command reads them. Unknown and missing ones raise an error."""
    app = import_module(f"keyquorum_{ROLES[role].folder}.cli").app
    return typer.main.get_command(app).commands[arguments[0]].make_context(role, list(arguments[1:])).params


def manifests(role):
    return list(yaml.safe_load_all((DEPLOY / "kubernetes" / "roles" / f"{role}.yaml").read_text()))


def specs(objects, kind):
    return [each["spec"] for each in objects if each["kind"] == kind]


def helm(role, *arguments, fails=False):
    given = "--kube-version=1.30.0", "--skip-tests", f"--values={DEPLOY}/helm/examples/{role}.yaml", *arguments
    done = tool("helm", "template", f"keyquorum-{role}", CHART, *given, fails=fails, KUBECONFIG="/dev/null")
    return done.stderr if fails else list(yaml.safe_load_all(done.stdout))


@pytest.mark.parametrize(
    ("names", "limit"),
    [
        (["keyquorum-coordinator.service"], 2.5),
        (["keyquorum-custodian.service"], 2.5),
        (["keyquorum-gateway.service"], 2.5),
        (["keyquorum-worker.service"], 3.7),  # it may give jobs namespaces
    ],
)
def test_systemd_knows_every_setting_and_rates_the_unit(names, limit, tmp_path):
    unit = tmp_path / names[0]
    unit.write_text("".join((DEPLOY / "systemd" / name).read_text() for name in names))
    done = tool("systemd-analyze", "security", "--offline=true", unit)
    assert unit.name not in done.stderr
    assert float(re.search(r"exposure level for \S+ ([\d.]+)", done.stdout)[1]) < limit


@each_service
def test_a_unit_runs_its_role_in_its_state_folder(role):
    unit = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "systemd" / f"keyquorum-{role}.service").read_text(), re.M))
    program, *arguments = unit["ExecStart"].split()
    options = parse(role, arguments)
    assert program.endswith(f"/{ROLES[role].program}")
    assert str(options["directory"]) == f"/var/lib/{unit['StateDirectory']}/data"
    assert int(unit["TimeoutStopSec"]) > options.get("drain", 10)
    assert f"\nu {unit['User']} " in (DEPLOY / "systemd" / "sysusers.conf").read_text()


def test_the_compose_file_follows_the_specification():
    schema = json.loads((resources.files("check_jsonschema.builtin_schemas") / "vendor/compose-spec.json").read_text())
    jsonschema.validate(COMPOSE, schema)
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate({"services": {"worker": {"readonly": True}}}, schema)


@each_service
def test_a_compose_service_fits_its_image(role):
    service = COMPOSE["services"][role]
    assert str(parse(role, service.get("command", ROLES[role].arguments))["directory"]).startswith(f"{STATE}/")
    assert service["volumes"] == [f"{role}:{STATE}"]
    assert service["image"].endswith(f"/keyquorum-{role}:{keyquorum.__version__}}}")
    assert tuple(int(each.rpartition(":")[2]) for each in service.get("ports", ())) == ROLES[role].ports
    assert (service["read_only"], service["cap_drop"]) == (True, ["ALL"])


@each_service
@pytest.mark.parametrize("version", ["1.30", "1.37"])
def test_the_manifests_follow_the_api_schemas(role, version):
    for each in manifests(role):
        kubernetes_validate.validate(each, version, strict=True)


@each_service
def test_commands_ports_and_selectors_fit_together(role):
    objects = manifests(role)
    kinds = "StatefulSet", "NetworkPolicy", "PodDisruptionBudget"
    (pods,), (policy,), (budget,) = (specs(objects, kind) for kind in kinds)
    pod, labels = pods["template"]["spec"], pods["template"]["metadata"]["labels"]
    assert pods["selector"] == policy["podSelector"] == budget["selector"] == {"matchLabels": labels}
    assert all(each["selector"] == labels for each in specs(objects, "Service"))
    assert pod["securityContext"]["runAsUser"] == (0 if role == "worker" else USER)  # root opens Kata's device

    (first,), (main,) = pod["initContainers"], pod["containers"]
    joining, serving = parse(role, first["args"]), parse(role, main["args"])
    assert joining["directory"] == serving["directory"]
    assert {each["name"] for each in main["volumeMounts"]} == {"state", *(each["name"] for each in pod["volumes"])}
    listening = set(map(int, re.findall(r"0\.0\.0\.0:(\d+)", " ".join(first["args"] + main["args"]))))
    offered = {port["port"] for each in specs(objects, "Service") for port in each.get("ports", ())}
    admitted = {port["port"] for each in policy["ingress"][1:] for port in each["ports"]}
    assert offered == admitted == set(ROLES[role].ports) <= listening
    for probe in (main[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")):
        if "exec" in probe:
            assert parse(role, probe["exec"]["command"][1:])["directory"] == serving["directory"]
        else:
            assert (probe.get("httpGet") or probe["tcpSocket"])["port"] in listening


@each_service
def test_the_chart_renders_the_manifests(role):
    assert helm(role) == manifests(role), "run scripts/gen_manifests.sh"
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == keyquorum.__version__


def test_workers_for_several_machines_get_their_address_a_tunnel_and_udp():
    assert "needs the role worker and worker.namespaces" in helm("worker", "--set=worker.nodes=true", fails=True)
    objects = helm("worker", "--set=worker.nodes=true,worker.namespaces=true")
    for each in objects:
        kubernetes_validate.validate(each, "1.30", strict=True)
    (pods,), (policy,) = specs(objects, "StatefulSet"), specs(objects, "NetworkPolicy")
    (main,), ports = pods["template"]["spec"]["containers"], NetworkSettings().ports
    assert {"name": ADDRESS_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}} in main["env"]
    assert {"name": "tun", "mountPath": "/dev/net/tun"} in main["volumeMounts"]
    for rule, side in ((policy["ingress"][-1], "from"), (policy["egress"][0], "to")):
        assert rule["ports"] == [{"port": ports[0], "endPort": ports[-1], "protocol": "UDP"}]
        assert rule[side][0]["podSelector"]["matchLabels"].items() <= pods["template"]["metadata"]["labels"].items()


def test_workers_that_stream_get_the_fuse_device():
    assert "needs the role worker and worker.namespaces" in helm("worker", "--set=worker.stream=true", fails=True)
    (pods,) = specs(helm("worker", "--set=worker.stream=true,worker.namespaces=true"), "StatefulSet")
    pod = pods["template"]["spec"]
    assert {"name": "fuse", "mountPath": "/dev/fuse"} in pod["containers"][0]["volumeMounts"]
    assert {"name": "fuse", "hostPath": {"path": "/dev/fuse"}} in pod["volumes"]


def test_the_service_of_several_coordinators_follows_their_readiness():
    several = "coordinator.replicas=2,coordinator.database=postgresql+psycopg://a@db/a,storage.existingClaim=shared"
    objects = helm("coordinator", f"--set={several}")
    (pods,) = specs(objects, "StatefulSet")
    (main,) = pods["template"]["spec"]["containers"]
    assert main["readinessProbe"]["httpGet"] == {"path": "/readyz?or-needed", "port": 9464}
    assert not any(each.keys() & {"sessionAffinity", "publishNotReadyAddresses"} for each in specs(objects, "Service"))


def test_optional_values_reach_valid_objects(tmp_path):
    values = {
        "imagePullSecrets": [{"name": "registry"}],
        "nodeSelector": {"confidential": "true"},
        "tolerations": [{"operator": "Exists"}],
        "env": [{"name": "OTEL_SDK_DISABLED", "value": "true"}],
        "storage": {"className": "fast"},
        "worker": {"replicas": 3, "runAsUser": 0, "drainSeconds": 2_000_000, "evidenceConfigMap": "tdx"},
        "network": {"peers": [{"podSelector": {}}], "moreEgress": [{"ports": [{"port": 4318}]}]},
    }
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))
    objects = helm("worker", f"--values={tmp_path}/values.yaml")
    for each in objects:
        kubernetes_validate.validate(each, "1.30", strict=True)
    (pods,), (policy,) = specs(objects, "StatefulSet"), specs(objects, "NetworkPolicy")
    pod = pods["template"]["spec"]
    assert all(pod[name] == values[name] for name in ("imagePullSecrets", "nodeSelector", "tolerations"))
    assert (pods["replicas"], pod["securityContext"]["runAsNonRoot"]) == (3, False)
    assert pod["terminationGracePeriodSeconds"] > parse("worker", pod["containers"][0]["args"])["drain"] == 2_000_000
    assert policy["egress"][0]["to"] == values["network"]["peers"]
    assert policy["egress"][-1:] == values["network"]["moreEgress"]


@pytest.mark.parametrize(
    ("value", "named"),
    [
        ("words=", "operator's words"),
        ("image=a:latest", "sha256"),
        ("custodian.replicas=2", "replicas"),
        ("role=x", "role"),
        ("address=HOST:7443", "placeholder"),
        ("address=no-port", "address"),
        ("custodian.token=vault", "custodian.sealing"),
        ("custodian.backup.schedule=@daily", "recipients"),
        ("role=coordinator,coordinator.cluster=a,coordinator.replicas=2", "ReadWriteMany"),
    ],
)
def test_the_chart_refuses_wrong_values(value, named):
    assert named in helm("custodian", "--set", value, fails=True)


def gateway_options(arguments):
    serve = typer.main.get_command(build()).commands["gateway"].commands["serve"]
    assert list(arguments[:2]) == ["gateway", "serve"]
    return serve.make_context("serve", list(arguments[2:])).params


def test_the_gateways_unit_and_image_keep_its_profile_in_their_state_folder():
    unit = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "systemd" / "keyquorum-gateway.service").read_text(), re.M))
    options = gateway_options(unit["ExecStart"].removesuffix("$OPTIONS").split()[1:])
    assert str(options["profile"]) == f"/var/lib/{unit['StateDirectory']}/data/profile.toml"
    assert str(options["passphrase_file"]) == f"%d/{unit['LoadCredentialEncrypted'].partition(':')[0]}"
    assert f"\nu {unit['User']} " in (DEPLOY / "systemd" / "sysusers.conf").read_text()
    options = gateway_options(ROLES["gateway"].arguments)
    assert str(options["profile"]).startswith(f"{STATE}/")
    assert options["metrics_listen"].rpartition(":")[2] in ROLES["gateway"].health[-1]


def test_the_gateways_objects_fit_together(tmp_path):
    objects = helm("gateway")
    for each in objects:
        kubernetes_validate.validate(each, "1.30", strict=True)
    (pods,), (policy,) = specs(objects, "StatefulSet"), specs(objects, "NetworkPolicy")
    (first,), (main,) = (pods["template"]["spec"][kind] for kind in ("initContainers", "containers"))
    options = gateway_options(main["args"])
    mounted = tuple(each["mountPath"] + "/" for each in main["volumeMounts"])
    for name in ("config", "profile", "passphrase_file", "tls_certificate", "tls_key"):
        assert str(options[name]).startswith(mounted)
    listening = {int(options[name].rpartition(":")[2]) for name in ("listen", "metrics_listen")}
    offered = {port["port"] for each in specs(objects, "Service") for port in each["ports"]}
    admitted = {port["port"] for each in policy["ingress"][1:] for port in each["ports"]}
    assert listening == offered == admitted == set(ROLES["gateway"].ports)
    assert {each.get("type", "ClusterIP") for each in specs(objects, "Service")} == {"ClusterIP"}
    assert policy["ingress"][1]["from"] == [{"podSelector": {}}]
    (text,) = (each["data"]["gateway.toml"] for each in objects if each["kind"] == "ConfigMap")
    assert list(parse_config(text.encode()).keys) == ["app"]
    assert "tlsSecret" in helm("gateway", "--set=gateway.tlsSecret=", fails=True)

    def unpack(profile=None):
        if profile is not None:
            (tmp_path / "profile.toml").write_text(profile)
            tool("tar", "-C", tmp_path, "-czf", tmp_path / "profile.tgz", "profile.toml")
        tool(*first["command"], tmp_path / "profile.tgz", tmp_path / "data")
        return (tmp_path / "data" / "profile.toml").read_text()

    assert unpack("first") == "first"
    (tmp_path / "data" / "profile.toml").write_text("renewed")
    assert (unpack(), unpack("second")) == ("renewed", "second")
