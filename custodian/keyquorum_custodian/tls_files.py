"""A custodian's TLS certificates and keys on disk. The folder ``next`` holds the ones that a later roster will name.

They are files outside the keystore, because a sealed custodian needs them before its keystore is open.

The roster pins the certificate of each custodian, so a new one needs a new roster. The custodian signs a card with it
long before the present one ends, and coordinators show the card to the operators. The certificate of the custodian's
own operator is pinned only in the folder, and the custodian replaces it without help.
:mod:`keyquorum_custodian.renewal` replaces all keys of a custodian.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card, open_card
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_custodian import enrolment
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.enrolment import ADMIN_CERTIFICATE, ADMIN_KEY, CARD, TLS_CERTIFICATE, TLS_KEY
from keyquorum_runtime.disk.atomic import publish, replace_file, sync_file, write_staged
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.certificates import RENEW_BEFORE, is_authority, self_signed
from keyquorum_runtime.tls.expiry import Expiry, expiry_of, warnings
from keyquorum_runtime.tls.pairs import dates_of, is_one_of
from keyquorum_runtime.tls.roster_expiry import roster_expiries
from keyquorum_runtime.tls.tls_files import TlsFiles

NEXT: Final = "next"
_MAX: Final = 64 << 10
_ADMIN: Final = "the TLS certificate of this custodian's admin"
_FILES: Final = (ADMIN_KEY, ADMIN_CERTIFICATE, CARD, TLS_KEY, TLS_CERTIFICATE)


def load_tls(config: CustodianConfig, named: str, clock: Callable[[], float] = time.time) -> TlsFiles:
    """The TLS identity with the certificate ``named`` in the roster (PEM): the one in use, or the one in ``next``.

    Its first use raises ``ROSTER`` if neither has this certificate, ``NOT_FOUND``, ``STORAGE`` or
    :class:`MalformedError`.
    """
    places = config.directory, config.path(NEXT)
    pairs = [(place / TLS_CERTIFICATE, place / TLS_KEY) for place in places]
    return TlsFiles(pairs, f"custodian {config.id}", [named], clock, logger().error)


def certificates(config: CustodianConfig, name: str, what: str) -> list[bytes]:
    """The certificate in use and, if it exists, the one in ``next``: a peer may use either. Raises ``NOT_FOUND`` or
    ``STORAGE``."""
    following = config.path(NEXT) / name
    paths = [config.path(name), *([following] if following.is_file() else [])]
    return [read_bytes(path, what, _MAX) for path in paths]


def has_next(config: CustodianConfig, named: str) -> bool:
    """Whether ``next`` holds this TLS certificate (PEM)."""
    return _names(config.path(NEXT), named)


def put_next(config: CustodianConfig, files: Mapping[str, bytes]) -> None:
    """Write these files to ``next``, and erase its former contents. Raises ``STORAGE``."""
    folder = config.path(NEXT)
    partial = folder.with_name(f".{NEXT}.partial")
    with _storage(folder):
        for each in (partial, folder):
            _erase(each)
        partial.mkdir(mode=0o700)
        for name, data in files.items():
            write_staged(partial / name, data)
        sync_file(partial)
        publish(partial, folder, move="rename")


def take_next(config: CustodianConfig, named: str) -> None:
    """Copy the files in ``next`` over the ones in use, if their certificate is the one ``named`` in the roster.

    ``next`` itself is not changed, so that this can be repeated after a crash. Raises ``STORAGE``.
    """
    if not has_next(config, named):
        return
    with _storage(config.directory):
        for name in _FILES:
            if (config.path(NEXT) / name).is_file():  # a new TLS certificate alone leaves the operator's as it is
                _replace(config.path(name), read_bytes(config.path(NEXT) / name, f"the new {name}", 1 << 20))


def drop_next(config: CustodianConfig) -> None:
    """Erase the folder ``next`` if it exists. Raises ``STORAGE``."""
    with _storage(config.directory):
        _erase(config.path(NEXT))


def make_offer(config: CustodianConfig, entry: RosterCustodian, identity: Identity, now: int) -> bytes:
    """A card with a new TLS certificate, whose key is in the folder ``next``. Empty if the present one does not end
    soon.

    ``entry`` is the custodian's entry in the roster. Raises ``STORAGE``.
    """
    present = entry.tls_certificate.encode()
    if is_authority(present) and dates_of(present)[1] - now > RENEW_BEFORE:
        return b""
    known = offered(config, entry)
    found = open_card(known, cluster=config.cluster).custodian if known else None
    # One that begins later was made while the clock was ahead.
    if found is not None and dates_of(found.tls_certificate.encode())[0] <= now:
        if found.address != entry.address:  # the key stays, because a coordinator can still show the earlier card
            known = make_card(EnrolmentCard(config.cluster, found.moved(entry.address), now), identity)
            replace_file(config.path(NEXT) / CARD, known, mode=0o600)
        return known
    made = self_signed(config.cluster, "custodian", config.id, now=now)
    renewed = replace(entry, tls_certificate=made.certificate.decode())
    card = make_card(EnrolmentCard(config.cluster, renewed, now), identity)
    put_next(config, {TLS_CERTIFICATE: made.certificate, TLS_KEY: made.key, CARD: card})
    return card


def offered(config: CustodianConfig, entry: RosterCustodian) -> bytes:
    """The card that :func:`make_offer` made earlier, if the roster does not have its certificate yet."""
    with contextlib.suppress(KeyquorumError):
        card = read_bytes(config.path(NEXT) / CARD, "the new card", 1 << 20)
        found = open_card(card, cluster=config.cluster).custodian
        others_same = found.is_among([replace(entry, tls_certificate=found.tls_certificate)])
        if others_same and not has_next(config, entry.tls_certificate) and has_next(config, found.tls_certificate):
            return card
    return b""


def renew_admin(config: CustodianConfig, now: int) -> None:
    """Replace the certificate of this custodian's admin before it ends. The listener accepts both until then.

    Does nothing if the private key is on another machine. Raises ``STORAGE`` or :class:`MalformedError`.
    """
    certificate, key = config.path(ADMIN_CERTIFICATE), config.path(ADMIN_KEY)
    if not key.is_file():
        return
    present = read_bytes(certificate, _ADMIN, _MAX)
    begins, ends = dates_of(present)
    if begins <= now < ends - RENEW_BEFORE:  # one that begins later was made while the clock was ahead
        return
    made = enrolment.admin_identity(config, now)
    replace_file(certificate, made.certificate + present, mode=0o600)
    replace_file(key, made.key, mode=0o600)
    logger().info("the TLS certificate of this custodian's admin was renewed", file=str(certificate))


def expiries(config: CustodianConfig, roster: Roster) -> list[Expiry]:
    """When the roster and the certificates that this custodian needs end: its own, the coordinators' and its
    operator's."""
    others = {each.id for each in roster.custodians} - {config.id}
    found = [each for each in roster_expiries(roster) if each.label not in others]
    remedy = f"Copy {ADMIN_CERTIFICATE} and {ADMIN_KEY} again from the custodian's folder, where they are renewed."
    with contextlib.suppress(KeyquorumError):
        found.append(expiry_of(read_bytes(config.path(ADMIN_CERTIFICATE), _ADMIN, _MAX), "operator", _ADMIN, remedy))
    return found


