"""The webhook after a change of admission.toml, and the attestation device under Kata Containers."""

import copy

import pytest

from keyquorum_admission.review import Webhook
from keyquorum_core.errors import MalformedError
from tests.support.samples.admission import (
    CONFIG,
    OWN,
    WORKER_DIGEST,
    apply_patch,
    ask,
    completed,
    patch_of,
    pod,
    review,
    rules,
    settings,
    wrap,
)

NEW_DIGEST = "sha256:" + "77" * 32
NEW = settings(
    CONFIG.replace(WORKER_DIGEST, NEW_DIGEST)
    .replace('"4Gi"', '"8Gi"')
    .replace('cpu = "8"', 'cpu = "4"')
    .replace('["kata-qemu-snp", "kata-qemu-tdx"]', '["kata-new"]')
    .replace('snp" = "true"', 'snp" = "yes"')
)
ROOT = CONFIG.replace("run_as_user = 65532", "run_as_user = 0")
OWNERS = [{"kind": "ReplicaSet", "name": "pool", "controller": True}]


def service(**spec):
    made = pod(containers=[dict(OWN)], **spec)
    made["metadata"]["annotations"]["compute.secure/service"] = "alice/model"
    return made


def pod_from(template):
    """The pod that a controller asks for."""
    asked = {"apiVersion": "v1", "kind": "Pod", **copy.deepcopy(template)}
    asked["metadata"]["ownerReferences"] = OWNERS
    return asked


def admitted(asked, with_settings, old=None):
    """The object as it is stored, after both webhooks."""
    operation = "UPDATE" if old else "CREATE"
    mutated = ask(Webhook.MUTATE, review(asked, operation, old), with_settings)
    assert rules(mutated) == set()
    made = apply_patch(asked, patch_of(mutated))
    assert rules(ask(Webhook.VALIDATE, review(made, operation, old), with_settings)) == set()
    return made


def of_release_2(kind, asked):
    """Release 0.2 wrote the placement into templates, and no annotation about its settings."""
    made = completed(asked)
    del made["metadata"]["annotations"]["compute.secure/settings"]
    return wrap(kind, made)


def of_today(kind, asked):
    return completed(wrap(kind, asked))


each_release = pytest.mark.parametrize("stored", [of_release_2, of_today])


@each_release
@pytest.mark.parametrize("asked", [pod, service])
def test_the_next_pod_of_an_old_template_is_that_of_the_new_settings(stored, asked):
    made = admitted(pod_from(stored("ReplicaSet", asked())["spec"]["template"]), NEW)
    assert made["spec"] == completed(asked(), with_settings=NEW)["spec"]
    assert NEW_DIGEST in str(made)
    assert admitted(made, NEW) == made


@each_release
@pytest.mark.parametrize("kind", ["Deployment", "ReplicaSet", "StatefulSet", "Job", "CronJob"])
def test_scaling_and_pausing_change_nothing_and_are_never_refused(stored, kind):
    before = stored(kind, pod(hostPID=True))  # breaks a rule that no mutation repairs
    after = copy.deepcopy(before)
    after["spec"] |= {"replicas": 0, "paused": True, "suspend": True}
    assert admitted(after, NEW, before) == after


@each_release
def test_a_restart_brings_the_template_up_to_date(stored):
    before = stored("Deployment", pod())
    after = copy.deepcopy(before)
    after["spec"]["template"]["metadata"]["annotations"]["kubectl.kubernetes.io/restartedAt"] = "now"
    (worker,) = admitted(after, NEW, before)["spec"]["template"]["spec"]["containers"]
    assert (worker["image"][-71:], worker["resources"]["limits"]["cpu"]) == (NEW_DIGEST, "4")


@each_release
def test_the_replica_set_of_a_deployment_keeps_its_template(stored):
    asked = stored("ReplicaSet", pod())
    asked["metadata"]["ownerReferences"] = OWNERS
    assert admitted(asked, NEW) == asked
    asked["spec"]["template"]["spec"]["hostPID"] = True
    assert rules(ask(Webhook.VALIDATE, review(asked), NEW)) == {"HOST"}


