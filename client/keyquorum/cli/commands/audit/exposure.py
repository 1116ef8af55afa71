"""``keyquorum audit exposure``: lists everything that was released to one machine."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.commands.audit import options
from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.rpc.unverified import to_verify
from keyquorum_runtime.terminal.durations import duration_option

if TYPE_CHECKING:
    from keyquorum.addons.audit.exposure import Exposed, Suspect, WorkerReleases
    from keyquorum.cluster.ledger.source import LogSource
    from keyquorum.cluster.ledger.trust import Auditor
    from keyquorum_core.attestation.inventory import Inventory
    from keyquorum_core.ledger.log_trust import QuorumCheckpoint

_INCOMPLETE = 3


def exposure(
    machine: Annotated[str, typer.Argument(help="The machine's name in the inventory, or hardware as KIND:ID.")],
    begin: Annotated[
        str,
        typer.Option("--from", metavar="TIME", help="ISO 8601, Unix seconds, or a duration before now, such as 30d."),
    ] = "0",
    inventory: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE",
            help="An inventory from an operator, signed or only its body. Repeat it for earlier versions. The one that"
            " your profile has verified is used too.",
        ),
    ] = None,
    max_age: Annotated[
        int,
        duration_option(
            least=1, whole=True, help="How recently a commit quorum must have cosigned the log. Default: 1h."
        ),
    ] = 3600,
    log: options.LogOption = None,
    roster: options.RosterOption = None,
    operators: options.OperatorsOption = None,
    roster_sha256: options.RosterPinOption = None,
    ca: options.CaOption = None,
    wait: options.WaitOption = options.WAIT,
    profile: output.ProfileOption = None,
    as_json: output.JsonOption = False,
) -> None:
    """List every job, service and data set that reached a machine.

    The command verifies the whole ledger first. If it cannot prove which machine received a key, it lists that release
    too, marked "possibly".

    Exit status: 0 the list is complete, 1 an error, 2 wrong usage, 3 the list may lack releases.
    """
    from keyquorum.addons.audit.exposure import Suspect, WorkerReleases
    from keyquorum.cluster.ledger.commit_check import CommitStatus, look_for_decision
    from keyquorum.cluster.ledger.verification import verify_log

    now = int(time.time())
    releases = WorkerReleases(options.moment(begin, now, "--from"))
    if releases.begin > now:
        raise typer.BadParameter("this time is in the future", param_hint="--from")
    options.follow_roster(log, profile, roster)
    who = options.auditor_of(profile, roster, operators, roster_sha256)
    inventories = _inventories(inventory or [], profile if roster is None else None)
    suspect = Suspect.named(machine, inventories)

    async def read(source: LogSource) -> tuple[QuorumCheckpoint, CommitStatus, list[Exposed]]:
        latest = (await verify_log(source, who.trust, leaves=releases.add, patience=wait)).latest
        decision = await look_for_decision(
            source, who.trust, latest.signed, now=int(time.time()), max_age=max_age, leaves=releases.add
        )
        return latest, decision, await _find(releases, suspect, profile)

    latest, decision, found = options.read_log(who, log, ca, read)
    until = min(decision.decided_at, latest.quorum_time)
    gaps = _gaps(releases, who, decision.doubt, fresh=until >= now - max_age)
    data_sets: dict[str, bool] = {}
    for each in found:
        data_sets |= {digest: each.certain or data_sets.get(digest, False) for digest in each.data_sets}
    hardware = sorted(map(str, suspect.hardware))
    if as_json:
        output.emit(
            {
                **options.checkpoint_facts(latest),
                "machine": machine,
                "hardware": hardware,
                "inventory_versions": [each.version for each in inventories],
                "from": releases.begin,
                "complete_until": until,
                "gaps": gaps,
                "jobs": [asdict(each) for each in found if each.kind == "job"],
                "services": [asdict(each) for each in found if each.kind == "service"],
                "data_sets": [{"digest": digest, "certain": certain} for digest, certain in data_sets.items()],
            }
        )
    else:
        for identity in hardware:
            output.line(f"hardware  {identity}")
        _show(found, data_sets)
        output.line(f"The ledger is known to be complete until {output.when(until) if until else 'no date'}.")
        for gap in gaps:
            output.note(f"INCOMPLETE: {gap}")
    if gaps:
        raise typer.Exit(_INCOMPLETE)


def _inventories(files: list[Path], profile: Path | None) -> list[Inventory]:
    from keyquorum.admin.documents.bulletins import read_as
    from keyquorum.admin.proposals.joining import register_of
    from keyquorum_core.attestation.inventory import INVENTORY
    from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE
    from keyquorum_runtime.disk.files import read_bytes
    from keyquorum_runtime.joining.member import Member

    documents = [read_bytes(each, "inventory", max_bytes=MAX_BULLETIN_ENVELOPE) for each in files]
    if profile is not None and output.has_joined(profile):
        member = Member(profile.parent, seconds=10)
        with suppress(KeyquorumError):  # the last verified documents remain
            member.look()
        if (signed := register_of(member, profile).last(INVENTORY.name)) is not None:
            documents.append(signed.envelope)
    return [read_as(INVENTORY, each, None) for each in documents]


async def _find(releases: WorkerReleases, suspect: Suspect, profile: Path | None) -> list[Exposed]:
    """Gets the evidence from the profile's coordinator. Evidence that does not come counts as withheld."""
    from keyquorum.addons.audit.exposure import exposure
    from keyquorum.cluster.connection import ClientConnection
    from keyquorum.cluster.profile import load_profile
    from keyquorum_protos.v1.coordinator_pb2 import GetEvidenceRequest

    connection, problems = None, list[str]()
    if profile is None:
        problems.append("only a profile can ask the coordinator for it")
    else:
        loaded = load_profile(profile)
        connection = ClientConnection(loaded, loaded.principal("operator" if loaded.owner is None else "owner").tls)

    async def fetch(digest: str) -> bytes:
        if connection is None or problems:
            return b""
        request = GetEvidenceRequest(sha256=digest)
        try:
            return to_verify(await connection.unary(connection.cluster.GetEvidence, request, patient=False)).document
        except KeyquorumError as error:
            problems.append(error.message)
            return b""

    try:
        found = await exposure(releases, suspect, fetch)
    finally:
        if connection is not None:
            await connection.close()
    if problems:
        output.note(f"warning: evidence is missing: {problems[0]}")
    return found


