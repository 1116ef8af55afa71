"""Tests the mutating webhook: it only adds to an object, it is idempotent, and its result passes validation."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_admission.pods.mutate import complete
from keyquorum_admission.pods.patch import Patch
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.workloads import WORKLOADS, workload
from keyquorum_admission.review import Webhook
from tests.support.samples.admission import (
    APP_IMAGE,
    CONFIG,
    MARK,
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

KINDS = [kind for _, kind in WORKLOADS]
SETTINGS = settings()

names = st.from_regex(r"[a-z][a-z0-9]{0,8}", fullmatch=True)
texts = st.text(max_size=12)
labels = st.dictionaries(names, texts, max_size=3)
absent: st.SearchStrategy[Any] = st.just(...)  # a member that is not there
harmless_env = st.lists(
    st.one_of(
        st.builds(lambda value: {"name": "LEVEL", "value": value}, texts),
        st.just({"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}),
        st.just({"name": "SIZE", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "size"}}}),
    ),
    max_size=2,
)
containers = st.builds(
    lambda name, env, context: {"name": f"c-{name}", "image": APP_IMAGE, "env": env, "securityContext": context},
    names,
    harmless_env,
    st.sampled_from([None, {}, {"runAsUser": 0}, {"capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}]),
)
volumes = st.builds(
    lambda name, source: {"name": f"v-{name}", **source},
    names,
    st.sampled_from(
        [
            {"emptyDir": {}},
            {"configMap": {"name": "c"}},
            {"persistentVolumeClaim": {"claimName": "c"}},
            {"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}},
        ]
    ),
)


def members(**strategies: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """An object of these members, without those that are ``...``."""
    return st.fixed_dictionaries(strategies).map(
        lambda found: {name: value for name, value in found.items() if value is not ...}
    )


@st.composite
def compliant(draw: st.DrawFn) -> tuple[dict[str, Any], bool]:
    """Generate a compliant workload with optional members filled in at random, and whether its namespace requires
    attestation.
    """
    serves = draw(st.booleans())  # only a service may have containers of its own
    spec = draw(
        members(
            containers=st.one_of(absent, st.none(), st.lists(containers, max_size=3 * serves)),
            initContainers=st.one_of(absent, st.lists(containers, max_size=2 * serves)),
            volumes=st.one_of(absent, st.none(), st.lists(volumes, max_size=3)),
            runtimeClassName=st.one_of(absent, st.none(), st.sampled_from(["", "kata-qemu-snp", "kata-qemu-tdx"])),
            nodeSelector=st.one_of(
                absent, st.none(), labels, st.just({"katacontainers.io/kata-runtime": "true", "zone": "a"})
            ),
            restartPolicy=st.sampled_from(["Always", "OnFailure", "Never", ...]),
            hostPID=st.sampled_from([False, None, ...]),
        )
    )
    metadata = draw(
        members(
            labels=st.one_of(absent, st.none(), labels),
            annotations=st.one_of(absent, st.none(), labels, st.just({"compute.secure/job-id": "a2" * 13})),
        )
    )
    if serves:
        metadata["annotations"] = {"compute.secure/service": "alice/model"}
    by_namespace = draw(st.booleans())
    where = draw(st.sampled_from(["labels", "annotations"]))
    if not by_namespace or draw(st.booleans()):
        metadata[where] = {**(metadata.get(where) or {}), MARK: "true"}
    kind = draw(st.sampled_from(KINDS))
    of = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x", **metadata}, "spec": spec}
    return wrap(kind, of), by_namespace


@pytest.mark.slow
@given(compliant())
def test_a_compliant_object_passes_once_it_is_mutated_and_mutation_is_idempotent(
    case: tuple[dict[str, Any], bool],
) -> None:
    of, by_namespace = case
    mutating = Webhook.MUTATE_REQUIRED if by_namespace else Webhook.MUTATE
    validating = Webhook.VALIDATE_REQUIRED if by_namespace else Webhook.VALIDATE
    after = completed(of, by_namespace)
    assert rules(ask(validating, review(after))) == set()
    again = ask(mutating, review(after))
    assert again.outcome == "allowed"
    assert patch_of(again) == []
    assert rules(ask(validating, review(after, "UPDATE", after))) == set()


@pytest.mark.slow
@given(compliant())
def test_mutation_only_adds(case: tuple[dict[str, Any], bool]) -> None:
    of, by_namespace = case

    def kept(before: object, after: object) -> bool:
        if before in (None, ""):
            return True
        if isinstance(before, dict) and isinstance(after, dict):
            return all(name in after and kept(value, after[name]) for name, value in before.items())
        if isinstance(before, list) and isinstance(after, list):
            rest = iter(after)
            return all(any(kept(each, other) for other in rest) for each in before)
        return before == after

    untouched = copy.deepcopy(of)
    after = completed(of, by_namespace)
    assert of == untouched
    assert kept(of, after)


@pytest.mark.slow
@given(compliant())
def test_the_patch_does_what_the_product_says_it_does(case: tuple[dict[str, Any], bool]) -> None:
    """The product's own result, which `check` judges, equals the result of applying the patch as the RFC says."""
    of, by_namespace = case
    asked = workload(JsonNode(of, ""), of["apiVersion"], of["kind"])
    patch, findings = complete(SETTINGS, asked, None, by_namespace)
    assert not findings
    assert apply_patch(of, patch.operations) == patch.document