def test_a_pod_that_claims_a_controller_is_judged_like_any_other():
    assert rules(ask(Webhook.VALIDATE, review(pod_from(completed(pod()))), NEW)) >= {"IMAGE", "RUNTIME_CLASS"}


def test_a_running_pod_with_a_withdrawn_worker_can_be_labelled_but_gets_no_other_image():
    before = completed(pod())
    after = copy.deepcopy(before)
    after["metadata"]["annotations"]["controller.kubernetes.io/pod-deletion-cost"] = "-1"
    assert admitted(after, NEW, before) == after
    after["spec"]["containers"][0]["image"] = "registry.example/other@" + WORKER_DIGEST
    assert "IMAGE" in rules(ask(Webhook.VALIDATE, review(after, "UPDATE", before), NEW))


def test_chosen_resources_last_until_the_configured_ones_change():
    chosen = {"limits": {"nvidia.com/gpu": "2"}}
    asked = wrap("Deployment", pod(containers=[{"name": "keyquorum-worker", "resources": chosen}]))
    next_pod = pod_from(admitted(asked, settings())["spec"]["template"])
    new_image = settings(CONFIG.replace(WORKER_DIGEST, NEW_DIGEST))
    assert admitted(next_pod, new_image)["spec"]["containers"][0]["resources"] == chosen
    assert admitted(next_pod, NEW)["spec"]["containers"][0]["resources"]["limits"]["cpu"] == "4"


def test_an_own_container_is_refused_with_both_ways_out():
    (finding,) = ask(Webhook.VALIDATE, review(completed(pod(containers=[OWN])))).findings
    assert (finding.rule, finding.field) == ("UNGATED", "spec.containers[0]")
    assert "compute.secure/service" in finding.message
    assert "containers: []" in finding.message


def test_the_agent_moves_before_a_container_that_another_webhook_added():
    made = completed(service())
    made["spec"]["initContainers"].insert(0, {**OWN, "name": "mesh"})
    assert [each["name"] for each in admitted(made, settings())["spec"]["initContainers"]] == [
        "keyquorum-agent",
        "mesh",
    ]


@pytest.mark.parametrize(("asked", "name"), [(pod, "keyquorum-worker"), (service, "keyquorum-agent")])
@pytest.mark.parametrize(("runtime_class", "device"), [("", "/dev/sev-guest"), ("kata-qemu-tdx", "/dev/tdx_guest")])
def test_only_worker_and_agent_get_the_device(asked, name, runtime_class, device):
    spec = admitted(asked(runtimeClassName=runtime_class), settings(ROOT))["spec"]
    assert spec["volumes"][-1] == {"name": "keyquorum-device", "hostPath": {"path": device}}
    mount = {"name": "keyquorum-device", "mountPath": device}
    containers = spec.get("initContainers", []) + spec["containers"]
    assert [each["name"] for each in containers if mount in each["volumeMounts"]] == [name]


@pytest.mark.parametrize(
    ("path", "mounted", "broken"),
    [
        ("/dev/sev-guest", "", set()),
        ("/dev/sev-guest", "mine", {"HOST"}),
        ("/dev/sev-guest", "keyquorum-device", {"HOST"}),
        ("/dev", "", {"HOST"}),
        ("/dev/sev-guest/..", "", {"HOST"}),
    ],
)
def test_an_own_container_cannot_take_the_device(path, mounted, broken):
    asked = service(volumes=[{"name": "mine", "hostPath": {"path": path}}])
    asked["spec"]["containers"][0]["volumeMounts"] = [{"name": mounted, "mountPath": "/d"}] if mounted else []
    assert (
        rules(ask(Webhook.VALIDATE, review(completed(asked, with_settings=settings(ROOT))), settings(ROOT))) == broken
    )