def _gaps(releases: WorkerReleases, who: Auditor, doubt: str, *, fresh: bool) -> list[str]:
    gaps = []
    if doubt and not fresh:
        gaps.append(f"{doubt}, so the log may be one side of a fork")
    elif not fresh:  # an old checkpoint, or one side of a fork, would hide the other releases
        gaps.append(f"the log was not cosigned recently by {who.trust.deciders()}, so it may lack newer releases")
    if releases.continued:
        gaps.append("this log continues an earlier one. Audit a copy of that one too, with --log and its --roster")
    if releases.unreadable:
        gaps.append(f"{len(releases.unreadable)} releases cannot be read, the first at {releases.unreadable[0]}")
    return gaps


def _show(found: list[Exposed], data_sets: dict[str, bool]) -> None:
    words = {True: "yes", False: "possibly"}
    if not found:
        output.line("No key of a job or service was released to this machine in this time.")
        return
    rows = [
        (
            each.kind,
            each.id,
            words[each.certain],
            f"{each.key_id} epoch {each.epoch}",
            *map(output.when, (each.first, each.last)),
        )
        for each in found
    ]
    output.table("", ("kind", "id", "this machine", "key", "first", "last"), rows)
    for digest, certain in data_sets.items():
        output.line(f"data set  {digest}  {words[certain]}")
    if not all(each.certain for each in found):
        output.line('"possibly": the evidence is missing, or no inventory has its hardware. Treat it as exposed.')
