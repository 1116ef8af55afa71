"""Compiles the controls matrix to Cedar policies.

There is one ``permit`` for each way to submit a job or release its key, and one ``forbid`` for each control. A refusal
therefore names the control that denied the request, for example ``personal.region``. The same matrix always gives the
same text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keyquorum_core.job.shared_fields import ANYWHERE
from keyquorum_core.offline.policy.controls import (
    AMD,
    GENERATIONS,
    Approving,
    ClassificationControls,
    Controls,
    Inspected,
    Preparation,
)


def compile_controls(controls: Controls) -> dict[str, str]:
    """Compile the matrix. Returns the texts of the policy files by name."""
    files = {f"{row.classification}.cedar": "\n".join(_policies(row)) for row in controls.rows}
    if controls.ceremonies:
        files["ceremonies.cedar"] = "\n".join(
            f'@id("ceremony.{action}")\npermit (principal, action == Action::"{action}", resource)\n'
            f"when {{ context.operator_count >= {count}{_or_scheduled(controls, action)} }};\n"
            for action, count in sorted(controls.ceremonies.items())
        )
    head = f"// Compiled from the controls {_one_line(controls.name)}: {_one_line(controls.title)}.\n"
    head += "// Change controls.yaml, not this file.\n\n"
    return {name: head + text for name, text in sorted(files.items())}


def _or_scheduled(controls: Controls, action: str) -> str:
    return " || context.scheduled" if action in controls.scheduled else ""


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _quoted(text: str) -> str:
    """Write a Cedar string. The text is printable, so only backslashes and quotes need escaping."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _list(values: tuple[str, ...]) -> str:
    return f"[{', '.join(_quoted(each) for each in values)}]"


_BOTH: Final = '[Action::"submit", Action::"release"]'


def _policies(row: ClassificationControls) -> Iterator[str]:
    name = row.classification
    this = f"resource.classification == {_quoted(name)}"
    for policy, principal, action in (
        ("submit", "Owner", "submit"),
        ("open", "Owner", "release"),
        ("release", "Worker", "release"),
        *[("data-sets", "Worker", "open")] * row.data_sets,
    ):
        yield (
            f'@id("{name}.{policy}")\npermit (principal is {principal}, action == Action::"{action}", resource)\n'
            f"when {{ {this} }};\n"
        )

    def of_the_job(control: str, unless: str) -> str:
        """A control on the job that the owner signed. It is checked at submission and at every release."""
        return (
            f'@id("{name}.{control}")\nforbid (principal, action in {_BOTH}, resource)\nwhen {{ {this} }}\n'
            f"unless {{ {unless} }};\n"
        )

    def of_the_worker(control: str, unless: str) -> str:
        return (
            f'@id("{name}.{control}")\nforbid (principal is Worker, action == Action::"release", resource)\n'
            f"when {{ {this} }}\nunless {{ {unless} }};\n"
        )

    if row.egress:
        yield (
            f'@id("{name}.egress")\npermit (principal, action == Action::"egress", resource)\n'
            f"when {{ {this} && {_list(row.egress)}.contains(context.destination) }};\n"
        )
    if row.services:
        yield (
            f'@id("{name}.services")\npermit (principal, action == Action::"egress", resource)\n'
            f"when {{ {this} && context.destination == {_quoted(ANYWHERE)} }};\n"
        )
    if row.owners:
        yield of_the_job("owner", f"{_list(row.owners)}.contains(resource.owner)")
    if row.purposes:
        allowed = f"{_list(row.purposes)}.containsAll(resource.purposes)"
        yield of_the_job("purpose", f"!resource.purposes.isEmpty() && {allowed}")
    if row.export_classes is not None:
        yield of_the_job("export-class", f"{_list(row.export_classes)}.contains(resource.export_control)")
    if row.regions:
        yield of_the_job("regions", f"{_list(row.regions)}.containsAll(resource.regions)")
        yield of_the_worker("region", f"{_list(row.regions)}.contains(principal.region)")
    if row.providers:
        yield of_the_worker("provider", f"{_list(row.providers)}.contains(principal.provider)")
    if row.evidence:
        # Every manifest requires some evidence. Only key requests do not, and workers never get their keys.
        asked = f"resource.evidence_types.isEmpty() || resource.evidence_types.containsAll({_list(row.evidence)})"
        yield of_the_job("evidence-asked", asked)
        yield of_the_worker("evidence", f"principal.evidence.containsAll({_list(row.evidence)})")
    for component, level in sorted(row.minimum_tcb.items()):
        tag = _quoted(component)
        yield of_the_worker(f"tcb.{component}", f"principal.hasTag({tag}) && principal.getTag({tag}) >= {level}")
    if row.gpu_models:
        models = _list(row.gpu_models)
        yield of_the_worker("gpu", f"!principal.gpu_models.isEmpty() && {models}.containsAll(principal.gpu_models)")
    if row.images:
        allowed = f"{_list(row.images)}.containsAll(principal.images)"
        yield of_the_worker("image", f"!principal.images.isEmpty() && {allowed}")
    if row.excluded_processors:
        yield of_the_worker("processor", _other_processor(row.excluded_processors))
    if row.inspection is not None:
        yield of_the_worker("inspection", _inspected(row.inspection))
    if not row.development_hardware:
        yield of_the_worker("development", "!principal.development")
    if row.quorum_custodians or row.quorum_jurisdictions:
        wanted = [
            f"context.quorum.{each} >= {count}"
            for each, count in (("custodians", row.quorum_custodians), ("jurisdictions", row.quorum_jurisdictions))
            if count
        ]
        yield of_the_job("quorum", " && ".join(wanted))
    if row.ledger:
        yield (
            f'@id("{name}.logging")\nforbid (principal, action == Action::"release", resource)\nwhen {{ {this} }}\n'
            "unless { context.logged };\n"
        )
    if row.approvals is not None:
        yield from _approvals(name, this, row.approvals)
    if row.maximum_lifetime is not None:
        yield of_the_job("lifetime", f"resource.lifetime_seconds <= {row.maximum_lifetime}")
    yield from _prepared(row.preparation, of_the_job)
    for each in row.lists:
        yield of_the_job(f"{each}-list", f"!context.{each}.owner && context.{each}.regions.isEmpty()")
        yield of_the_worker(f"{each}-list-worker", f"!context.{each}.region && !context.{each}.provider")