def test_devices_in_the_configuration():
    assert settings().worker.devices == settings(ROOT + "[worker.devices]").worker.devices == {}
    assert settings(CONFIG + '[worker.devices]\nkata-qemu-snp = "/dev/tpmrm0"').worker.devices == {
        "kata-qemu-snp": "/dev/tpmrm0"
    }
    for line in ('kata-qemu-snp = "/dev"', 'kata-qemu-snp = "/dev/../etc"', 'runc = "/dev/sev-guest"'):
        with pytest.raises(MalformedError, match=r"worker\.devices"):
            settings(f"{ROOT}[worker.devices]\n{line}")


def test_only_the_worker_is_unconfined_for_namespaces():
    allowing = settings(CONFIG.replace("[worker]", "[worker]\nnamespaces = true"))
    made = admitted(pod(), allowing)
    context = made["spec"]["containers"][0]["securityContext"]
    assert context["seccompProfile"] == context["appArmorProfile"] == {"type": "Unconfined"}
    assert "PRIVILEGE" in rules(ask(Webhook.VALIDATE, review(made)))
    context["privileged"] = True
    assert rules(ask(Webhook.VALIDATE, review(made), allowing)) == {"WORKER"}
    assert "Unconfined" not in str(admitted(service(), allowing))


@pytest.mark.parametrize("among", ["containers", "initContainers"])
@pytest.mark.parametrize(
    ("dropped", "result"), [([], ["MKNOD"]), (["ALL"], ["ALL"]), (["CAP_MKNOD"], ["CAP_MKNOD", "MKNOD"])]
)
def test_an_own_container_cannot_make_a_node_for_the_device(among, dropped, result):
    asked = service(initContainers=[OWN | {"name": "setup"}])
    asked["spec"][among][0]["securityContext"] = {"runAsUser": 0, "capabilities": {"drop": dropped}}
    made = admitted(asked, settings(ROOT))
    context = made["spec"][among][-1]["securityContext"]
    assert context == {"runAsUser": 0, "capabilities": {"drop": result}}
    context["capabilities"]["drop"] = ["NET_RAW", "CAP_MKNOD"]  # containerd adds the prefix itself
    assert rules(ask(Webhook.VALIDATE, review(made), settings(ROOT))) == {"PRIVILEGE"}


@pytest.mark.parametrize(
    ("setting", "name", "path"), [("nodes", "tunnel", "/dev/net/tun"), ("stream", "fuse", "/dev/fuse")]
)
def test_only_the_worker_gets_a_device_for_jobs_and_only_if_the_settings_say_so(setting, name, path):
    allowing = settings(CONFIG.replace("[worker]", f"[worker]\nnamespaces = true\n{setting} = true"))
    made = admitted(pod(), allowing)
    assert made["spec"]["volumes"][-1] == {"name": f"keyquorum-{name}", "hostPath": {"path": path}}
    assert path not in str(admitted(service(), allowing))
    without = settings(CONFIG.replace("[worker]", "[worker]\nnamespaces = true"))
    assert rules(ask(Webhook.VALIDATE, review(made), without)) == {"WORKER"}
    made["spec"]["volumes"][-1]["hostPath"]["path"] = "/"
    assert rules(ask(Webhook.VALIDATE, review(made), allowing)) == {"WORKER"}
    with pytest.raises(MalformedError, match="needs namespaces"):
        settings(CONFIG.replace("[worker]", "[worker]\nnodes = true"))


@pytest.mark.parametrize(("name", "found"), [("JOB_COMPLETION_INDEX", set()), ("LD_PRELOAD", {"WORKER"})])
def test_an_indexed_job_may_add_its_index_and_no_other_variable(name, found):
    made = admitted(pod(), settings(CONFIG))
    field = {"apiVersion": "v1", "fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']"}
    made["spec"]["containers"][0]["env"].append({"name": name, "valueFrom": {"fieldRef": field}})
    assert rules(ask(Webhook.VALIDATE, review(made), settings(CONFIG))) == found
