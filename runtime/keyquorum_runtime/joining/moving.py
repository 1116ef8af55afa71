"""Follows a coordinator to its new address. Certificates say who the coordinator is, so no one signs the address."""

from __future__ import annotations

import json
import re
import stat
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.register import Register
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.dialogue import say
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.listeners.ports import parse_address

_FOLLOWED: Final = "moved to"
_JOINED_AT: Final = "joined_at_address"


def coordinator_address(register: Register, moved_to: str = "") -> str:
    """Where an admitted member calls the coordinator. ``moved_to`` is what the board has said."""
    host, port = parse_address(
        moved_to or register.admitted("coordinator")[0].text("address"), "the coordinator's address"
    )
    return f"{host}:{port}"


def with_member(text: str, name: str, value: object) -> str:
    """A TOML file with another value for one member before the first table. The other lines stay."""
    line = f"{name} = {json.dumps(value, ensure_ascii=False)}"
    table = re.search(r"^\[", text, re.MULTILINE)
    found = re.search(
        rf"^{name}\s*=\s*(?:\[(?:\"[^\"]*\"|[^\]\"])*\]|.*)", text[: table.start() if table else None], re.MULTILINE
    )
    return text[: found.start()] + line + text[found.end() :] if found else f"{line}\n{text}"


def follow_move(member: Member, file: Path, name: str = "coordinator", *, listed: bool = False) -> bool:
    """Writes the address from the member's last look into ``file``, and returns whether that has changed it.

    Each move is written once, so that an address that was set by hand afterwards stays. If ``listed``, the member is a
    list."""
    moved_to = member.board.moved_to
    if not file.exists() or (moved_to and moved_to.encode() == member.memory.get(_FOLLOWED)):
        return False
    address = moved_to or _address_before_move(member, file, name)
    if not address:
        return False
    before = read_bytes(file, file.name).decode(errors="surrogateescape")
    text = with_member(before, name, [address] if listed else address)
    if text != before:
        data = text.encode(errors="surrogateescape")
        parse_toml(data, file.name)
        replace_file(file.resolve(), data, mode=stat.S_IMODE(file.stat().st_mode))
    member.memory.note(**{_FOLLOWED: moved_to.encode(), _JOINED_AT: b""})
    return text != before


def forget_moves(memory: JoiningStore) -> None:
    """The moves of a coordinator say nothing about its successor."""
    memory.note(**{_FOLLOWED: b"", _JOINED_AT: b""})


def _address_before_move(member: Member, file: Path, name: str) -> str:
    """The admitted address, if ``file`` has one that the board no longer names. A hostile board can invent a port."""
    from_board = {member.memory.get(note).decode() for note in (_FOLLOWED, _JOINED_AT)} - {""}
    if not from_board or not member.shown:  # a board that is away has taken nothing back
        return ""
    present = parse_toml(read_bytes(file, file.name), file.name).rest().get(name)
    if not any(present in (each, [each]) for each in from_board):  # it was set by hand
        return ""
    register = member.memory.peek(member.shown)
    if not register.admitted("coordinator"):
        return ""
    address = coordinator_address(register)
    # A restored board can have forgotten a true move to the link's host.
    return address if address.rpartition(":")[0] == member.board.link.address.rpartition(":")[0] else ""


def look_for_move(folder: Path, file: Path, name: str = "coordinator", *, listed: bool = False) -> None:
    """For a repeated ``join``. The member also starts while the board is away."""
    member = Member(folder, seconds=5)
    try:
        member.look()
    except KeyquorumError as error:
        say(f"The coordinator's address in {file.name} stays, because {error.message}.")
    if follow_move(member, file, name, listed=listed):
        say(f"The coordinator has moved to {member.board.moved_to or 'its first address'}.")
