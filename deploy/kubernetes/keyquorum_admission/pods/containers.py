"""The rules for each container of a pod that must attest: a pinned image, no privileges, and no keys."""

from __future__ import annotations

from typing import Final

from keyquorum_admission.config import PINNED, AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.worker import WORKER, WORKER_VOLUMES

_CAPABILITIES: Final = frozenset({"NET_BIND_SERVICE"})
_SOURCES: Final = frozenset({"fieldRef", "resourceFieldRef", "configMapKeyRef", "fileKeyRef"})


def judge_container(settings: AdmissionSettings, container: JsonNode, *, is_worker: bool = False) -> list[PodFinding]:
    """Checks a container from any of a pod's three lists. For a worker or agent, :func:`judge_added` checks more."""
    findings = []
    if not (is_worker and settings.worker.namespaces):  # judge_added() compares that context with the configured one
        findings += judge_security_context(container.child("securityContext"))
    findings += _secrets(settings, container)
    if not is_worker:
        findings += _image(settings, container.child("image"))
    for device in container.child("volumeDevices").items():
        findings.append(PodFinding(Rule.VOLUME, device.path, "a raw block device", "no volumeDevices", "a device"))
    for mount in container.child("volumeMounts").items():
        name = mount.child("name").text()
        if name in WORKER_VOLUMES and not is_worker:
            message = "mounts a volume of the worker, which gives access to plaintext or evidence"
            findings.append(PodFinding(Rule.HOST, mount.path, message, f"mounted only by {WORKER!r}", name))
        if mount.child("mountPropagation").text() not in ("", "None", "HostToContainer"):
            field = mount.child("mountPropagation").path
            findings.append(PodFinding(Rule.HOST, field, "mounts are propagated to the host", "None", "another value"))
    return findings


def judge_security_context(context: JsonNode) -> list[PodFinding]:
    """Checks the security context of a container or a pod."""
    findings = []
    if context.child("privileged").flag():
        findings.append(
            PodFinding(Rule.PRIVILEGE, context.child("privileged").path, "a privileged container", "false", "true")
        )
    for capability in context.at("capabilities", "add").items():
        if capability.text().upper().removeprefix("CAP_") not in _CAPABILITIES:
            expected = "at most " + ", ".join(_CAPABILITIES)
            findings.append(
                PodFinding(Rule.PRIVILEGE, capability.path, "an added capability", expected, capability.text()[:60])
            )
    if context.at("windowsOptions", "hostProcess").flag():
        field = context.at("windowsOptions", "hostProcess").path
        findings.append(PodFinding(Rule.HOST, field, "a process on the host", "false", "true"))
    for name in ("seccompProfile", "appArmorProfile"):
        if context.at(name, "type").text() == "Unconfined":
            field = context.at(name, "type").path
            findings.append(
                PodFinding(Rule.PRIVILEGE, field, "unconfined", "RuntimeDefault or Localhost", "Unconfined")
            )
    proc = context.child("procMount")
    if proc.text() not in ("", "Default"):
        findings.append(PodFinding(Rule.PRIVILEGE, proc.path, "an unmasked /proc", "Default", proc.text()[:60]))
    return findings


def _image(settings: AdmissionSettings, image: JsonNode) -> list[PodFinding]:
    pinned = PINNED.fullmatch(image.text())
    if pinned is None:
        shown = image.text()[:200] or "nothing"
        return [PodFinding(Rule.IMAGE, image.path, "an image without a digest", "name@sha256:…", shown)]
    if settings.other_digests is not None and pinned[1] not in settings.other_digests:
        return [
            PodFinding(Rule.IMAGE, image.path, "an image that is not allowed", "a digest from other_images", pinned[1])
        ]
    return []


def _secrets(settings: AdmissionSettings, container: JsonNode) -> list[PodFinding]:
    """Finds environment variables that contain a key or come from a Secret. Their values are never shown."""
    findings = []
    for source in container.child("envFrom").items():
        if source.child("secretRef").present:
            expected = "no Secret in the environment"
            findings.append(PodFinding(Rule.SECRET, source.path, "variables from a Secret", expected, "secretRef"))
    for variable in container.child("env").items():
        name = variable.child("name").text()
        origin = variable.child("valueFrom")
        for kind in sorted(name for name, value in origin.members().items() if value is not None):
            if kind not in _SOURCES:
                expected = f"one of {', '.join(sorted(_SOURCES))}"
                field = origin.child(kind).path
                findings.append(PodFinding(Rule.SECRET, field, "a variable from a Secret", expected, kind[:60]))
        if settings.names_a_key(name):
            message = "a variable that seems to contain a key"
            expected = "no keys: custodians release them into the worker's memory"
            findings.append(PodFinding(Rule.SECRET, variable.path, message, expected, name[:80]))
    return findings