def _approvals(name: str, this: str, wanted: Approving) -> Iterator[str]:
    # ``count`` would include the people whom another policy names.
    votes = " + ".join(f"(if context.approvals.by.contains({_quoted(each)}) then 1 else 0)" for each in wanted.of)
    enough = f"{votes} >= {wanted.count}"
    if wanted.reason:
        enough += f" && context.approvals.reason like {_quoted(wanted.reason)}"
    scopes = {"approvals": this}
    if wanted.keys:
        scopes["approvals.keys"] = f"{_list(wanted.keys)}.contains(resource.key)"
    for policy, when in scopes.items():
        yield (
            f'@id("{name}.{policy}")\nforbid (principal, action == Action::"release", resource)\nwhen {{ {when} }}\n'
            f"unless {{ {enough} }};\n"
        )


def _other_processor(excluded: tuple[str, ...]) -> str:
    """The evidence must prove another generation. Otherwise an excluded machine would show only its TPM."""
    known: tuple[str, ...]
    if set(excluded) <= set(AMD):
        # Custodians of every release know ``products``, and no TDX platform has an AMD processor.
        place, known = "principal.products", (*AMD, "TDX")
    else:
        place, known = "principal.processors", GENERATIONS
    others = tuple(each for each in known if each not in excluded)
    if not others:
        return "false"
    return f"!{place}.containsAny({_list(excluded)}) && {place}.containsAny({_list(others)})"


def _inspected(wanted: Inspected) -> str:
    condition = f"{_list(wanted.by)}.contains(principal.inspected_by)" if wanted.by else 'principal.inspected_by != ""'
    if wanted.maximum_age_days is not None:
        condition += f" && principal.inspection_age_days <= {wanted.maximum_age_days}"
    return condition


def _prepared(wanted: Preparation, forbid: Callable[[str, str], str]) -> Iterator[str]:
    if wanted.required:
        # Every manifest has files. Only key requests have none.
        yield forbid("prepared", "!resource.prepared.isEmpty() || resource.unprepared.isEmpty()")
    if wanted.pipelines:
        yield forbid("pipelines", f"{_list(wanted.pipelines)}.containsAll(resource.pipelines)")
    if wanted.columns:
        yield forbid("columns", f"{_list(wanted.columns)}.containsAll(resource.columns)")
    if wanted.unprepared:
        yield forbid("unprepared", f"{_list(wanted.unprepared)}.containsAll(resource.unprepared)")
    if wanted.maximum_epsilon_micro is not None:
        yield forbid("epsilon", f"resource.epsilon_micro <= {wanted.maximum_epsilon_micro}")
