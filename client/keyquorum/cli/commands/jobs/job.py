"""``keyquorum job``: submits a folder as a job, shows its state, and fetches and decrypts its result."""

from __future__ import annotations

import codecs
import shlex
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keyquorum.cli.commands.jobs import result_output
from keyquorum.cli.commands.jobs.dry_run import DryRunOption, own_keys_of, show_job
from keyquorum.cli.ui import output, shorthand
from keyquorum.cli.ui.bars import bars
from keyquorum.cli.ui.signals import ending_as_interrupt
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError, printable
from keyquorum_runtime.terminal import durations
from keyquorum_runtime.terminal.durations import duration_option
from keyquorum_runtime.terminal.wrapping import echo

if TYPE_CHECKING:
    from keyquorum.cluster.arguments import JobId
    from keyquorum.jobs.job import Job
    from keyquorum.jobs.submitted import SubmittedJob
    from keyquorum.sync import Client


JobArgument = Annotated[str, typer.Argument(metavar="JOB", help="The job's id, or its first characters.")]
OutOption = Annotated[Path | None, typer.Option("--out", help="Folder for the decrypted result.")]
TimeoutOption = Annotated[
    float | None, duration_option(help="How long to wait for the job to finish. Default: no limit.")
]
ArrayOption = Annotated[bool, typer.Option("--array", help="Act on all jobs of the array to which JOB belongs.")]
CancelOption = Annotated[
    bool,
    typer.Option(
        "--cancel-on-error", help="Cancel the job if this command is interrupted or terminated, or if it times out."
    ),
]


def moment(text: str | None, now: float) -> int | None:
    """Reads an optional time from the command line and returns Unix seconds."""
    return None if text is None else durations.moment(text, now)