def test_what_the_worker_is_given() -> None:
    spec = completed(pod())["spec"]
    worker = spec["containers"][-1]
    assert worker["image"].endswith(f"@{WORKER_DIGEST}")
    assert worker["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "readOnlyRootFilesystem": True,
        "runAsNonRoot": True,
        "runAsUser": 65532,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    assert worker["resources"] == {"limits": {"cpu": "8", "memory": "16Gi", "nvidia.com/gpu": "1"}}
    folders = {each["name"]: each for each in spec["volumes"]}
    assert folders["keyquorum-memory"]["emptyDir"] == {"medium": "Memory", "sizeLimit": "4Gi"}
    assert {each["mountPath"]: each.get("readOnly", False) for each in worker["volumeMounts"]} == {
        "/etc/keyquorum": True,
        "/run/keyquorum": False,
    }
    assert "valueFrom" not in json.dumps(worker)


@pytest.mark.parametrize(
    ("policy", "job", "last"),
    [("Always", "", "--queue"), ("Never", "", "--once"), ("OnFailure", "", "--once"), ("Always", "a2" * 13, "a2" * 13)],
)
def test_what_the_worker_is_to_do(policy: str, job: str, last: str) -> None:
    of = pod(restartPolicy=policy)
    if job:
        of["metadata"]["annotations"]["compute.secure/job-id"] = job
    assert completed(of)["spec"]["containers"][-1]["args"] == ["run", "--dir", "/etc/keyquorum", last]


def test_the_workers_arguments_are_ones_that_it_takes() -> None:
    """The worker's own parser checks the command line."""
    import typer

    from keyquorum_gpu_worker.cli import app

    group: Any = typer.main.get_command(app)
    for policy, job in (("Always", ""), ("Never", ""), ("Never", "a2" * 13)):
        of = pod(restartPolicy=policy)
        if job:
            of["metadata"]["annotations"]["compute.secure/job-id"] = job
        name, *arguments = completed(of)["spec"]["containers"][-1]["args"]
        command = group.commands[name]
        context = command.make_context(name, list(arguments))
        assert str(context.params["directory"]) == "/etc/keyquorum"
        assert context.params["job_id"] == job
        assert context.params["once"] is (policy == "Never" and not job)


def test_what_contradicts_is_refused_and_not_overwritten() -> None:
    plain = pod(runtimeClassName="runc")
    assert rules(ask(Webhook.MUTATE, review(plain))) == {"RUNTIME_CLASS"}
    elsewhere = pod(nodeSelector={"amd.feature.node.kubernetes.io/snp": "false"})
    assert rules(ask(Webhook.MUTATE, review(elsewhere))) == {"NODE_SELECTOR"}


def test_what_need_not_attest_is_left_alone() -> None:
    for of in (pod(marked=False), wrap("Deployment", pod(marked=False))):
        for webhook in (Webhook.MUTATE, Webhook.VALIDATE):
            assert ask(webhook, review(of)).document["response"] == {
                "uid": review(of)["request"]["uid"],
                "allowed": True,
            }


def test_a_dry_run_gets_the_same_answer() -> None:
    assert ask(Webhook.MUTATE, review(pod(), dryRun=True)).document == ask(Webhook.MUTATE, review(pod())).document


def test_a_patch_escapes_names_and_copies_values() -> None:
    patch = Patch({"metadata": {"annotations": None}})
    value = {"a": [1]}
    patch.set(("metadata", "annotations", "x/y~z"), value)
    value["a"].append(2)
    assert patch.operations == [
        {"op": "add", "path": "/metadata/annotations", "value": {}},
        {"op": "add", "path": "/metadata/annotations/x~1y~0z", "value": {"a": [1]}},
    ]
    assert patch.document == {"metadata": {"annotations": {"x/y~z": {"a": [1]}}}}
    assert apply_patch({"metadata": {"annotations": None}}, patch.operations) == patch.document


def test_a_worker_that_needs_root_starts_in_a_pod_that_forbids_root() -> None:
    as_root = settings(CONFIG.replace("run_as_user = 65532", "run_as_user = 0"))
    asked = pod(securityContext={"runAsNonRoot": True})
    made = apply_patch(asked, patch_of(ask(Webhook.MUTATE, review(asked), as_root)))
    context = made["spec"]["containers"][-1]["securityContext"]
    assert (context["runAsUser"], context["runAsNonRoot"], context["capabilities"]) == (0, False, {"drop": ["ALL"]})
    assert rules(ask(Webhook.VALIDATE, review(made), as_root)) == set()
    assert rules(ask(Webhook.VALIDATE, review(made))) == {"WORKER"}
