"""Makes the worker's container for a pod, and checks that a pod's worker is exactly this container.

The worker creates its keys in memory, and the hardware signs evidence over them. It receives the job's key only into
memory: the key is never in the pod's description, in a Secret or in a file. The container mounts two folders. One has
the configuration (read-only), with the TLS identity for the coordinator, which cannot decrypt anything. The other is in
memory, for the job's plaintext. Under Kata Containers, it also mounts the guest's attestation device.
"""

from __future__ import annotations

import re
from typing import Any, Final

from keyquorum_admission.config import PINNED, AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.marks import service_of
from keyquorum_admission.pods.tree import JsonNode

WORKER: Final = "keyquorum-worker"
JOB_ID: Final = "compute.secure/job-id"
"""Annotation on the pod: the id of the only job that its worker runs."""
_JOB: Final = re.compile(r"[a-z2-7]{26}", re.ASCII)
_CONFIG: Final = "keyquorum-config"
_MEMORY: Final = "keyquorum-memory"
_DEVICE: Final = "keyquorum-device"
_TUNNEL: Final = "keyquorum-tunnel"
_FUSE: Final = "keyquorum-fuse"
WORKER_VOLUMES: Final = frozenset({_CONFIG, _MEMORY, _DEVICE, _TUNNEL, _FUSE})
_CONFIG_PATH: Final = "/etc/keyquorum"
_MEMORY_PATH: Final = "/run/keyquorum"
_TOKEN_PATH: Final = "/var/run/secrets/kubernetes.io/serviceaccount"  # noqa: S105 - a path
_CONFINED: Final = {"seccompProfile": {"type": "RuntimeDefault"}}
_UNCONFINED: Final = {"seccompProfile": {"type": "Unconfined"}, "appArmorProfile": {"type": "Unconfined"}}
"""The runtime's default profiles forbid user namespaces, which jobs with images need."""
_DEFAULTS: Final[dict[str, tuple[object, ...]]] = {
    "imagePullPolicy": ("Always", "IfNotPresent", "Never"),
    "mountPropagation": ("None",),
    "optional": (False,),
    "privileged": (False,),
    "procMount": ("Default",),
    "readOnly": (False,),
    "recursiveReadOnly": ("Disabled",),
    "terminationMessagePath": ("/dev/termination-log",),
    "terminationMessagePolicy": ("File",),
    "type": ("",),
}
"""Defaults that the API server adds, and values with the same meaning."""
_INDEX: Final = tuple(
    {
        "name": "JOB_COMPLETION_INDEX",
        "valueFrom": {
            "fieldRef": {
                "apiVersion": "v1",
                "fieldPath": f"metadata.{place}['batch.kubernetes.io/job-completion-index']",
            }
        },
    }
    for place in ("labels", "annotations")
)
"""The variable that the controller of an indexed Job adds to every container. The worker does not read it."""
_FREE: Final = frozenset({"resources", "resizePolicy"})
"""Members that other controllers may set freely. They can slow a worker down, but not reveal its data."""


def device_of(settings: AdmissionSettings, pod: JsonNode) -> str:
    """The path of the attestation device in the pod's guest. It is empty if none is configured."""
    runtime_class = pod.at("spec", "runtimeClassName").text() or settings.runtime_classes[0]
    return settings.worker.devices.get(runtime_class, "")


def _job_devices(settings: AdmissionSettings, pod: JsonNode) -> dict[str, str]:
    """The devices for jobs on several machines and for streamed data sets, by volume. An agent runs no jobs."""
    known = ((_TUNNEL, "/dev/net/tun", settings.worker.nodes), (_FUSE, "/dev/fuse", settings.worker.stream))
    return {name: path for name, path, wanted in known if wanted and service_of(pod) is None}


