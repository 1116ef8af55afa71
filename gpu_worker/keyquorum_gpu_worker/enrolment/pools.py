"""Joins a cluster once for a pool of workers, and then as each of its replicas (docs/guides/worker/pools.md).

The pool's secret is a folder of small files, so that it can be a Kubernetes Secret or a set of systemd credentials.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.joining.pools import is_pool, replicas_in
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.roster import peek_roster
from keyquorum_gpu_worker.config import CONFIG_NAME
from keyquorum_gpu_worker.enrolment.joining import (
    evidence_sections,
    hardware_of,
    installed_roster,
    move_to,
    simulate,
    write_folder,
)
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining import install
from keyquorum_runtime.joining.dialogue import introduce, say, wait_for, wait_for_admission
from keyquorum_runtime.joining.member import Member, check_same, make_request, open_link
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import follow_move
from keyquorum_runtime.joining.successor import Successor, find_successor
from keyquorum_runtime.tls.pairs import TlsIdentity, check_pair, dates_of

_SECRET: Final = "secret"  # noqa: S105 - the name of a folder
_NOTES: Final = ("request", "ticket", "link", "sponsor")
_ROSTER: Final = "roster"
"""The digest of the roster at which a replica's trust starts. Secrets of release 0.2 lack it."""
_CHIP: Final = ("vek.pem", "ask.pem", "ark.pem", "vek-key.pem", "measurement")
_DEVELOPMENT: Final = "development"


def join_as_pool(link: str, folder: Path, name: str, evidence: str, words: str) -> None:
    """Asks for the admission of a pool, waits for it, and writes the pool's secret. This machine need not attest."""
    if successor := find_successor(link, folder):
        _move_pool(successor, folder, name)
    found, memory = open_link(link, folder, "worker", name), JoiningStore(folder)
    sections, secret = evidence_sections(evidence), folder / _SECRET
    if not memory.begun:
        make_folder(folder)
        parts = {"csr": b"", "development_root": b"", "hardware": b"{}"}
        if evidence == _DEVELOPMENT:  # all replicas share one simulated chip, like the pods on one host
            parts["development_root"] = simulate(folder / "platform")
            parts["hardware"] = hardware_of(sections, folder)
        make_request(folder, found, "worker", name, parts)
    check_same(folder, "a pool" if is_pool(memory.request) and not memory.get("replica") else "a worker", "a pool")
    _check_evidence(memory.request, evidence)
    member = Member(folder)
    introduce(member, words)
    wait_for_admission(member, lambda: install.lacking(member.learn(), member.request))
    files = {note: memory.get(note) for note in _NOTES} | {"link": _without_invitation(found)}
    files[_ROSTER] = member.learn().chain[-1].digest.encode()
    if evidence == _DEVELOPMENT:
        files |= {each: install.content_of(folder / "platform" / each) for each in _CHIP}
    make_folder(secret)
    for each, data in files.items():
        replace_file(secret / each, data, mode=0o600)
    memory.note_joined()
    say(f"Pool {name} has joined. Its replicas {name}-0, {name}-1, … join with --pool-secret {secret}")


def join_as_replica(link: str, secret: Path, folder: Path, name: str, evidence: str) -> None:
    """Returns when the worker can run. ``link`` is empty, or has a newer address of the board than the secret.

    A replica that has joined before follows a replaced secret. It starts also while the board is away, unless that
    secret has another roster.
    """
    pool, notes = _read_secret(secret, link)
    memory, sections = JoiningStore(folder), evidence_sections(evidence)
    _check_evidence(pool, evidence)
    if name.rpartition("-")[0] != pool.name:
        raise MalformedError(
            Reason.MALFORMED,
            f"this is not the name of a replica of pool {pool.name}",
            expected=f"{pool.name}-0, {pool.name}-1, …",
            actual=name,
            next_step="Change --name. With Helm, the release must have the pool's name.",
        )
    if memory.begun or (folder / CONFIG_NAME).exists():
        check_same(folder, memory.get("replica").decode() or "a worker without a pool", name)
        if successor := _successor_in(notes, folder):
            _move_pool(successor, folder, pool.name)
        open_link(notes["link"].decode(), folder, "worker", pool.name)  # refuses another cluster
        check_same(folder, memory.get("evidence").decode(errors="replace"), sections.decode(errors="replace"))
    make_folder(folder)
    if evidence == _DEVELOPMENT:
        make_folder(folder / "platform")
        for each in _CHIP:
            replace_file(folder / "platform" / each, read_bytes(secret / each, "the pool's simulated chip"), mode=0o600)
    say(f"The hardware of this machine, which the inventory must list: {hardware_of(sections, folder).decode()}")
    csr = memory.get("csr") or install.signing_request(folder, "worker", name)
    # Operators who have left before a new secret was made can continue the replica's chain.
    if notes[_ROSTER] != memory.get(_ROSTER):
        notes["unreached"] = notes[_ROSTER]
    memory.note(**notes, replica=name.encode(), csr=csr, evidence=sections)
    member = Member(folder)

    def missing() -> str:
        try:
            return _install(member, name, csr, sections)
        except UnavailableError as error:
            if not memory.get("joined"):
                raise
            # The board could stay away, so that the replica keeps operators who left before its secret was made.
            if memory.get("unreached").decode() not in ("", peek_roster(installed_roster(folder)).digest):
                raise
            say(f"Starting with the present certificate, because {error.message}.")
            return ""

    wait_for(missing)
    follow_move(member, folder / CONFIG_NAME)
    say(f"Worker {name} of pool {pool.name} has joined.")


