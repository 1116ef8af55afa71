"""Writes a member's verified documents to the files that its role reads. Each function can be repeated after a
crash."""

from __future__ import annotations

import time
from pathlib import Path

from keyquorum_core.joining.documents import MAX_DOCUMENT, MEMBERS, Document
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster, open_roster, operators_file, parse_operators, peek_roster
from keyquorum_runtime.disk.atomic import make_folder, replace_file, write_new
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.moving import coordinator_address
from keyquorum_runtime.tls.certificates import new_request
from keyquorum_runtime.tls.pairs import TlsIdentity, check_pair


def content_of(path: Path) -> bytes:
    """A document's file. It is empty if the file is missing."""
    return read_bytes(path, path.name, 4 * MAX_DOCUMENT) if path.exists() else b""


def lacking(register: Register, own: JoinRequest) -> str:
    """Why ``own`` is not a member yet. Empty if it is."""
    from keyquorum_runtime.joining.differences import names_keys_of

    if register.roster is None:
        return "no roster has the signatures of your operator and of enough others"
    if register.misses_sponsor:
        return (
            "this folder's rosters do not lead to your operator's, and may be false. Install the present one by hand,"
            " or join in a new folder"
        )
    if register.members().get(str(own), own.digest) != own.digest:
        return (
            f"the operators have admitted ANOTHER {own}. If you replace it, read them your fingerprint phrase,"
            " and keep waiting. Otherwise call them, or join with another name"
        )
    if own not in register.admitted() or register.accepted[MEMBERS] not in register.in_force(int(time.time())):
        return f"the operators have not admitted {own}"
    if own.role in ("custodian", "operator") and not names_keys_of(register.roster, own):
        return f"the roster does not have the keys of {own}"
    return "" if register.admitted("coordinator") else "the operators have not admitted the coordinator"


def install_roster(
    register: Register, roster: Path, operators: Path, earlier: Path | None = None, *, is_worker: bool = False
) -> bool:
    """Writes the newest roster, if it is newer than the file, and the whole chain to the folder ``earlier``.

    The pinned ``operators`` are replaced only if the roster changes them, or if a worker's are those of an earlier
    roster. Raises the errors of :func:`open_roster`.
    """
    newest = register.chain[-1].roster
    old = peek_roster(content_of(roster)) if roster.exists() else None
    if old is not None and old.version >= newest.version:
        return False
    same = old and (old.operators, old.operator_threshold) == (newest.operators, newest.operator_threshold)
    # The coordinator could give a worker new operators while the board hides them. That does not change its pins.
    if is_worker and content_of(operators) in (_pins(each.roster) for each in register.chain):
        same = False
    pins = content_of(operators) if same else _pins(newest)
    envelope = register.chain[-1].verified([newest]).envelope
    open_roster(envelope, *parse_operators(pins), int(time.time()))
    if earlier is not None:
        make_folder(earlier)
        for each in register.chain:
            if old is None or each.version > old.version:
                replace_file(earlier / f"{each.version}.json", each.envelope)
    replace_file(operators, pins)
    replace_file(roster, envelope)
    return True


def _pins(roster: Roster) -> bytes:
    return operators_file(roster.operator_identities(), roster.operator_threshold)


def replaces(bulletin: Document, folder: Path) -> bool:
    """Whether a bulletin is newer than its file in ``folder``, or is the same with other signatures."""
    there = content_of(folder / f"{bulletin.kind}.json")
    if not there or there == bulletin.envelope:
        return not there
    old = peek_bulletin(there)
    return old.version < bulletin.version or old.digest == bulletin.digest


def signing_request(folder: Path, role: str, name: str) -> bytes:
    """A signing request for the caller's TLS key, which is made if it is missing."""
    path = folder / f"{name}-key.pem"
    key, request = new_request(role, name, content_of(path))
    if not path.exists():
        write_new(path, key)
    return request


def install_certificate(member: Member, recertification: bytes = b"") -> str:
    """Fetches an admitted caller's certificate. Returns the lines of TOML that name it.

    With a signed ``recertification``, the board issues a new one."""
    certificate, key = (member.folder / f"{member.request.name}-{part}.pem" for part in ("cert", "key"))
    issued = member.board.certify(recertification=recertification)
    check_pair(TlsIdentity(issued, content_of(key)), f"{member.request}, as the coordinator issued it,")
    replace_file(certificate, issued)
    return f'tls_certificate = "{certificate.name}"\ntls_key = "{key.name}"\n'


def caller_settings(register: Register, moved_to: str = "") -> str:
    """The lines of TOML that profiles and workers have in common."""
    coordinator = register.admitted("coordinator")[0]
    address = coordinator_address(register, moved_to)
    return (
        f'cluster = "{coordinator.cluster}"\ncoordinator = "{address}"\ncoordinator_name = "{coordinator.name}"\n'
        'roster = "roster.json"\noperators = "operators.json"\n'
    )
