"""``keyquorum worker``: shows the cluster's workers and what they provide."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, StateError

if TYPE_CHECKING:
    from keyquorum.admin.status.workers import WorkerInfo


def show(
    name: Annotated[str | None, typer.Argument(help="The worker's name. Default: all workers.")] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show a worker's checks, features and Python packages."""
    with output.client_of(profile, passphrase_file) as client:
        connected = client.workers()
    found = [each for each in connected if name in (None, each.name)]
    if name is not None and not found:
        names = ", ".join(each.name for each in connected[:20])
        raise StateError(Reason.NOT_FOUND, "no such worker is connected", expected=names or None, actual=name)
    if as_json:
        output.emit({"workers": [each.as_dict() for each in found]})
    elif len(found) == 1:
        output.table("", ("", ""), list(_details(found[0]).items()))
    else:
        _show_list(found)


def list_workers(
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List the connected workers, with their regions, GPUs and types of evidence."""
    with output.client_of(profile, passphrase_file) as client:
        workers = client.workers()
    if as_json:
        output.emit({"workers": [worker.as_dict() for worker in workers]})
    else:
        _show_list(workers)


def _show_list(workers: Sequence[WorkerInfo]) -> None:
    if not workers:
        output.line("No worker is connected to the coordinator.")
        return
    output.table("", list(_summary(workers[0])), [list(_summary(worker).values()) for worker in workers])
    output.note("For checks, features and packages: keyquorum worker show NAME")


def _summary(worker: WorkerInfo) -> dict[str, object]:
    return {
        "worker": worker.name,
        "state": worker.state,
        "region": worker.region or "not stated",
        "gpus": "not stated" if worker.gpus is None else worker.gpus,
        "evidence": ", ".join(worker.evidence_types) or "not stated",
        "python": worker.provides.get("python", "not stated"),
        "checks": _checks(worker),
    }


def _checks(worker: WorkerInfo) -> str:
    results = {name[6:]: text for name, text in worker.provides.items() if name.startswith("check ")}
    failed = [name for name, text in results.items() if not text.startswith("ok")]
    if failed:
        return f"failed: {', '.join(failed)}"
    return "passed" if results else "not stated"


def _details(worker: WorkerInfo) -> dict[str, object]:
    return {
        **_summary(worker),
        **worker.provides,
        "jobs": ", ".join(worker.jobs) or "-",
        "features": ", ".join(worker.features) or "-",
        "packages": " ".join(f"{name}=={version}" for name, version in worker.packages.items()) or "-",
    }
