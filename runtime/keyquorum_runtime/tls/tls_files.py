"""The TLS identity of a process, from files that may be replaced while the process runs."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.tls.pairs import DAY, TlsIdentity, check_pair, dates_of, is_one_of

_MAX: Final = 64 << 10
_LOOK_SECONDS: Final = 1.0
_REPLACED_AFTER: Final = 60 * DAY
_SPARE: Final = 7 * DAY
"""A certificate is used until this many seconds before its end, if the next one is ready."""


@dataclass(frozen=True, slots=True)
class _Pair:
    """A certificate and its key, which were found to belong together."""

    identity: TlsIdentity
    ends: int
    authority: bool


@dataclass(slots=True)
class _Place:
    """Two files, their last content, the last valid pair in them, and what is wrong with them now."""

    certificate: Path
    key: Path
    read: TlsIdentity | None = None
    pair: _Pair | None = None
    error: KeyquorumError | None = None


@dataclass(slots=True)
class TlsFiles:
    """A :class:`TlsSource` that follows its files: new connections use the newest valid certificate.

    ``pairs`` are paths of a certificate and its key. The first pair is the one in use. A second one may exist and
    replaces it later. ``trusted`` has the certificates that the roster names; without it, every certificate is used. If
    new files are incomplete, do not belong together or are not trusted, the last valid pair stays in use, and
    :attr:`problem` says why. ``what`` names the owner in messages, and ``report`` gets each new problem.

    If the certificate is an authority for its own name, this issues a certificate for 90 days, and the
    next one after 60 days. They exist only in memory.

    The first use raises ``NOT_FOUND``, ``STORAGE``, ``ROSTER`` or :class:`MalformedError` if there is no valid pair.
    """

    pairs: Sequence[tuple[Path, Path]]
    what: str
    trusted: Collection[str] | None = None
    clock: Callable[[], float] = time.time
    report: Callable[[str], None] = lambda problem: None
    problem: str = ""
    """Why new files on the disk are not in use. Empty if there are none."""
    _places: list[_Place] = field(init=False, repr=False)
    _looked: float = -math.inf
    _issued: tuple[_Pair, TlsIdentity, int] | None = field(default=None, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    """gRPC asks at each handshake, in a thread of its own."""

    def __post_init__(self) -> None:
        self._places = [_Place(certificate, key) for certificate, key in self.pairs]

    @property
    def path(self) -> Path:
        """The file with the certificate in use."""
        return self.pairs[0][0]

    @property
    def certificate(self) -> bytes:
        """The certificate from the disk. Peers trust it or its issuer."""
        return self._present().identity.certificate

    @property
    def certificates(self) -> tuple[bytes, ...]:
        """All valid certificates on the disk. Peers on the same machine may use any of them."""
        self._present()
        return tuple(each.pair.identity.certificate for each in self._places if each.pair is not None)

    @property
    def key(self) -> bytes:
        return self._present().identity.key

    def current(self) -> TlsIdentity:
        """The identity for a new connection."""
        pair = self._present()
        if not pair.authority:
            return pair.identity
        with self._lock:
            now = int(self.clock())
            if self._issued is None or self._issued[0] != pair or not 0 <= now - self._issued[2] < _REPLACED_AFTER:
                from keyquorum_runtime.tls.certificates import issue_own

                self._issued = pair, issue_own(pair.identity, now=now), now
            return self._issued[1]

    def replace(self, certificate: bytes) -> None:
        """Use a new certificate for the same key until the files change."""
        pair = self._check(TlsIdentity(certificate, self.key))
        with self._lock:
            self._places[0].pair = pair

    def look(self) -> None:
        """Read the files now. Otherwise they are read at most once a second, before a new connection."""
        with self._lock:
            self._look()

    def _present(self) -> _Pair:
        with self._lock:
            if time.monotonic() - self._looked >= _LOOK_SECONDS:
                self._look()
            known = [each.pair for each in self._places if each.pair is not None]
            lasting = self.clock() + _SPARE
            return next((pair for pair in known if pair.ends > lasting), None) or max(known, key=lambda pair: pair.ends)

    def _look(self) -> None:
        for number, place in enumerate(self._places):
            if number and not place.certificate.exists():
                place.read = place.pair = place.error = None
            else:
                self._read(place)
        ready = any(each.pair is not None for each in self._places)
        if not ready and self._places[0].error is not None:
            raise self._places[0].error
        self._looked = time.monotonic()
        # While the roster changes, it names only one of the pairs.
        others = [any(each.pair is not None for each in self._places if each is not place) for place in self._places]
        found = next(
            (
                place.error.message
                for place, other in zip(self._places, others, strict=True)
                if place.error is not None and not (other and place.error.reason is Reason.ROSTER)
            ),
            "",
        )
        if found != self.problem:
            self.problem = found
            if found:
                self.report(found)

    def _read(self, place: _Place) -> None:
        """Keep the last valid pair if the files cannot be used. They are checked once after each change."""
        try:
            read = TlsIdentity(
                read_bytes(place.certificate, f"the TLS certificate of {self.what}", _MAX),
                read_bytes(place.key, f"the TLS key of {self.what}", _MAX),
            )
        except KeyquorumError as error:
            place.read, place.error = None, error
            return
        if read != place.read:
            place.read, place.error = read, None
            try:
                place.pair = self._check(read)
            except KeyquorumError as error:
                place.error = error

    def _check(self, identity: TlsIdentity) -> _Pair:
        ends = dates_of(identity.certificate, self.what)[1]
        named = identity.certificate.decode("ascii", "replace")
        if self.trusted is not None and not is_one_of(identity.certificate, self.trusted):
            raise RefusedError(
                Reason.ROSTER,
                f"the roster does not name the TLS certificate of {self.what} on disk",
                expected="\n".join(self.trusted),
                actual=named,
                next_step="Use the certificate that was enrolled, or ask the operators for a roster with this one.",
            )
        check_pair(identity, self.what)
        return _Pair(identity, ends, self._is_authority(identity.certificate))

    def _is_authority(self, certificate: bytes) -> bool:
        from keyquorum_runtime.tls.certificates import is_authority

        return is_authority(certificate)


class CallerFiles(TlsFiles):
    """The identity of an owner or operator. A coordinator has issued its certificate, so it is no authority."""

    def _is_authority(self, certificate: bytes) -> bool:
        return False


class TlsInMemory(TlsFiles):
    """The identity of a caller that stores nothing, and gets its next certificate by itself."""

    def __init__(self, identity: TlsIdentity, what: str) -> None:
        super().__init__([(Path("in memory"), Path("in memory"))], what)
        self._places[0].pair = _Pair(identity, dates_of(identity.certificate)[1], authority=False)

    def _look(self) -> None:
        """There are no files."""
