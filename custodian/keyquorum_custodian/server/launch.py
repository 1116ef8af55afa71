"""Starts the custodian in a fresh interpreter. ``keyquorum-custodian serve`` replaces its own process with it.

The command-line libraries (typer and pydantic) would otherwise use a tenth of the custodian's memory as long as it
runs. The process keeps its ID, signals and standard streams. The passphrase comes through a pipe, so that it is neither
in the arguments nor in the environment.

Sealing replaces the process again. An interpreter cannot reliably overwrite the secrets in its memory. But when a
process executes a new program, the kernel frees and clears all of its old memory.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_runtime.system.lifetime import loading, run_service
from keyquorum_runtime.terminal.refusals import show_refusal

if TYPE_CHECKING:
    from keyquorum_custodian.server.sealed_node import SealedNode

_AGAIN = "again"  # sealed by its admin after the start; the ready line was printed before
_MAX_PASSPHRASE = 4096  # bytes; every kernel can buffer this much in a pipe without a reader


def become(directory: Path, secret: str | None, log_level: str) -> NoReturn:
    """Replace this process with the custodian of ``directory``. ``secret`` is the keystore's passphrase or PIN; None
    starts it sealed. Raises :class:`RefusedError` (``PASSPHRASE``)."""
    data = (secret or "").encode("utf-8", "surrogateescape")
    if len(data) > _MAX_PASSPHRASE:
        raise RefusedError(Reason.PASSPHRASE, "the passphrase is too long", expected=f"at most {_MAX_PASSPHRASE} bytes")
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    os.set_inheritable(reader, True)
    _execute(directory, log_level, reader, "sealed" if secret is None else "open")


def _execute(directory: Path, log_level: str, descriptor: int, state: str) -> NoReturn:
    sys.stdout.flush()
    sys.stderr.flush()
    # -P: do not import modules from the present folder, just like a console script.
    arguments = ["-P", "-m", "keyquorum_custodian.server.launch", str(directory), log_level, str(descriptor), state]
    os.execv(sys.executable, [sys.executable, *arguments])  # noqa: S606 - this very interpreter


def _serve(directory: Path, log_level: str, descriptor: int, state: str) -> None:
    with loading():
        from keyquorum_custodian.keystore.sealing.refused_pins import RememberedPinError
        from keyquorum_custodian.node import open_node
        from keyquorum_custodian.server.serve import serve
        from keyquorum_runtime.system import logs
        from keyquorum_runtime.system.process import harden

    harden()  # needed again, because executing a program undoes it
    logs.configure(log_level)
    _mend_roster(directory)
    try:
        node = open_node(directory, _read_secret(descriptor)) if state == "open" else _open_sealed(directory)
    except RememberedPinError as error:  # this ends the supervisor's restarts, and lets the operator unseal
        logs.logger().error("starting sealed", why=error.message, next_step=error.next_step)
        node = _open_sealed(directory)
    if run_service(serve(node, _announce if state != _AGAIN else lambda line: None)):
        _execute(directory.absolute(), log_level, -1, _AGAIN)


def _open_sealed(directory: Path) -> SealedNode:
    from keyquorum_custodian.server.sealed_node import open_sealed

    return open_sealed(directory)


def _mend_roster(directory: Path) -> None:
    """Finishes an interrupted installation of a roster. Asks the board if the roster has expired meanwhile."""
    from keyquorum_custodian.config import load_config
    from keyquorum_custodian.node import load_roster
    from keyquorum_custodian.transitions.rosters import finish_install
    from keyquorum_custodian.trust.delivery import DocumentDelivery

    config = load_config(directory)
    try:
        load_roster(config, int(time.time()))
    except KeyquorumError:
        with suppress(KeyquorumError):  # opening the custodian reports the roster's problem
            finish_install(config)
        if _is_before_migration(config.path(config.roster)):
            return  # the delivery rewrites owners' files, which the previous release must still be able to read
        with suppress(KeyquorumError):
            delivery = DocumentDelivery(config)
            with suppress(UnavailableError):
                delivery.member.look()
            delivery.install()


def _is_before_migration(roster_file: Path) -> bool:
    from keyquorum_core.operators.roster import peek_roster

    with suppress(KeyquorumError, OSError):  # the board can replace a missing or damaged roster
        return not peek_roster(roster_file.read_bytes()).is_migrated
    return False


def _announce(line: str) -> None:
    print(line, flush=True)


def _read_secret(descriptor: int) -> str:
    with os.fdopen(descriptor, "rb") as pipe:
        return pipe.read().decode("utf-8", "surrogateescape")


def _main(arguments: Sequence[str]) -> int:
    directory, log_level, descriptor, state = arguments
    try:
        _serve(Path(directory), log_level, int(descriptor), state)
    except KeyquorumError as error:
        show_refusal(error, as_json=False)
        return 1
    except OSError as error:
        refusal = UnavailableError(Reason.STORAGE, "a file could not be read or written", actual=error.strerror)
        show_refusal(refusal, as_json=False)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1:]))
