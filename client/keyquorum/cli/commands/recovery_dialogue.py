"""Has a person make a recovery copy. A script gets one without any question, and no secret is printed for it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import typer

from keyquorum.admin.proposals.joining import key_file
from keyquorum.admin.recovery_copies.writing import CopyWriter
from keyquorum.cli.ui import output
from keyquorum_core.crypto.recovery_copy import new_recovery_code, parse_recovery_code
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_runtime.joining.member import Member

_NONE: Final = "none"
_DECLINED: Final = (
    "You have no recovery copy. If you lose this machine or your passphrase, you lose your keys and all that they"
    " decrypt. `keyquorum identity backup` makes a copy."
)


def has_terminal() -> bool:
    """Whether a person reads standard error, so that a recovery code would not end in a log."""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def offer_copy(writer: CopyWriter, given: str, default: Path, *, may_ask: bool) -> Path | None:
    """Write a copy unless the user declines, and return its path. ``given`` is the value of ``--recovery-copy``."""
    if given or not may_ask:
        return _make_unless_declined(writer, given or str(default), default, with_code=may_ask)
    output.note(
        "Your keys cannot be made a second time, so they need an encrypted recovery copy. Choose a place that outlasts"
        f" this machine, such as a USB drive or a synchronised folder. To decline, type {_NONE}."
    )
    while True:
        answer = typer.prompt("File or folder for the copy", str(default), err=True).strip()
        try:
            return _make_unless_declined(writer, answer, default, with_code=True)
        except KeyquorumError as error:
            output.note(error.for_people())


def _make_unless_declined(writer: CopyWriter, answer: str, default: Path, *, with_code: bool) -> Path | None:
    if answer == _NONE:
        output.note(_DECLINED)
        return None
    return make_copy(writer, Path(answer), default.stem, with_code=with_code)


def make_copy(writer: CopyWriter, place: Path, stem: str, *, with_code: bool) -> Path:
    """``place`` is the file, or its folder. A copy that is replaced keeps its recovery code."""
    place = place.expanduser().absolute()
    path = writer.unused_path(place, stem) if place.is_dir() else place
    had_code = writer.has_code(path)
    code = new_recovery_code() if with_code and not had_code else ""
    writer.write(path, code)
    output.note(f"Wrote and verified your recovery copy: {path}")
    if code:
        _show_code(code)
    elif had_code:
        output.note("Your passphrase opens it, and so does its earlier recovery code.")
    else:
        output.note("Only your passphrase opens it. `keyquorum identity backup` in a terminal adds a recovery code.")
    output.note("Keep the copy away from this machine. `keyquorum identity restore FILE` restores it.")
    return path


def _show_code(code: str) -> None:
    output.note(
        "If you forget your passphrase, this recovery code opens the copy. It is shown only now. Write it down, keep it"
        f" apart from the copy, and tell it to no one:\n\n  {code}\n"
    )
    while typed := typer.prompt("Type it from your note to check it, or press Enter", "", show_default=False, err=True):
        with suppress(MalformedError):
            if parse_recovery_code(typed) == code:
                output.note("Your note is correct.")
                return
        output.note("That is not the code. Correct your note.")


def default_folder(profile: Path) -> Path:
    """The home folder for a profile in the usual place, because people overlook and delete hidden folders."""
    home = Path(os.path.expanduser("~"))  # unlike Path.home, this works for a user without a home
    return home if profile.absolute().is_relative_to(home / ".config") and os.access(home, os.W_OK) else profile.parent


class CopyWhileJoining:
    """``join`` can wait for days, and is often interrupted. So the copy is made before the wait, and gets the profile
    afterwards. A repeated ``join`` does not ask again, unless ``given`` names a file."""

    def __init__(self, member: Member, profile: Path, given: str, passphrase: Callable[[Path], str]) -> None:
        self._member = member
        self._profile = profile
        self._given = given
        self._passphrase = passphrase
        self._writer: CopyWriter | None = None

    def offer(self, *, may_ask: bool) -> None:
        memory, request = self._member.memory, self._member.request
        if self._given == _NONE:
            output.note(_DECLINED)
            memory.note(copy_offered=b"yes")
        elif (self._given or not memory.get("copy_offered")) and (writer := self._open()) is not None:
            default = writer.unused_path(default_folder(self._profile), f"{request.name}-{request.cluster}")
            path = offer_copy(writer, self._given, default, may_ask=may_ask)
            lacks_profile = path is not None and not self._profile.exists()
            memory.note(copy_offered=b"yes", copy_without_profile=os.fsencode(path) if path and lacks_profile else b"")

    def add_profile(self) -> None:
        """A copy that was moved away meanwhile stays as it is. Its restore gets the profile from the board."""
        noted = os.fsdecode(self._member.memory.get("copy_without_profile"))
        if not (noted and os.path.isfile(noted) and self._profile.exists()) or (writer := self._open()) is None:
            return
        try:
            writer.write(Path(noted))
        except KeyquorumError as error:
            output.note(f"WARNING: {error.message}. To add your profile to the copy, run `keyquorum identity backup`.")
        else:
            self._member.memory.note(copy_without_profile=b"")

    def _open(self) -> CopyWriter | None:
        """None if a script repeats ``join`` without the passphrase, which the command does not need otherwise."""
        if self._writer is None:
            file = key_file(self._profile, self._member.request.role, self._member.request.name)
            try:
                passphrase = self._passphrase(file)
            except RefusedError as error:
                if self._given or error.reason is not Reason.PASSPHRASE:
                    raise
                output.note("WARNING: a recovery copy needs your passphrase. Run `keyquorum identity backup`.")
                return None
            self._writer = CopyWriter(file, passphrase, self._profile)
        return self._writer
