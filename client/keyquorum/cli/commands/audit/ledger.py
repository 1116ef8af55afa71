"""``keyquorum ledger``: reads and verifies the transparency log of key releases."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.audit import options
from keyquorum.cli.ui import output
from keyquorum.cli.ui.bars import bars
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.terminal.durations import duration_option

if TYPE_CHECKING:
    from keyquorum.cluster.ledger.commit_check import CommitStatus
    from keyquorum.cluster.ledger.source import LogSource
    from keyquorum.cluster.ledger.verification import VerifiedLog
    from keyquorum_core.ledger.log_trust import LogTrust, QuorumCheckpoint


MaxAgeOption = Annotated[
    int | None,
    duration_option(
        "--max-age", least=1, whole=True, help="Refuse a quorum's cosignatures older than this. Default: any age."
    ),
]


def _oldest(max_age: int | None) -> int:
    return 0 if max_age is None else int(time.time()) - max_age


def checkpoint(
    out: Annotated[Path | None, typer.Option(help="Also write the signed checkpoint to this file.")] = None,
    max_age: MaxAgeOption = None,
    max_decision_age: options.MaxDecisionAgeOption = None,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Fetch and verify the ledger's latest checkpoint.

    The command verifies the ledger's two signatures and the custodians' cosignatures, but does not read the entries.
    """
    from keyquorum.cluster.ledger.verification import latest_checkpoint
    from keyquorum_runtime.disk.outputs import replace_output

    options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256)
    oldest, now = _oldest(max_age), int(time.time())

    async def read(source: LogSource) -> tuple[QuorumCheckpoint, CommitStatus]:
        latest = await latest_checkpoint(source, who.trust, oldest=oldest, patience=wait)
        return latest, await options.decision_of(source, who, latest, now, max_decision_age)

    latest, decision = options.read_log(who, log, ca, read)
    if out is not None:
        replace_output(out, latest.signed.encode())
    if as_json:
        output.emit({**options.checkpoint_facts(latest), **options.decision_facts(decision, now)})
    else:
        rows = [*options.checkpoint_rows(latest), options.decision_row(decision, who.trust, now)]
        output.table("", ("", ""), rows)