def worker_container(settings: AdmissionSettings, pod: JsonNode) -> dict[str, Any]:
    """Returns the worker's container for a pod.

    The worker runs the job in the pod's annotation. Without one, it runs one job if the pod can end, or else job after
    job.
    """
    job = pod.at("metadata", "annotations").texts().get(JOB_ID, "")
    restarts = pod.at("spec", "restartPolicy").text() in ("", "Always")
    work = job or ("--queue" if restarts else "--once")
    worker = settings.worker
    resources: dict[str, Any] = {"limits": dict(worker.limits)}
    if worker.requests:
        resources["requests"] = dict(worker.requests)
    mounts: list[dict[str, Any]] = [
        {"name": _CONFIG, "mountPath": _CONFIG_PATH, "readOnly": True},
        {"name": _MEMORY, "mountPath": _MEMORY_PATH},
    ]
    if device := device_of(settings, pod):
        mounts.append({"name": _DEVICE, "mountPath": device})
    mounts += [{"name": name, "mountPath": path} for name, path in _job_devices(settings, pod).items()]
    return {
        "name": WORKER,
        "image": worker.image,
        "command": ["keyquorum-worker"],
        "args": ["run", "--dir", _CONFIG_PATH, work],
        "env": [{"name": "TMPDIR", "value": _MEMORY_PATH}],
        "resources": resources,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
            **(_UNCONFINED if worker.namespaces and service_of(pod) is None else _CONFINED),
            "runAsUser": worker.run_as_user,
            "runAsNonRoot": worker.run_as_user != 0,  # otherwise the pod's own value could keep root from starting
        },
        "volumeMounts": mounts,
    }


def worker_volumes(settings: AdmissionSettings, pod: JsonNode) -> list[dict[str, Any]]:
    items = [{"key": name, "path": name} for name in ("tls.crt", "tls.key")]
    volumes: list[dict[str, Any]] = [
        {
            "name": _CONFIG,
            "projected": {
                "defaultMode": 0o444,
                "sources": [
                    {"configMap": {"name": settings.worker.config_map}},
                    {"secret": {"name": settings.worker.tls_secret, "items": items}},
                ],
            },
        },
        {"name": _MEMORY, "emptyDir": {"medium": "Memory", "sizeLimit": settings.worker.memory}},
    ]
    if device := device_of(settings, pod):
        # Kata takes a path below /dev from the guest. It has no type, because the kubelet would look on the host.
        volumes.append({"name": _DEVICE, "hostPath": {"path": device}})
    volumes += [{"name": name, "hostPath": {"path": path}} for name, path in _job_devices(settings, pod).items()]
    return volumes


def judge_worker(settings: AdmissionSettings, pod: JsonNode) -> list[PodFinding]:
    """Checks that the pod has exactly one worker with its volumes, as configured."""
    findings = []
    job = pod.at("metadata", "annotations").texts().get(JOB_ID)
    if job is not None and not _JOB.fullmatch(job):
        field = f"{pod.path}.metadata.annotations[{JOB_ID!r}]".lstrip(".")
        findings.append(PodFinding(Rule.WORKER, field, "not a job id", "26 characters of base32", repr(job[:40])))
    findings += map(_ungated, pod.at("spec", "initContainers").items())
    findings += [_ungated(each) for each in pod.at("spec", "containers").items() if each.child("name").text() != WORKER]
    return findings + judge_added(
        settings, pod, "containers", worker_container(settings, pod), worker_volumes(settings, pod)
    )


def _ungated(container: JsonNode) -> PodFinding:
    message = (
        "this container would run without any attestation. To start it only after an attestation, create a service"
        " (`keyquorum service create`) and name it in the annotation compute.secure/service. To run keyquorum jobs,"
        " write `containers: []`, and submit your program with `keyquorum job submit`"
    )
    expected = "a service, or no container of your own"
    return PodFinding(Rule.UNGATED, container.path, message, expected, repr(container.child("name").text()[:63]))