def _successor_in(notes: dict[str, bytes], folder: Path) -> Successor | None:
    """The secret comes from the pool's admin, so its board may see its ticket."""
    return find_successor(notes["link"].decode(), folder, notes["ticket"])


def _move_pool(successor: Successor, folder: Path, name: str) -> None:
    own = JoiningStore(folder).request
    check_same(folder, f"pool {own.name}" if is_pool(own) else str(own), f"pool {name}")
    move_to(successor, folder)
    successor.finish()


def _read_secret(secret: Path, link: str) -> tuple[JoinRequest, dict[str, bytes]]:
    notes = {each: read_bytes(secret / each, f"the file {each!r} of the pool's secret") for each in _NOTES}
    pool, board = JoinRequest.parse(notes["request"]), BoardLink.parse(notes["link"].decode("ascii", "replace"))
    fits = is_pool(pool) and hashlib.sha256(notes["ticket"]).hexdigest() == pool.ticket
    if not fits or JoinRequest.parse(notes["sponsor"]).role != "operator":
        raise MalformedError(
            Reason.MALFORMED,
            f"the files in {secret} are not the secret of one pool",
            next_step="Copy the folder `secret` that `join --pool` wrote, without changes.",
        )
    given = BoardLink.parse(link) if link else board
    # The ticket must not be sent to the board of another cluster.
    if given.pin != board.pin:
        raise RefusedError(Reason.ROOT_NOT_PINNED, "the link is for another cluster than the pool's secret")
    return pool, notes | {"link": _without_invitation(given), _ROSTER: install.content_of(secret / _ROSTER).strip()}


def _without_invitation(link: BoardLink) -> bytes:
    """Replicas reach the board with the ticket alone. So they need no new links, and lose it when the pool ends."""
    return replace(link, invitation=bytes(len(link.invitation))).encode().encode()


def _check_evidence(pool: JoinRequest, evidence: str) -> None:
    if bool(pool.parts["development_root"]) != (evidence == _DEVELOPMENT):
        raise MalformedError(
            Reason.EVIDENCE_TYPE,
            f"pool {pool.name} was made for another kind of --evidence",
            expected=_DEVELOPMENT if pool.parts["development_root"] else "that of real hardware",
            actual=evidence,
            next_step="Simulated and real machines need a pool each.",
        )


def _install(member: Member, name: str, csr: bytes, sections: bytes) -> str:
    folder, pool = member.folder, member.request
    try:
        member.look()
    except RefusedError as error:
        if error.reason is not Reason.REVOKED:
            raise
        raise RefusedError(
            Reason.REVOKED,
            f"the coordinator does not know this secret of pool {pool.name}",
            next_step="The operators have removed or replaced the pool. Ask them, and use the present secret.",
        ) from None
    register = member.learn(installed_roster(folder))
    text = install.lacking(register, pool)
    if not text and replicas_in(register.members()).get(name) != pool.digest:
        text = f"the operators must raise `replicas` of pool {pool.name} in cluster.yaml, to include {name}"
    # The board's newest list can be void in the ledger. A replica that only starts again takes nothing from it.
    starts_again = member.memory.get("joined") and not member.memory.get("unreached") and installed_roster(folder)
    if text and not starts_again:
        return text
    try:
        path, issued = folder / f"{name}-cert.pem", member.board.certify(name, csr)
    except RefusedError as error:
        if text and error.reason is Reason.APPROVAL:
            return text
        raise
    check_pair(TlsIdentity(issued, install.content_of(folder / f"{name}-key.pem")), f"worker {name}, as issued,")
    # The worker may have renewed its certificate since the board issued it.
    if not path.exists() or dates_of(install.content_of(path))[0] < dates_of(issued)[0]:
        replace_file(path, issued)
    write_folder(member, register, name, f'tls_certificate = "{path.name}"\ntls_key = "{name}-key.pem"\n', sections)
    return ""
