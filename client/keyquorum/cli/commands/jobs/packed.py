"""``keyquorum job pack``, ``verify``, ``fetch`` and ``unpack``: jobs of a site without a network.

See docs/guides/owner/air-gap.md.
"""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.commands.data.seal import IdentityOption, OperatorsOption, OutOption, ToOption, offline
from keyquorum.cli.commands.jobs import result_output
from keyquorum.cli.commands.jobs.dry_run import DryRunOption, show_job
from keyquorum.cli.commands.jobs.job import TimeoutOption
from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars

PackedArgument = Annotated[Path, typer.Argument(metavar="JOB", help="A file from 'job pack'.")]
JobKeyOption = Annotated[
    Path | None,
    typer.Option(help="The file with your copy of the job's key. Default: in ~/.local/state/keyquorum/packed."),
]


def pack(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The job's folder.")],
    to: ToOption,
    out: OutOption,
    classification: Annotated[str | None, typer.Option(help="Classification of the job's data.")] = None,
    region: Annotated[list[str] | None, typer.Option(help="Region where the job may run. Repeatable.")] = None,
    not_after: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="TIME",
            help="The job must run before this time: ISO 8601, or a duration such as 7d. Default: a day.",
        ),
    ] = None,
    job_key: JobKeyOption = None,
    dry_run: DryRunOption = False,
    identity: IdentityOption = None,
    operators: OperatorsOption = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Sign and encrypt a job offline, for `job submit` on another machine.

    The command prints the job's id. Keep a copy of the file, because `job unpack` needs both the file and your copy of
    the job's key. Never give that key to the courier.
    """
    from keyquorum.cluster.arguments import unix_time
    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum.cluster.files.own_keys import ProfileKeys
    from keyquorum.jobs.folders.attachments.packages import wheels_for
    from keyquorum.jobs.folders.folder import read_folder
    from keyquorum.jobs.packed import packing as packed

    key, key_file = offline(to, identity, operators, profile)
    own_keys = ProfileKeys.with_key_file(key_file)
    if dry_run:
        show_job(folder, own_keys, as_json=as_json)
        return
    key.require_current(int(time.time()))
    end = None if not_after is None else unix_time(not_after, "--expires", time.time())
    with bars() as report:  # they end before the question for the passphrase
        found = read_folder(folder, partial(wheels_for, progress=report), None, own_keys)
    found = replace(found, settings=found.settings.overridden(classification=classification, regions=region))
    owner = unlock(key_file, "owner", None, output.passphrase_source(passphrase_file))
    with bars() as report:
        job = packed.pack(found, out, key, owner, end, report, job_key)
    # The fingerprint covers only the roster. The courier could bring the file of another key, or of a retired epoch.
    output.note(f"wrote {out}: key {key.key_id} epoch {key.epoch}")
    output.note("This file expires when the key is rotated, so submit it before then.")
    output.emit({"job_id": job, "output": str(out)}) if as_json else output.line(job)


def verify(
    job: PackedArgument,
    owner: Annotated[Path, typer.Option(help="Public key file of the owner who must have signed the job.")],
    folder: Annotated[Path | None, typer.Option(help="A folder that must have exactly the job's files.")] = None,
    as_json: output.JsonOption = False,
) -> None:
    """Check the signatures and the time window of a packed job. This needs no network and no private key."""
    import shlex

    from keyquorum.cluster.files.keyfiles import read_public_keys
    from keyquorum.cluster.files.streams import open_file
    from keyquorum.jobs.folders.foreign import require_files
    from keyquorum.jobs.packed.packing import PackedJob
    from keyquorum_core.job.manifest import check_window

    with open_file(job) as file:
        packed = PackedJob.open(file, read_public_keys(owner).identity)
    manifest = packed.manifest
    check_window(manifest, int(time.time()))
    if folder is not None:
        require_files(folder, manifest)
    if as_json:
        facts = {each: getattr(manifest, each) for each in ("owner", "entrypoint", "classification", "not_after")}
        output.emit(
            {"job_id": packed.binding.job_id, **facts, "files": {each.name: each.digest for each in manifest.subjects}}
        )
    else:
        output.line(f"{manifest.owner} signed job {packed.binding.job_id}: {shlex.join(manifest.entrypoint)}")


def fetch(
    job_id: Annotated[str, typer.Argument(metavar="JOB", help="The job's id.")],
    out: OutOption,
    timeout: TimeoutOption = None,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Wait for a packed job to finish, and save its encrypted result for `job unpack`."""
    with output.client_of(profile, None) as client, bars() as report:
        client.fetch_packed(job_id, out, timeout=timeout, progress=report)
    output.emit({"job_id": job_id, "output": str(out)}) if as_json else output.line(f"wrote {out}")


def unpack(
    job: PackedArgument,
    result: Annotated[Path, typer.Argument(metavar="RESULT", help="A file from 'job fetch'.")],
    to: ToOption,
    out: Annotated[Path, typer.Option(help="The folder for the job's files and its log.")],
    job_key: JobKeyOption = None,
    identity: IdentityOption = None,
    operators: OperatorsOption = None,
    profile: output.ProfileOption = None,
    passphrase_file: output.PassphraseFileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Verify and decrypt the result of a packed job without a network."""
    import asyncio

    from keyquorum.cluster.files.keyfiles import unlock
    from keyquorum.jobs.outcomes.results import JobFailedError
    from keyquorum.jobs.packed import packing as packed

    key, key_file = offline(to, identity, operators, profile, new_data=False)
    owner = unlock(key_file, "owner", None, output.passphrase_source(passphrase_file))
    with bars() as report, asyncio.run(packed.unpack(job, result, key.roster, owner, report, job_key)) as found:
        if found.statement.outcome != "completed" or found.exit_code:
            error = JobFailedError(found)
            result_output.explain_failure(error, out, as_json=as_json)
            raise error
        result_output.warn_if_simulated(found)
        saved = result_output.save(found, out)
    if not found.decided:
        output.note(
            "warning: the release is in the ledger, but has too few cosignatures to rule out a second history."
            " Run `job fetch` again later, and unpack that file"
        )
    if as_json:
        output.emit(
            {
                "job_id": found.job_id,
                "custodians": found.custodians,
                "development": found.development,
                "gpus": found.gpus and found.gpus.as_dict(),
                "ledger_decided": found.decided,
                "saved": saved,
            }
        )
    else:
        output.line("\n".join([f"job {found.job_id} completed; released by {', '.join(found.custodians)}", *saved]))