def judge_added(
    settings: AdmissionSettings, pod: JsonNode, among: str, wanted: dict[str, Any], volumes: list[dict[str, Any]]
) -> list[PodFinding]:
    """Checks that the list ``among`` has the container ``wanted`` exactly once, and the pod has these volumes."""
    findings, spec, name = [], pod.child("spec"), wanted["name"]
    containers = [each for each in spec.child(among).items() if each.child("name").text() == name]
    if len(containers) != 1:
        field = spec.child(among).path
        message = "the worker is missing" if not containers else "there is more than one worker"
        findings.append(PodFinding(Rule.WORKER, field, message, f"one container {name!r}", str(len(containers))))
    for container in containers:
        findings += _judge_container(settings, container, dict(wanted))
    for volume in spec.child("volumes").items():
        # The rules for other volumes skip these names, so an unused one could be any folder of the host.
        if (unused := volume.child("name").text()) in WORKER_VOLUMES - {each["name"] for each in volumes}:
            findings.append(PodFinding(Rule.WORKER, volume.path, "a volume of the worker", "another name", unused))
    for expected in volumes:
        found = [each for each in spec.child("volumes").items() if each.child("name").text() == expected["name"]]
        if len(found) != 1:
            message, field = "a volume of the worker is missing or duplicate", spec.child("volumes").path
            findings.append(
                PodFinding(Rule.WORKER, field, message, f"one volume {expected['name']!r}", str(len(found)))
            )
        for volume in found:
            findings += _differences(expected, volume)
    return findings


def _judge_container(settings: AdmissionSettings, container: JsonNode, expected: dict[str, Any]) -> list[PodFinding]:
    findings = []
    image = container.child("image")
    pinned = PINNED.fullmatch(image.text())
    if pinned is None or pinned[1] not in settings.worker.digests:
        wanted = f"an image with one of the {len(settings.worker.digests)} configured digests"
        findings.append(
            PodFinding(Rule.IMAGE, image.path, "not an image of the worker", wanted, image.text()[:200] or "nothing")
        )
    wanted_mounts = expected.pop("volumeMounts")
    del expected["image"], expected["resources"]
    members = {name: value for name, value in container.members().items() if name not in ("image", "volumeMounts")}
    if "env" in members:
        members["env"] = [each.value for each in container.child("env").items() if each.value not in _INDEX] or None
    findings += _differences(expected, JsonNode(members, container.path))
    mounts = {each.child("name").text(): each for each in container.child("volumeMounts").items() if not _token(each)}
    count = sum(not _token(each) for each in container.child("volumeMounts").items())
    if len(mounts) != len(wanted_mounts) or count != len(wanted_mounts):
        names = ", ".join(each["name"] for each in wanted_mounts)
        field = container.child("volumeMounts").path
        findings.append(PodFinding(Rule.WORKER, field, "the worker has other mounts", names, ", ".join(mounts)[:200]))
    for wanted in wanted_mounts:
        if wanted["name"] in mounts:
            findings += _differences(wanted, mounts[wanted["name"]])
    return findings


def _token(mount: JsonNode) -> bool:
    """Whether this mount is the service account's token, which the API server adds to every container."""
    return mount.child("mountPath").text() == _TOKEN_PATH and mount.child("readOnly").flag()


def _differences(expected: object, actual: JsonNode) -> list[PodFinding]:
    """Finds the differences between ``actual`` and ``expected``, except for :data:`_DEFAULTS` and :data:`_FREE`."""
    value = actual.value
    if isinstance(expected, dict) and isinstance(value, dict):
        found = []
        for name, wanted in expected.items():
            found += _differences(wanted, actual.child(name))
        for name in value.keys() - expected.keys() - _FREE:
            extra = actual.child(name)
            if not extra.present or any(_same(extra.value, each) for each in _DEFAULTS.get(name, ())):
                continue
            found.append(
                PodFinding(
                    Rule.WORKER, extra.path, "the worker has a setting that is not configured", "nothing", "a value"
                )
            )
        return found
    if isinstance(expected, list) and isinstance(value, list) and len(expected) == len(value):
        return [
            each for wanted, item in zip(expected, actual.items(), strict=True) for each in _differences(wanted, item)
        ]
    if not isinstance(expected, dict | list) and _same(expected, value):
        return []
    shown = "nothing" if value is None else "another value"
    return [PodFinding(Rule.WORKER, actual.path, "the worker is not as configured", _shown(expected), shown)]


def _same(one: object, other: object) -> bool:
    return type(one) is type(other) and one == other


def _shown(value: object) -> str:
    if isinstance(value, dict):
        return f"an object with {', '.join(value)}"
    return f"{len(value)} items" if isinstance(value, list) else str(value)
