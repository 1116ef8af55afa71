"""Gives a coordinator another address. A load balancer often gets its address only after the first start."""

from __future__ import annotations

from dataclasses import replace

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.joining.link import BoardLink
from keyquorum_runtime.joining.member import listen_for, warn_of_address
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.listeners.ports import parse_address


def has_address(memory: JoiningStore, address: str) -> bool:
    """Whether this is the coordinator's first address, or the one to which it has moved."""
    return address in (memory.request.text("address"), memory.get("address").decode())


def move_for_members(config: CoordinatorConfig, address: str, board_listen: str) -> None:
    """Puts another address into new links and the board's answers. The request, and so its words, stay the same.

    Each of the two addresses may be empty. Raises :class:`MalformedError`."""
    memory, notes = JoiningStore(config.directory), {}
    link = BoardLink.parse(memory.get("link").decode())
    host, port = parse_address(link.address, "the link's address")
    if address:
        listen_for(address)
        host, notes["address"] = address.rpartition(":")[0], address.encode()
    if board_listen:
        port, notes["listen"] = parse_address(board_listen, "--board-listen")[1], board_listen.encode()
    memory.note(**notes, link=replace(link, address=f"{host}:{port}").encode().encode())


def move_board(config: CoordinatorConfig, address: str) -> None:
    """Changes the address in the coordinator's request and links, and so its words. After a roster, it warns."""
    memory = JoiningStore(config.directory)
    old = memory.request
    if has_address(memory, address):
        return
    if config.path(config.roster).exists():
        warn_of_address(memory.get("address").decode() or old.text("address"), address)
        return
    before, host = old.text("address").rpartition(":")[0], address.rpartition(":")[0]
    ledger = old.parts.get("log_url", b"").replace(f"//{before}:".encode(), f"//{host}:".encode())
    request = replace(old, parts={**old.parts, "address": address.encode(), "log_url": ledger})
    link = BoardLink.parse(memory.get("link").decode())
    link = replace(link, address=f"{host}:{link.address.rpartition(':')[2]}")
    memory.forget(old)
    memory.note(request=request.encode(), link=link.encode().encode(), address=b"")