def tls_warnings(config: CustodianConfig, roster: Roster, files: TlsFiles, now: int) -> list[str]:
    """Warnings for `status`: the :func:`expiries` of the next 60 days, and new files that are not in use."""
    return [*warnings(expiries(config, roster), now), *([files.problem] if files.problem else [])]


def _names(folder: Path, certificate: str) -> bool:
    try:
        return is_one_of((folder / TLS_CERTIFICATE).read_bytes(), [certificate])
    except OSError:
        return False


def _replace(path: Path, data: bytes) -> None:
    """Replace a file atomically, and overwrite its old contents on the disk.

    The old contents are overwritten after the new ones are on the disk, and before the rename.
    """
    if path.is_file() and path.read_bytes() == data:
        return
    partial = path.with_name(f".{path.name}.partial")
    partial.unlink(missing_ok=True)
    write_staged(partial, data)
    _overwrite(path)
    publish(partial, path)


def _erase(folder: Path) -> None:
    """Overwrite and remove a folder of files. The certificate goes first: without it, the folder is never used."""
    if not folder.exists():
        return
    (folder / TLS_CERTIFICATE).unlink(missing_ok=True)
    for path in folder.iterdir():
        _overwrite(path)
    shutil.rmtree(folder)
    sync_file(folder.parent)


def _overwrite(path: Path) -> None:
    if path.is_file():
        with path.open("r+b") as file:
            file.write(bytes(path.stat().st_size))
        sync_file(path)


@contextlib.contextmanager
def _storage(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            f"the custodian's files in {path} could not be changed",
            actual=error.strerror,
            next_step="Free disk space or repair the disk, then try again.",
        ) from None