def verify(
    since: Annotated[
        Path | None,
        typer.Option(
            help="Checkpoint from an earlier --save. Only entries after it are read, and the log must extend it."
            " If the checkpoint is from an earlier log, the log's first entry must continue it. Default: read the whole"
            " log."
        ),
    ] = None,
    proof: Annotated[
        list[Path] | None,
        typer.Option(help="Verify this .tlog-proof file offline, instead of the log. Repeatable."),
    ] = None,
    save: Annotated[
        Path | None, typer.Option(help="Write the verified checkpoint to this file. Use it for the next --since.")
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            metavar="TIME",
            help="Verify roster and cosignatures as of this time. Use it for copies of old logs. Default: now.",
        ),
    ] = None,
    max_age: MaxAgeOption = None,
    max_decision_age: options.MaxDecisionAgeOption = None,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Verify the whole ledger.

    The ledger is a transparency log. The command hashes every entry, recomputes the Merkle tree, and compares its root
    with the checkpoint that the custodians have cosigned. With --proof, it verifies single entries offline.
    """
    from keyquorum.cluster.ledger.saved_checkpoints import open_saved
    from keyquorum.cluster.ledger.verification import CONTINUED, verify_log
    from keyquorum_core.ledger.notes import MAX_NOTE
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.disk.outputs import replace_output

    now = int(time.time())
    moment = now if at is None else options.moment(at, now, "--at")
    if at is None and not proof:
        options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256, moment)
    if proof:
        if since is not None or save is not None or max_age is not None or max_decision_age is not None:
            raise typer.BadParameter("--proof cannot be used with --since, --save, --max-age or --max-decision-age")
        _verify_proofs(who.trust, proof, moment, as_json)
        return
    saved = None if since is None else open_saved(read_bytes(since, "saved checkpoint", max_bytes=MAX_NOTE), who.trust)
    first_leaf: list[bytes] = []
    oldest, started = 0 if max_age is None else moment - max_age, time.monotonic()
    with bars() as report:

        async def read(source: LogSource) -> tuple[VerifiedLog, CommitStatus]:
            done = await verify_log(
                source,
                who.trust,
                None if saved is None else saved.past,
                now=None if at is None else moment,
                oldest=oldest,
                leaves=lambda first, leaves: first_leaf.extend(leaves[:1] if first == 0 else ()),
                progress=report,
                patience=wait,
            )
            return done, await options.decision_of(source, who, done.latest, moment, max_decision_age)

        done, decision = options.read_log(who, log, ca, read)
    before = saved.follow(b"".join(first_leaf)) if saved is not None else None
    if done.continued and saved is None:
        output.note(CONTINUED)
    if save is not None:
        replace_output(save, done.latest.signed.encode())
    seconds = time.monotonic() - started
    if as_json:
        decided = options.decision_facts(decision, moment)
        facts: dict[str, object] = {"verified": True, "first_leaf": done.begin, "leaves_read": done.size - done.begin}
        if saved is not None and before is not None:
            facts |= {"continues": saved.checkpoint.origin, "continues_at": before.size}
        output.emit({**options.checkpoint_facts(done.latest), **facts, **decided, "seconds": round(seconds, 3)})
        return
    leaves = f"{done.size - done.begin} entries" + (f", after the {done.begin} of {since}" if done.begin else "")
    rows = [*options.checkpoint_rows(done.latest), options.decision_row(decision, who.trust, moment)]
    if saved is not None and before is not None:
        unseen = before.size - saved.checkpoint.size
        more = f"; it had {unseen} more entries than {since}, which were not compared" if unseen else ""
        rows.append(("continues", f"{saved.checkpoint.origin} after {before.size} entries{more}"))
    output.table("", ("", ""), [*rows, ("verified", f"{leaves}, in {seconds:.1f} s")])


def _verify_proofs(trust: LogTrust, files: list[Path], now: int, as_json: bool) -> None:
    from keyquorum.cluster.ledger.proving import verify_proof_file
    from keyquorum_core.ledger.tlog_proof import MAX_TLOG_PROOF
    from keyquorum_runtime.disk.files import read_bytes

    found = []
    for path in files:
        data = read_bytes(path, "proof", max_bytes=MAX_TLOG_PROOF)
        try:
            found.append((path, *verify_proof_file(data, trust, now)))
        except KeyquorumError as error:
            error.details["file"] = str(path)
            raise
    if as_json:
        proofs = [
            {
                "file": str(path),
                "index": leaf.index,
                "leaf": leaf.leaf.decode("utf-8", "replace"),
                "size": at.checkpoint.size,
            }
            for path, leaf, at in found
        ]
        output.emit({"verified": True, "proofs": proofs})
        return
    for path, leaf, at in found:
        when = output.when(at.quorum_time)
        output.line(
            f"{path}: entry {leaf.index} of {at.checkpoint.size}, cosigned by {', '.join(sorted(at.times))}, {when}"
        )
        output.line(f"  {leaf.leaf.decode('utf-8', 'replace')}")


def prove(
    job: Annotated[str, typer.Argument(metavar="JOB", help="The job's id.")],
    out: Annotated[
        Path | None,
        typer.Option(
            help="Folder for the proofs. It is created if it is missing. Default: JOB-proofs.", show_default=False
        ),
    ] = None,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Write an inclusion proof for each of a job's ledger entries.

    The command verifies the whole ledger first. Each proof is a file in the C2SP tlog-proof format, which `keyquorum
    ledger verify --proof` verifies offline.
    """
    from keyquorum.cluster.ledger.job_proofs import prove_job
    from keyquorum_core.encoding.names import JOB_ID, check

    check(JOB_ID, job, "job id")
    options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256)
    folder = Path(f"{job}-proofs") if out is None else out
    with bars() as report:
        found = options.read_log(
            who, log, ca, lambda source: prove_job(source, who.trust, job, folder, progress=report, patience=wait)
        )
    if found.gap:
        output.note(f"INCOMPLETE: {found.gap}")
    if as_json:
        proofs = [{"index": each.index, "type": each.type, "file": str(each.file)} for each in found.proofs]
        output.emit({**options.checkpoint_facts(found.latest), "job_id": job, "proofs": proofs, "gap": found.gap})
        return
    output.table(
        f"Entries about {job}",
        ("leaf", "type", "proof"),
        [(each.index, each.type, each.file) for each in found.proofs],
    )


def export(
    folder: Annotated[
        Path,
        typer.Argument(metavar="DIR", help="Folder for the copy. An interrupted or older copy in it is completed."),
    ],
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """Copy the log into a folder and verify it.

    'keyquorum ledger verify --log DIR' can then verify the copy offline.
    """
    from keyquorum.cluster.ledger.export import export as copy

    options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256)
    with bars() as report:
        done = options.read_log(
            who, log, ca, lambda source: copy(source, who.trust, folder, progress=report, patience=wait)
        )
    if done.gap:
        output.note(f"INCOMPLETE: {done.gap}")
    if as_json:
        facts = {"folder": str(done.folder), "files_fetched": done.files, "gap": done.gap}
        output.emit({**options.checkpoint_facts(done.latest), **facts})
        return
    rows = [*options.checkpoint_rows(done.latest), ("copied to", done.folder), ("files fetched", done.files)]
    output.table("", ("", ""), rows)