def submit(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The job's folder, or a file from 'job pack'.")],
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND...]", help="Run this instead of the entrypoint.", show_default=False),
    ] = None,
    key: shorthand.DefaultKeyOption = None,
    env: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="Set an environment variable. Repeatable.")
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME[=PATH]", help="Show a data set to the job, by default at /data/NAME. Repeatable."),
    ] = None,
    outputs: Annotated[
        list[str] | None,
        typer.Option(
            "--output",
            metavar="NAME[=PATH]",
            help="Store what the job writes to PATH as the data set NAME, without downloading it. The default path is"
            " NAME. Repeatable.",
        ),
    ] = None,
    extra: Annotated[list[str] | None, typer.Option(help="Install this extra of a uv project. Repeatable.")] = None,
    group: Annotated[
        list[str] | None, typer.Option(help="Install this dependency group of a uv project. Repeatable.")
    ] = None,
    classification: Annotated[
        str | None, typer.Option(help="Classification of the job's data. Custodians use it to decide.")
    ] = None,
    region: Annotated[list[str] | None, typer.Option(help="Region where the job may run. Repeatable.")] = None,
    export_control: Annotated[str | None, typer.Option(help="Export control class of the data, such as 5A002.")] = None,
    evidence: Annotated[
        list[str] | None,
        typer.Option(help="Type of evidence that the worker must have, such as sev-snp. Repeatable."),
    ] = None,
    purpose: Annotated[
        list[str] | None, typer.Option(help="Purpose of the job. Custodians can use it to decide. Repeatable.")
    ] = None,
    provenance: Annotated[
        list[Path] | None,
        typer.Option(help="Signed statement from `keyquorum prepare` about a file in the folder. Repeatable."),
    ] = None,
    not_before: Annotated[
        str | None, typer.Option(help="Earliest start: ISO 8601, or a duration from now, such as 1h.")
    ] = None,
    not_after: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="The key is not released after this time: ISO 8601, or a duration from now, such as 12h."
            " Default: one day, or more if the job may run longer.",
        ),
    ] = None,
    nodes: Annotated[int | None, typer.Option(min=1, max=64, help="Run the job on this many machines.")] = None,
    priority: Annotated[int, typer.Option(min=-100, max=100, help="Your jobs with a higher priority run first.")] = 0,
    name: Annotated[str, typer.Option(help="A name to find the job by. Only you can read it.")] = "",
    idempotency_key: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT", help="Make retries safe: submitting again with the same string returns the same job."
        ),
    ] = None,
    rerun_failed: Annotated[
        bool,
        typer.Option(
            "--rerun-failed",
            help="With --idempotency-key: if that job did not complete, submit a new one that starts from its last"
            " checkpoint.",
        ),
    ] = False,
    resume: Annotated[
        str | None, typer.Option(metavar="JOB", help="Start from the last checkpoint of a job that did not complete.")
    ] = None,
    array: Annotated[
        list[str] | None,
        typer.Option(
            metavar="0-99",
            help="Submit one job for each index: 0-99, 1,5,7 or 0-20:5. Each gets KEYQUORUM_ARRAY_INDEX. Repeatable.",
        ),
    ] = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait for the job to finish, and show its result.")] = False,
    out: OutOption = None,
    timeout: TimeoutOption = None,
    cancel_on_error: CancelOption = False,
    dry_run: DryRunOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Encrypt a folder and submit it as a job.

    The options default to the values in the folder's job.toml. The job runs the COMMAND after `--`, or else that
    file's `entrypoint`. The command prints the job's id, or with --wait or --out, waits for the result. Files that Git
    ignores, and hidden files that it does not track, are not sent.
    """
    if dry_run:
        show_job(folder, own_keys_of(profile), as_json=as_json)
        return
    wait = wait or out is not None
    if cancel_on_error and not wait:
        raise typer.BadParameter("it needs --wait or --out", param_hint="--cancel-on-error")
    now = time.time()
    options: dict[str, Any] = {
        "key": key,
        "entrypoint": command or None,
        "env": dict(map(_variable, env or ())),
        "data": dict(map(_data_set, data or ())),
        "outputs": dict(map(_output, outputs or ())),
        "extras": extra,
        "groups": group,
        "classification": classification,
        "regions": region,
        "export_control": export_control,
        "evidence": evidence,
        "purposes": purpose,
        "provenance": provenance or (),
        "not_before": moment(not_before, now),
        "not_after": moment(not_after, now),
        "nodes": nodes,
        "priority": priority,
        "name": name,
        "idempotency_key": idempotency_key,
        "rerun_failed": rerun_failed,
        "resume": resume,
    }
    if (folder.suffix == ".kqj" and not folder.is_dir()) or (not key and folder.is_file()):
        if any(options.values()) or array or wait:
            raise typer.BadParameter("a packed job takes no options: it is signed already. 'job fetch' waits for it")
        with output.client_of(profile, None) as client, bars() as report:
            job = client.submit_packed(folder, progress=report)
        output.emit(job.as_dict()) if as_json else echo(job.id)
        return
    with output.client_of(profile, passphrase_file) as client, _interruptible(cancel_on_error):
        options["key"] = shorthand.key_or_default(client, key)
        options["resume"] = None if resume is None else shorthand.full_job_id(client, resume)
        if array is not None:
            with bars() as report:
                members = client.submit_array(folder, ",".join(array), progress=report, **options)
            for member in members.values():
                _warn(member)
            with _cancelling(client, members.values() if cancel_on_error else ()):
                if wait and not as_json:
                    _explain_delay(client, next(iter(members.values())).id, timeout)
                has_failed = _show_array(client, members, wait, out, timeout, as_json, stop=cancel_on_error)
            raise typer.Exit(int(has_failed))
        with bars() as report:
            submitted = client.submit(folder, progress=report, **options)
        _warn(submitted)
        if not wait:
            _warn_if_no_worker_can(client, submitted.id)
            output.emit(submitted.as_dict()) if as_json else echo(submitted.id)
            return
        with _cancelling(client, [submitted] if cancel_on_error else ()):
            if not as_json:
                output.note(f"job {submitted.id}")
                _explain_delay(client, submitted.id, timeout)
            finished = _finish(client, submitted.id, out, timeout, as_json)
    if as_json:
        output.emit({**submitted.as_dict(), "state": "completed", "result": finished})


def _variable(argument: str) -> tuple[str, str]:
    name, equals, value = argument.partition("=")
    if not equals:  # the argument may be a value, so it is not shown
        raise typer.BadParameter("write NAME=VALUE", param_hint="--env")
    return name, value


def _data_set(argument: str) -> tuple[str, str]:
    """The default path has neither the owner nor the version of ``OWNER/NAME@N``."""
    name, equals, path = argument.partition("=")
    return name, path if equals else f"/data/{name.rpartition('/')[2].partition('@')[0]}"


def _output(argument: str) -> tuple[str, str]:
    name, equals, path = argument.partition("=")
    return name, path if equals else name


def _warn_if_no_worker_can(client: Client, job: str) -> None:
    with suppress(KeyquorumError):  # the job is submitted, whatever this call says
        waits_for = client.job(job).waits_for
        if waits_for.startswith("a worker that can run it"):
            output.note(f"warning: the job waits for {waits_for}")


def _explain_delay(client: Client, job: str, timeout: float | None) -> None:
    """Says what the job waits for, if it has not started after a few seconds."""
    try:
        client.wait(job, timeout=3 if timeout is None else min(3, timeout / 10))
    except UnavailableError:
        with suppress(KeyquorumError):  # waiting for the result reports the error
            if waits_for := client.job(job).waits_for:
                output.note(f"it waits for {waits_for}")


def _interruptible(cancel_on_error: bool) -> AbstractContextManager[None]:
    """An interrupted submit cancels its job, so SIGTERM must interrupt it too."""
    return ending_as_interrupt() if cancel_on_error else nullcontext()


@contextmanager
def _cancelling(client: Client, jobs: Iterable[JobId]) -> Iterator[None]:
    """As :meth:`Client.cancel_on_error`, and says what became of the jobs."""
    if not (guarded := list(jobs)):
        yield
        return
    try:
        with client.cancel_on_error(*guarded):
            yield
    except BaseException as cause:
        for note in getattr(cause, "__notes__", ()):
            output.note(note)
        raise


def _show_array(
    client: Client,
    members: Mapping[int, SubmittedJob | Job],
    wait: bool,
    out: Path | None,
    timeout: float | None,
    as_json: bool,
    *,
    stop: bool = False,
) -> bool:
    """Prints the jobs of an array, and returns whether one has failed. With ``wait``, it fetches each result, also
    after others have failed. With ``stop``, a timeout is raised."""
    until = None if timeout is None else time.monotonic() + timeout
    shown = []
    for index, job in members.items():
        entry = job.as_dict()
        if wait:
            left = None if until is None else max(1.0, until - time.monotonic())
            try:
                finished = _finish(client, job.id, out and out / str(index), left, as_json=True)
                entry |= {"state": "completed", "result": finished}
            except KeyquorumError as error:
                if stop and error.reason is Reason.TIMEOUT:
                    raise
                entry |= {"state": client.job(job.id).state, "error": error.as_dict()}
                output.note(f"index {index}: {error.message}")
        if not as_json:
            output.line(_array_line(index, job.id, entry["state"]) if wait else job.id)
        shown.append(entry)
    if as_json:
        output.emit({"jobs": shown})
    return any(entry.get("error") for entry in shown)


def _array_line(index: int, job: str, state: object) -> str:
    return f"{index:>5}  {job}  {state}"


def _show_states(members: Mapping[int, Job], as_json: bool) -> None:
    if as_json:
        output.emit({"jobs": [job.as_dict() for job in members.values()]})
        return
    for index, job in members.items():
        output.line(_array_line(index, job.id, job.phase))
    counts = Counter(job.phase for job in members.values())
    output.note(", ".join(f"{count} {phase}" for phase, count in counts.most_common()))


def _follow_array(client: Client, job: str, as_json: bool) -> None:
    """Prints each job of the array when it and all earlier ones have finished."""
    for index, member in client.array(job).items():
        state = member.state if member.final else client.wait(member)
        if not as_json:
            output.line(_array_line(index, member.id, state))
    if as_json:
        _show_states(client.array(job), as_json)


def _warn(submitted: SubmittedJob) -> None:
    """The library itself warns of wrong answers, and of a key that is not confirmed."""
    for name in submitted.suspected:
        output.note(f"warning: custodian {name} and another custodian contradict each other; one answer is wrong")
    for name, why in sorted(submitted.refused.items()):
        output.note(f"warning: custodian {name} did not take part: {why}")


def status(
    job: JobArgument,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print events until the job finishes.")] = False,
    array: ArrayOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show the state of a job."""
    with output.client_of(profile, passphrase_file) as client:
        job = shorthand.full_job_id(client, job)
        if array:
            _follow_array(client, job, as_json) if follow else _show_states(client.array(job), as_json)
            return
        if follow:
            for event in client.watch(job):
                if not as_json:
                    why = f"  {event.error}" if event.error is not None else ""
                    detail = event.detail.removeprefix("downloading").lstrip(": ").removeprefix("installing ")
                    output.line(f"{output.when(event.time)}  {event.phase:<11}  {detail}{why}")
        found = client.job(job)
        expiry = _expiry_of_result(client, found) if found.state == "completed" and not as_json else ""
    if as_json:
        output.emit(found.as_dict())
    elif not follow:
        _show_job(found)
    if expiry:
        output.note(expiry)


