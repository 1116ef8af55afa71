"""Starts, lists and ends keepers, and stands in for the keys that they hold."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from keyquorum.cluster.files.key_agent import wire
from keyquorum_core.crypto.hpke import RecipientKey, Suite, suite_of
from keyquorum_core.crypto.keywrap import KEYS_PURPOSE, LoadedKeys, keys_from, unwrap
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_runtime.system.children import child_environment

MAX_SECONDS: Final = 24 * 3600
_ANSWER_SECONDS: Final = 30.0


class Unlocked(NamedTuple):
    """A key file that a keeper holds."""

    name: str
    role: str
    key_file: str
    until: int
    """Unix seconds."""


class _Line:
    """The connection to one keeper. Any thread may use it, and so may a fork."""

    def __init__(self, place: Path) -> None:
        self._place = place
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._open: list[socket.socket] = []
        weakref.finalize(self, _close, self._open)

    def ask(self, *request: bytes) -> list[bytes] | None:
        """The answer, or None if there is no keeper. Raises what the keeper refuses."""
        if self._process != os.getpid():
            self._process, self._lock = os.getpid(), threading.Lock()
            _close(self._open)
        with self._lock:
            for _ in range(2):  # the keeper closes an idle connection
                try:
                    connection = self._open[0] if self._open else self._connect()
                    wire.send(connection, *request)
                    answer = wire.receive(connection)
                except BaseException as error:
                    _close(self._open)  # otherwise the next call could get this call's answer
                    if isinstance(error, TimeoutError):
                        raise _silent() from None
                    if not isinstance(error, OSError):
                        raise
                else:
                    return _accepted(answer)
        return None

    def _connect(self) -> socket.socket:
        self._open.append(connection := socket.socket(socket.AF_UNIX))
        connection.settimeout(_ANSWER_SECONDS)
        connection.connect(os.fspath(self._place))
        # Another user's process could answer with its own keys, and so receive this user's results.
        if not wire.is_own(connection):
            raise RefusedError(
                Reason.ROLE, f"a process of another user listens at {self._place}", next_step="Delete this socket."
            )
        return connection

    def require(self, *request: bytes) -> list[bytes]:
        if (answer := self.ask(*request)) is None:
            raise RefusedError(
                Reason.PASSPHRASE, "the key file is locked again", next_step="Run `keyquorum unlock`, and try again."
            )
        return answer


def _close(connections: list[socket.socket]) -> None:
    while connections:
        connections.pop().close()


def _silent() -> UnavailableError:
    return UnavailableError(
        Reason.UNAVAILABLE, "the key agent of the key file does not answer", next_step="Run `keyquorum lock`."
    )


def _accepted(answer: list[bytes]) -> list[bytes]:
    if answer[0] == b"ok":
        return answer[1:]
    reason, message, next_step = (each.decode() for each in answer[1:])
    raise RefusedError(Reason(reason), message, next_step=next_step)


def _stays() -> NoReturn:
    raise RefusedError(Reason.PASSPHRASE, "a key agent gives out no private key", next_step="Give the passphrase.")


class _AgentIdentity(Identity):
    __slots__ = ("line",)

    def __init__(self, line: _Line, public: bytes) -> None:
        self.line, self.public = line, PublicIdentity.from_bytes(public)

    def seeds(self) -> NoReturn:
        _stays()

    def sign_pair(self, message: bytes) -> tuple[bytes, bytes]:
        ed25519, ml_dsa = self.line.require(b"sign", message)
        return ed25519, ml_dsa

    def job_name_key(self, job_id: bytes) -> bytes:
        return self.line.require(b"job-name-key", job_id)[0]

    def resume_key(self, state: bytes) -> bytes:
        return self.line.require(b"resume-key", state)[0]

    def content_tag(self, labels: bytes, key_id: str, content_digest: bytes) -> bytes:
        return self.line.require(b"content-tag", labels, key_id.encode(), content_digest)[0]


class _AgentRecipient(RecipientKey):
    line: _Line

    def __init__(self, line: _Line, public: bytes) -> None:
        object.__setattr__(self, "line", line)
        object.__setattr__(self, "public", public)

    @property
    def suite(self) -> str:
        return suite_of(self.public)

    def to_seed_bytes(self) -> NoReturn:
        _stays()

    def open(self, sealed: bytes, info: bytes) -> bytes:
        return self.line.require(b"open", self.suite.encode(), sealed, info)[0]

    def __repr__(self) -> str:
        return f"RecipientKey({self.suite}, in a key agent)"


class _AgentKeys(LoadedKeys):
    recipient: _AgentRecipient

    def recipient_for(self, suite: str) -> RecipientKey:
        if suite == self.recipient.suite or suite not in set(Suite):
            return super().recipient_for(suite)
        line = self.recipient.line
        return _AgentRecipient(line, line.require(b"recipient", suite.encode())[0])


def kept(key_file: bytes) -> LoadedKeys | None:
    """Stand-ins for the keys of the key file with this content, or None if it is not unlocked."""
    if not wire.is_private(wire.folder()):
        return None
    line = _Line(wire.socket_for(key_file))
    if (answer := line.ask(b"describe")) is None:
        return None
    name, role, _, _, identity, recipient = answer
    return _AgentKeys(name.decode(), role.decode(), _AgentIdentity(line, identity), _AgentRecipient(line, recipient))


def require_linux() -> None:
    """Raises :class:`UnavailableError` (``UNSUPPORTED``) on other systems."""
    if sys.platform != "linux":
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "a key file cannot stay unlocked on this operating system",
            expected="Linux",
            actual=sys.platform,
            next_step="Give the passphrase to each command.",
        )


def start(path: Path, key_file: bytes, passphrase: str, seconds: int) -> Unlocked:
    """Starts a keeper for the key file at ``path``, whose content is ``key_file``. It replaces an earlier one.

    Raises the errors of :func:`unwrap`, and ``ROLE`` if the folder for sockets is not private.
    """
    if not 1 <= seconds <= MAX_SECONDS:
        raise MalformedError(Reason.MALFORMED, "a key file cannot be unlocked for this time", expected="1s to 24h")
    secret, place = unwrap(key_file, passphrase, KEYS_PURPOSE), wire.socket_for(key_file)
    keys_from(secret)
    with suppress(OSError):
        place.parent.mkdir(mode=0o700)
    if not wire.is_private(place.parent):
        raise RefusedError(
            Reason.ROLE,
            f"{place.parent} is not a private folder of this user",
            expected="your own folder with mode 0700",
            next_step="Remove it, or set XDG_RUNTIME_DIR to a folder of your own.",
        )
    lock([key_file])
    ours, theirs = socket.socketpair()
    try:
        with ours:
            with theirs:
                subprocess.run(
                    [sys.executable, "-P", "-m", "keyquorum.cluster.files.key_agent.process"],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    env=child_environment(),
                    start_new_session=True,
                    check=True,
                )
            ours.settimeout(_ANSWER_SECONDS)
            wire.send(ours, os.fsencode(place), os.fsencode(path.absolute()), b"%d" % seconds, b"%d" % len(secret))
            _accepted(wire.receive(ours))
            ours.sendall(secret, socket.MSG_NOSIGNAL)
            _accepted(wire.receive(ours))
    except (OSError, subprocess.CalledProcessError) as error:
        raise UnavailableError(Reason.UNAVAILABLE, "the key agent did not start", actual=error) from None
    return _unlocked(_Line(place).require(b"describe"))


def _unlocked(described: list[bytes]) -> Unlocked:
    name, role, path, until = described[:4]
    return Unlocked(name.decode(), role.decode(), os.fsdecode(path), int(until))


def _places() -> list[Path]:
    # A user who locks believes that nothing stays unlocked, also in its other sessions.
    folders = filter(wire.is_private, {wire.folder(), *wire.usual_folders()})
    return sorted(place for each in folders for place in each.glob("*.v1"))


def listed() -> list[Unlocked]:
    """This user's unlocked key files."""
    return sorted(_unlocked(answer) for each in _places() if (answer := _Line(each).ask(b"describe")))


def lock(key_files: list[bytes] | None = None) -> list[Unlocked]:
    """Ends the keepers of the key files with these contents, by default all, and waits for that. Returns them."""
    ended = []
    for place in _places():
        if key_files is None or place.name in (wire.socket_for(each).name for each in key_files):
            line = _Line(place)
            with suppress(UnavailableError):  # a stopped keeper ends as soon as it finds its socket gone
                if answer := line.ask(b"describe"):
                    ended.append(_unlocked(answer))
                    line.ask(b"lock")
            place.unlink(missing_ok=True)
    return sorted(ended)
