"""What ``join`` needs when a supervisor, such as Kubernetes, runs it again at every start."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card, open_card
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.config import CONFIG_NAME, CustodianConfig, parse_config
from keyquorum_custodian.enrolment import CARD
from keyquorum_custodian.keystore.sealing.record import SealingScheme, TokenKey
from keyquorum_custodian.keystore.sealing.refused_pins import PinMark, RememberedPinError
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.joining.member import warn_of_address
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import with_member


def token_wrapping(config: CustodianConfig, scheme: str, label: str, pin: str) -> TokenWrapping:
    """Logs in to the token for a new custodian. Its folder does not exist yet, so a refusal is noted next to it."""
    if not label or not config.pkcs11_module:
        raise MalformedError(Reason.MALFORMED, f"--lock {scheme} needs --token and --module")
    folder = config.directory.parent
    make_folder(folder)
    mark = PinMark(folder, TokenKey(label, "", b""), pin)
    try:
        mark.require_untried()
        return TokenWrapping(Pkcs11Token.open(config.pkcs11_module, pin, label), SealingScheme(scheme))
    except RememberedPinError as error:
        next_step = f"Give the right PIN. If this one is right now, delete {folder / 'refused-pins'}."
        raise RefusedError(Reason.PASSPHRASE, error.message, next_step=next_step) from None
    except RefusedError as error:
        mark.refused(error)
        raise


def set_members(directory: Path, **members: str | Sequence[str] | None) -> None:
    """Changes the members of custodian.toml that are not None here, and keeps the rest of the file."""
    before = text = read_bytes(directory / CONFIG_NAME, "the custodian's configuration").decode()
    for name, value in members.items():
        if value is not None:
            text = with_member(text, name, value)
    if text != before:
        parse_config(text.encode(), directory)
        replace_file(directory / CONFIG_NAME, text.encode(), mode=0o600)


def present_address(config: CustodianConfig) -> str:
    """The custodian's address in its roster, which operators can change. Empty if it has no roster yet."""
    try:
        return peek_roster(content_of(config.path(config.roster))).custodian(config.id).shown_address
    except KeyquorumError:  # serving reports a damaged roster
        return ""


def move(config: CustodianConfig, address: str, secret: Callable[[], str]) -> str:
    """Puts ``address`` into the card and the request, unless the custodian has joined. Returns the card's address."""
    memory, card = JoiningStore(config.directory), read_bytes(config.path(CARD), "the enrolment card")
    entry = open_card(card, cluster=config.cluster).custodian
    if memory.get("joined") or config.path(config.roster).exists():
        if (present := present_address(config) or entry.shown_address) != address:
            warn_of_address(present, address)
        return entry.shown_address
    if entry.shown_address != address:
        with closing(Keystore.open(config.keystore, secret(), module=config.pkcs11_module)) as keystore:
            moved = EnrolmentCard(config.cluster, entry.moved(address), int(time.time()))
            card = make_card(moved, keystore.identity())
        replace_file(config.path(CARD), card, mode=0o600)
    if memory.begun and memory.request.parts["card"] != card:  # also after a crash between the two writes
        memory.note(request=replace(memory.request, parts={**memory.request.parts, "card": card}).encode())
    return address