def _expiry_of_result(client: Client, job: Job) -> str:
    """A stored result keeps its epoch, unless the operators destroy that."""
    try:
        epoch = client.key(job.key_id, job.epoch)
    except KeyquorumError:  # the job's state is known all the same
        return ""
    if epoch.state == "destroyed":
        return f"The stored result has expired, because epoch {job.epoch} of key {job.key_id} was erased."
    return ""


def _show_job(job: Job) -> None:
    rows = [
        ("state", _state(job)),
        ("job", job.id),
        ("key", f"{job.key_id}, epoch {job.epoch}"),
        ("classification", job.manifest.classification),
        ("regions", ", ".join(job.manifest.regions)),
        *([("machines", str(job.manifest.options.nodes))] if job.manifest.options.nodes > 1 else []),
        ("worker", job.worker or "-"),
        ("created", output.when(job.created_at)),
        ("updated", output.when(job.updated_at)),
        ("expires", output.when(job.manifest.not_after)),
    ]
    if job.waits_for:
        rows.insert(1, ("waits for", job.waits_for))
    if job.name:
        rows.insert(rows.index(("job", job.id)), ("name", job.name))
    if job.error is not None:
        rows.insert(1, ("error", str(job.error)))
    output.table("", ("", ""), rows)


def list_jobs(
    limit: Annotated[int, typer.Option(min=1, help="Show at most this many jobs.")] = 50,
    after: Annotated[str | None, typer.Option(metavar="JOB", help="Continue the list after this job.")] = None,
    search: Annotated[
        list[str] | None,
        typer.Option(
            metavar="WORDS",
            help="List only the jobs that have each of these terms in their name, or as their state, key or id.",
        ),
    ] = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List your jobs, newest first, and what they wait for."""
    wanted = " ".join(search or ())
    with output.client_of(profile, passphrase_file) as client:
        after = after and shorthand.full_job_id(client, after)
        found = client.jobs(limit=limit, after=after, search=wanted)
    if as_json:
        output.emit({"jobs": [each.as_dict() for each in found]})
        return
    if wanted and not found:
        output.line("No job has all of these terms in its name, or as its state, key or id.")
        return
    columns = ["job", "state", "key", "worker", "updated"]
    rows = [[each.id, _state(each), each.key_id, each.worker or "-", output.when(each.updated_at)] for each in found]
    if any(each.name for each in found):
        columns.insert(1, "name")
        for row, each in zip(rows, found, strict=True):
            row.insert(1, each.name or "-")
    output.table("", columns, rows)
    waiting = defaultdict(list)
    for each in found:
        if each.waits_for:
            waiting[each.waits_for].append(each.id)
    for what, (first, *others) in waiting.items():
        output.line(f"{first} {f'and {len(others)} more wait' if others else 'waits'} for {what}")
    if len(found) == limit:
        again = f" --search {shlex.quote(wanted)}" if wanted else ""
        output.note(f"For older jobs: keyquorum job list{again} --after {found[-1].id}")


def _state(job: Job) -> str:
    index = "" if job.array_index is None else f", index {job.array_index}"
    return job.phase + index + (f", priority {job.priority}" if job.priority and not job.final else "")


def cancel(
    job: JobArgument,
    why: Annotated[str, typer.Option("--reason", help="Reason, which is stored with the job.")] = "",
    array: ArrayOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Cancel a job. Its log, its output so far and its last checkpoint are kept.

    A running job gets SIGTERM, and SIGKILL 30 seconds later.

    The custodians then refuse to release the job's key, whatever state the coordinator reports. If they do not all
    confirm this, the command warns, and its JSON has `confirmed: false`.
    """
    with output.client_of(profile, passphrase_file) as client:
        job = shorthand.full_job_id(client, job)
        if array:
            _show_states(client.cancel_array(job, why=why), as_json)
            return
        found = client.cancel(job, why=why)
    output.emit(found.as_dict()) if as_json else echo(f"{found.id} {found.state}")


def delete(
    job: Annotated[
        str | None, typer.Argument(metavar="[JOB]", help="The job's id, or its first characters.", show_default=False)
    ] = None,
    key: Annotated[str, typer.Option(help="With --epoch: delete all your finished jobs under this key's epoch.")] = "",
    epoch: Annotated[int, typer.Option(min=0, help="The key's epoch.", show_default=False)] = 0,
    yes: Annotated[bool, typer.Option("--yes", help="With --epoch: do not ask.")] = False,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
    passphrase_file: output.PassphraseFileOption = None,
) -> None:
    """Delete a finished job with its files, result, log and checkpoints. Its ledger entries remain.

    A stored result keeps its key's epoch from being erased until you delete the job.
    """
    if (key or epoch) if job else not (key and epoch):
        raise typer.BadParameter("give JOB, or --key with --epoch")
    with output.client_of(profile, passphrase_file) as client:
        if not job:
            _delete_under_epoch(client, key, epoch, ask=not yes, as_json=as_json)
            return
        job = shorthand.full_job_id(client, job)
        deleted = client.delete(job)
    text = f"{job} deleted" if deleted else f"there is no job {job}"
    output.emit({"job_id": job, "deleted": deleted}) if as_json else output.line(text)


def _delete_under_epoch(client: Client, key: str, epoch: int, *, ask: bool, as_json: bool) -> None:
    jobs: list[Job] = []
    after = None
    while page := client.jobs(limit=500, after=after):
        # The manifest is verified, so the coordinator cannot pass off a job of another epoch.
        jobs += [job for job in page if (job.manifest.key_id, job.manifest.epoch) == (key, epoch)]
        after = page[-1].id
    finished = [job.id for job in jobs if job.final]
    if finished and ask:
        if not sys.stdin.isatty():
            raise RefusedError(
                Reason.APPROVAL, "there is no terminal to ask for confirmation", next_step="Use --yes to confirm"
            )
        typer.confirm(f"Delete {len(finished)} of your jobs with their results?", abort=True, err=True)
    deleted = [job_id for job_id in finished if client.delete(job_id)]
    unfinished = [job.id for job in jobs if not job.final]
    if as_json:
        output.emit({"deleted": deleted, "unfinished": unfinished})
    else:
        output.line(f"Jobs under epoch {epoch} of key {key}: {len(deleted)} deleted, {len(unfinished)} not finished.")


def result(
    job: JobArgument,
    out: OutOption = None,
    timeout: TimeoutOption = None,
    array: ArrayOption = False,
    cancel_on_error: CancelOption = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Wait for a job to finish, then fetch, verify and decrypt its result.

    The job's outputs become the newest versions of their data sets, and are not downloaded.
    """
    with output.client_of(profile, passphrase_file) as client, _interruptible(cancel_on_error):
        job = shorthand.full_job_id(client, job)
        if array:
            members = client.array(job)
            with _cancelling(client, members.values() if cancel_on_error else ()):
                has_failed = _show_array(client, members, True, out, timeout, as_json, stop=cancel_on_error)
            raise typer.Exit(int(has_failed))
        with _cancelling(client, [job] if cancel_on_error else ()):
            finished = _finish(client, job, out, timeout, as_json)
    if as_json:
        output.emit(finished)


def _finish(client: Client, job: str, out: Path | None, timeout: float | None, as_json: bool) -> dict[str, object]:
    from keyquorum.jobs.outcomes.results import JobFailedError

    try:
        with bars() as report:
            found = client.result(job, timeout=timeout, progress=report)
    except JobFailedError as error:
        with error.result:
            result_output.explain_failure(error, out, as_json=as_json)
        raise
    with found:
        result_output.warn_if_simulated(found)
        saved = result_output.save(found, out) if out is not None else []
        if not as_json:
            result_output.show(found, saved)
        return {
            "job_id": found.job_id,
            "outcome": found.statement.outcome,
            "exit_code": found.exit_code,
            "custodians": list(found.custodians),
            "ledger_decided": found.decided,
            "evidence": list(found.evidence),
            "gpus": found.gpus and found.gpus.as_dict(),
            "ranks": [each.as_dict() for each in found.ranks],
            "development": found.development,
            "confirmed": found.confirmed,
            "doubts": found.doubts,
            "started_at": found.statement.started_at,
            "finished_at": found.statement.finished_at,
            "files": {name: found.files.size(name) for name in found.files},
            "outputs": {name: made.as_dict() for name, made in found.outputs.items()},
            "saved": saved,
        }


def checkpoint(
    job: JobArgument,
    out: Annotated[Path, typer.Option("--out", help="A new or empty folder for the decrypted checkpoint.")],
    previous: Annotated[bool, typer.Option("--previous", help="Fetch the checkpoint before the last one.")] = False,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Fetch the last checkpoint of a job that did not complete.

    A job on several machines gets a folder rank-N for each machine. To continue the job instead, run `keyquorum job
    submit DIR --resume JOB`.
    """
    with output.client_of(profile, passphrase_file) as client:
        job = shorthand.full_job_id(client, job)
        with bars() as report:
            saved = [str(path) for path in client.fetch_checkpoint(job, out, previous=previous, progress=report)]
    if as_json:
        output.emit({"job_id": job, "saved": saved})
        return
    for path in saved:
        output.line(path)


def logs(
    job: JobArgument,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print the log while the job runs.")] = False,
    timeout: TimeoutOption = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Print the decrypted log of a job.

    Without --follow, the command waits until the job has finished. Control characters are replaced with U+FFFD, also in
    a file or pipe. `job result --out DIR` saves the log unchanged.
    """
    with output.client_of(profile, passphrase_file) as client:
        job = shorthand.full_job_id(client, job)
        parts = client.logs(job, follow=follow, timeout=timeout)
        if as_json:
            output.emit({"job_id": job, "log": b"".join(parts).decode("utf-8", "replace")})
        else:
            print_log(parts)


def telemetry(
    job: JobArgument,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Show a job's progress, resource use and lease renewals.

    The worker signs these records with its attested key, and numbers them so that a missing record is detected. They
    are available while the job runs and afterwards, even if it has no result.
    """
    with output.client_of(profile, passphrase_file) as client:
        job = shorthand.full_job_id(client, job)
        found = client.telemetry(job)
    if as_json:
        output.emit(found.as_dict())
        return
    output.table(
        "",
        ("when", "event", "values", "batch", "logged"),
        [
            (
                output.when(record.time),
                record.event,
                ", ".join(f"{name} {value}" for name, value in sorted(record.values.items())),
                record.batch,
                "yes" if record.logged else "not yet",
            )
            for record in found.records
        ],
    )
    end = "complete" if found.complete else "more may follow"
    echo(f"{found.batches} batches, signed with worker key {found.worker_sha256[:16]}, {end}")
    if shares := found.time_shares:
        waits = ", ".join(f"{100 * shares[step]:.0f} % for {step}" for step in ("attestation", "software", "data"))
        output.line(f"The program ran for {100 * shares['program']:.0f} % of the job's time. It waited {waits}.")
    if found.reason:
        output.line(f"The worker erased the key and the data: {found.reason}")


def print_log(parts: Iterable[bytes]) -> None:
    """The job's programs wrote the log, so it can contain escape sequences. A pipe often ends in a terminal too."""
    text = "\n"
    for text in codecs.iterdecode(parts, "utf-8", "replace"):
        typer.echo(printable(text.replace("\r\n", "\n")), nl=False)
    if not text.endswith("\n") and sys.stdout.isatty():
        echo()
