"""The profile: the client's configuration file. It names the cluster, the owner or operator, and the trusted roster.

The profile is a TOML file. Paths in it are relative to its folder. The client trusts two pinned values: the operators'
identities, and the SHA-256 of the roster that these operators signed. The user gets both over a channel that the
coordinator does not control, and the coordinator cannot change them. A folder ``rosters`` next to the roster holds
earlier rosters, which verify the keys that were made under them.

:mod:`keyquorum.cluster.files.profile_settings` declares the settings. A profile needs a section ``[owner]``, a section
``[operator]`` or both. A workload has a section ``[workload]`` in their place (docs/guides/owner/workloads.md).
"""

from __future__ import annotations

import hmac
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum.cluster.files.closed_epochs import EndedEpochs
from keyquorum.cluster.files.keyfiles import read_public_keys
from keyquorum.cluster.files.profile_settings import OperatorSection, OwnerSection, ProfileFile
from keyquorum.cluster.files.profiles import find_profile
from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.setting_fields import read_table
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.roster import (
    MAX_ROSTER,
    Roster,
    open_roster,
    operators_file,
    parse_operators,
    peek_roster,
)
from keyquorum_core.quorum import Quorum
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.tls.expiry import Expiry, own_expiry
from keyquorum_runtime.tls.tls_files import CallerFiles, TlsFiles

if TYPE_CHECKING:
    from keyquorum.cluster.workloads.workload import WorkloadIdentity
    from keyquorum_core.ceremony.make import EpochCertificate

ACTS_FOR_VARIABLE = "KEYQUORUM_FOR"
ROSTERS = "rosters"
"""The folder with earlier versions of the roster, next to the current one."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The caller in the role of owner or operator, with its name, private key file, and TLS certificate and key."""

    role: str
    name: str
    key_file: Path
    tls: TlsFiles
    actor: str = ""
    """The name in the key file and the certificate, if the caller acts for the owner ``name``."""
    workload: WorkloadIdentity | None = None
    """Set if the caller is a workload, which has no key file."""

    def stored_key(self) -> Path:
        """The key file. Raises :class:`StateError` (``ROLE``) for a workload."""
        if self.workload is not None:
            raise StateError(Reason.ROLE, "this needs a key file, and a workload has none")
        return self.key_file


@dataclass(frozen=True, slots=True)
class Profile:
    """A verified profile. Its roster is the pinned one, has not expired, and is signed by the pinned operators."""

    cluster: str
    coordinator: str
    coordinator_name: str
    roster: Roster
    roster_envelope: bytes
    quorum: Quorum
    owner: Principal | None
    operator: Principal | None
    state_dir: Path
    drill: PublicIdentity | None = None
    """The identity that signs drill reports, if the profile pins one."""
    earlier: Mapping[str, Roster] = field(default_factory=dict)
    """The rosters before the pinned one, by digest. They are used to verify the keys that were created under them."""
    path: Path | None = None
    """The file that the profile was read from."""
    stamp: tuple[int, ...] = field(default=(), compare=False)
    """A stamp that shows whether the file has changed since it was read."""
    default_key: str = ""
    """The key that commands use without ``--key``."""
    other_coordinators: tuple[tuple[str, str], ...] = ()
    """The names and addresses to use if :attr:`coordinator` is unreachable or not ready."""
    verified: dict[bytes, EpochCertificate] = field(default_factory=dict, init=False, compare=False)
    """A cache of the certificates that were verified against these rosters, by the SHA-256 of their envelope."""
    roster_sources: list[Callable[[], None]] = field(default_factory=list, init=False, compare=False)
    """Blocking functions that each try to update the profile's file to a newer roster."""
    warned_of: set[tuple[str, str, int]] = field(default_factory=set, init=False, compare=False)
    """The warnings that have been shown and are not repeated, each with its key and epoch."""
    _ended: EndedEpochs = field(init=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_ended", EndedEpochs(self.state_dir))

    def __repr__(self) -> str:
        return f"Profile({self.cluster} at {self.coordinator}, {self.callers()})"

    def __reduce__(self) -> tuple[object, ...]:
        """Another process reads the same file. The bytes have its path, and no key."""
        if self.path is None:
            raise TypeError("only a profile from a file can be pickled")
        return _load_again, (os.fspath(self.path), self.cluster, self.callers())

    def callers(self) -> str:
        """The roles and names in the profile, as readable text."""
        return ", ".join(f"{each.role} {each.name}" for each in (self.owner, self.operator) if each is not None)

    def roster_of(self, digest: str) -> Roster:
        """The roster with this digest, or the pinned roster if that one is not available."""
        return self.earlier.get(digest, self.roster)

    def has_ended(self, key_id: str, epoch: int, *, from_memory: bool = False) -> bool:
        """Whether a quorum has ever reported to this profile that a later epoch exists, or that this epoch was
        erased."""
        return epoch <= (self._ended.known if from_memory else self._ended.read)(self.roster.digest, key_id)

    def last_ended(self, key_ids: Sequence[str]) -> dict[str, int]:
        """For each key, the last epoch for which :meth:`has_ended` is true, or 0."""
        return self._ended.read_many(self.roster.digest, key_ids)

    def note_end(self, key_id: str, epoch: int, stated_under: str) -> None:
        """Record that this epoch and all earlier ones are no longer active. ``stated_under`` is the digest of the
        quorum's roster."""
        self._ended.note(stated_under, key_id, epoch)

    def advance(self, envelopes: Sequence[bytes]) -> None:
        """Pin the last roster of a chain, in this object and also in the file if it is writable.

        Raises the errors of :func:`open_successor`.
        """
        newest, envelope, _ = pins_of(envelopes, self.roster)
        earlier = {each.digest: each for each in (self.roster, *map(peek_roster, envelopes[:-1]))}
        self._pin(newest, envelope, earlier)
        if self.path is not None:
            with suppress(KeyquorumError):  # it is read-only, or another process was faster
                follow_profile(self.path, envelopes)

    def follow_file(self) -> None:
        """Pin the file's roster if another process has updated it to a later version."""
        if self.path is None or (stamp := _stamp(self.path)) == self.stamp:
            return
        # An invalid file is read again once a second, because its roster may still be on the way.
        if (tried := (*stamp, int(time.monotonic()))) == self.stamp:
            return
        object.__setattr__(self, "stamp", tried)
        with suppress(KeyquorumError):
            found = load_profile(self.path, expired=True)
            object.__setattr__(self, "stamp", stamp)
            own, new = self.roster, found.roster
            # A copied profile can lack the rosters in between. A command would trust it all the same.
            if new.cluster == own.cluster and own.cluster_id in ("", new.cluster_id) and new.version > own.version:
                self._pin(new, found.roster_envelope, {**found.earlier, own.digest: own})

    def last_total_loss(self) -> str:
        """The digest of the last roster that replaced so many keys that no custodian may remember what was committed.
        Empty if there is none."""
        roster = self.roster
        while (before := self.earlier.get(roster.previous)) is not None:
            staying = {custodian.identity for custodian in roster.custodians}
            gone = [custodian.id for custodian in before.custodians if custodian.identity not in staying]
            if gone and is_commit_quorum(before.quorum_of(), gone):
                return roster.digest
            roster = before
        return ""

    def gap_after(self) -> int:
        """The version after which a copied profile has skipped rosters that the ledger has, or 0."""
        known = {each.version: each for each in (self.roster, *self.earlier.values())}
        first = min(known)
        later = (each for each in known.values() if each.version > first and each.first_roster)
        return first if any(each.previous not in self.earlier for each in later) else 0

    def fill_gap(self, envelopes: Sequence[bytes]) -> None:
        """Add the skipped rosters. They can come from any source, because each roster names the digest of its
        predecessor."""
        from keyquorum_core.operators.succession import earlier_rosters

        found = earlier_rosters(self.roster, envelopes)
        if found.keys() - self.earlier.keys():
            self._pin(self.roster, self.roster_envelope, found)

    def _pin(self, newest: Roster, envelope: bytes, earlier: Mapping[str, Roster]) -> None:
        kept = _without_forged(newest, {**self.earlier, **earlier})
        members = {"earlier": kept, "quorum": newest.quorum_of(), "roster_envelope": envelope}
        for name, value in (*members.items(), ("roster", newest)):
            object.__setattr__(self, name, value)
        # Replaced keys could have signed a certificate that names the new roster, which was unknown until now.
        self.verified.clear()

    def drill_identity(self) -> PublicIdentity:
        """The identity that signs drill reports. Raises :class:`StateError` (``NOT_FOUND``) if the profile has none."""
        if self.drill is None:
            raise StateError(
                Reason.NOT_FOUND,
                "the profile does not name the identity that signs drill reports",
                expected='a setting drill = "drill.pub.json" in the profile',
                actual="none",
                next_step="Get drill.pub.json from the coordinator's admin, compare its fingerprint, and add it.",
            )
        return self.drill

    def own_expiries(self) -> list[Expiry]:
        """When the caller's own TLS certificates expire."""
        return [own_expiry(each.tls) for each in (self.owner, self.operator) if each and not each.workload]

    def principal(self, role: str) -> Principal:
        """The caller in this role. Raises :class:`StateError` (``ROLE``) if the profile has no such section."""
        found = self.owner if role == "owner" else self.operator
        if found is None:
            raise StateError(
                Reason.ROLE,
                f"only an {role} can do this, and the profile has no section [{role}]",
                expected=f"a section [{role}] in the profile",
                next_step=f"Use a profile with an {role}'s key and certificate",
            )
        return found


def load_profile(
    path: str | os.PathLike[str] | None = None, *, now: int | None = None, expired: bool = False
) -> Profile:
    """Read and verify a profile. ``path`` can also be a name or ``None``, as in :func:`keyquorum.connect`.

    ``now`` is in unix seconds, and defaults to the current time. Set ``expired`` to accept an expired roster, for
    example to replace it with a newer one.

    Raises :class:`UnavailableError` if a file is missing, and :class:`MalformedError` if a file has the wrong format.
    Raises :class:`RefusedError` (``ROSTER``, ``SIGNATURE``, ``EXPIRED`` …) if the roster has expired, is not the pinned
    one, or is not signed by the pinned operators.
    """
    file = find_profile(path).absolute()  # the program may change its working folder later
    base, stamp = file.parent, _stamp(file)
    fields = parse_toml(read_bytes(file, "profile"), f"profile {file}")
    written = read_table(ProfileFile, fields, base)
    cluster, pin = written.cluster, written.roster_sha256
    operators, threshold = parse_operators(read_bytes(written.operators, "operators file"))
    owner = None if written.owner is None else _owner(read_table(OwnerSection, written.owner, base))
    operator = None
    if written.operator is not None:
        operator = _principal("operator", read_table(OperatorSection, written.operator, base))
    if written.workload is not None:
        if owner is not None or operator is not None:
            raise MalformedError(Reason.MALFORMED, "a profile with [workload] can have neither [owner] nor [operator]")
        owner = _workload(written.workload, file, cluster, int(time.time()) if now is None else now)
    if written.state_dir is not None:
        state_dir = written.state_dir
    elif owner is not None and owner.workload is not None:
        state_dir = owner.workload.temporary_folder()
    else:
        message = f"{fields.what}: field 'state_dir' is missing"
        raise MalformedError(Reason.MALFORMED, message, expected="string", actual="nothing")
    drill = None if written.drill is None else read_public_keys(written.drill).identity
    if owner is None and operator is None:
        raise MalformedError(
            Reason.MALFORMED,
            "the profile names neither an owner nor an operator",
            expected="a section [owner] or [operator]",
        )
    envelope = read_bytes(written.roster, "roster", MAX_ROSTER)
    at = int(time.time()) if now is None else now
    if expired:
        at = min(at, peek_roster(envelope).expires_at - 1)
    roster = open_roster(envelope, operators, threshold, at, cluster=cluster)
    if not hmac.compare_digest(roster.digest, pin):
        raise RefusedError(
            Reason.ROSTER,
            "the roster does not have the SHA-256 that the profile pins",
            expected=pin,
            actual=roster.digest,
            next_step="Get the roster and its SHA-256 from an operator, in a way that the coordinator does not control",
        )
    return Profile(
        cluster,
        written.coordinator,
        written.coordinator_name,
        roster,
        envelope,
        roster.quorum_of(),
        owner,
        operator,
        state_dir,
        drill,
        _earlier(roster, written.roster.parent / ROSTERS),
        path=file,
        stamp=stamp,
        default_key=written.default_key,
        other_coordinators=written.other_coordinators,
    )


def _load_again(path: str, cluster: str, callers: str) -> Profile:
    profile = load_profile(path)
    if (profile.cluster, profile.callers()) != (cluster, callers):
        raise RefusedError(
            Reason.ROLE,
            f"in this process, {path} is another profile than the pickled one",
            expected=f"{callers} in {cluster}",
            actual=f"{profile.callers()} in {profile.cluster}",
            next_step=f"Give both processes the same file, and the same {ACTS_FOR_VARIABLE}.",
        )
    return profile


def _without_forged(newest: Roster, earlier: dict[str, Roster]) -> dict[str, Roster]:
    """All of ``earlier``, or only the predecessors of ``newest`` if these contradict one of the others."""
    linked, digest = dict[str, Roster](), newest.previous
    while digest in earlier:
        linked[digest] = earlier[digest]
        digest = linked[digest].previous
    true = {each.version - 1: each.previous for each in (newest, *linked.values())}
    # Former operators have forged a roster that this client used. They may have forged those before it too.
    if any(true.get(each.version, each.digest) != each.digest for each in earlier.values()):
        return linked
    return earlier


def _stamp(file: Path) -> tuple[int, ...]:
    try:
        found = file.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_mtime_ns


def pins_of(envelopes: Sequence[bytes], current: Roster) -> tuple[Roster, bytes, bytes]:
    """Follow a chain of rosters from ``current`` to the newest.

    Returns the newest roster, and a ``roster.json`` and an ``operators.json`` for it. Coordinators and workers need
    these files, because they do not follow chains. Raises the errors of :func:`open_successor`.
    """
    from keyquorum_core.operators.succession import follow, own_signatures

    before = follow(current, envelopes[:-1])
    newest = follow(before, envelopes[-1:])
    operators = operators_file(newest.operator_identities(), newest.operator_threshold)
    return newest, own_signatures(envelopes[-1], before), operators


def follow_profile(path: Path, envelopes: Sequence[bytes], *, now: int | None = None) -> Roster:
    """Pin a newer roster in a profile. A chain of rosters must lead from the pinned one to the newer one.

    If the newer roster has other operators, they are pinned, too. The earlier rosters are stored next to it, because
    keys that were made under them need them. The profile itself is replaced last, in one step, so a reader always sees
    a consistent profile. Raises the errors of :func:`open_successor`, and ``STORAGE``.
    """
    profile = load_profile(path, now=now, expired=True)
    return _write_pins(path, profile, profile.roster, envelopes)


def leave_lost_roster(path: Path, envelopes: Sequence[bytes], decided: str) -> Roster:
    """As :func:`follow_profile`, for a chain that follows one of the profile's earlier rosters.

    Former operators can sign such a chain. So ``decided``, the digest of its last roster, must come from a person whom
    the user trusts, as the first pin did. Also raises :class:`RefusedError` (``DIGEST``, ``STALE``).
    """
    profile = load_profile(path, expired=True)
    if peek_roster(envelopes[-1]).digest != decided:
        # The file's own digest is not shown, because a user could copy it.
        raise RefusedError(
            Reason.DIGEST,
            "the last roster does not have this SHA-256",
            next_step="Get the roster and all 64 digits of its SHA-256 from an operator, in a way that the coordinator"
            " does not control",
        )
    if decided in profile.earlier:
        raise RefusedError(Reason.STALE, "the profile has a successor of this roster", next_step="Name the newest one.")
    if decided == profile.roster.digest:
        return profile.roster
    return _write_pins(path, profile, profile.roster_of(peek_roster(envelopes[0]).previous), envelopes)


def _write_pins(path: Path, profile: Profile, start: Roster, envelopes: Sequence[bytes]) -> Roster:
    newest, envelope, operators = pins_of(envelopes, start)
    text = read_bytes(path, "profile").decode("utf-8")
    old = profile.roster
    same = (newest.operators, newest.operator_threshold) == (old.operators, old.operator_threshold)
    if same:
        pins = path.parent / parse_toml(text.encode(), f"profile {path}").text("operators", max_length=4096)
        # The user may have pinned a higher threshold. The coordinator could leave out signatures, to break the profile.
        open_roster(envelope, *parse_operators(read_bytes(pins, "operators file")), newest.issued_at)
    folder = path.parent / "rosters"
    make_folder(folder)
    replace_file(folder / f"{profile.roster.version}.json", profile.roster_envelope)
    for earlier in envelopes[:-1]:
        version = peek_roster(earlier).version
        replace_file(folder / f"{version}.json", earlier)
    # Until the profile is replaced, it needs the files of a lost roster, which can have the same version.
    ending = f"{newest.version}.json" if start is old else f"{newest.version}-{newest.digest[:8]}.json"
    if not same:
        name = f"operators-{ending}"
        replace_file(path.parent / name, operators)
        text = _replaced(text, "operators", name)
    name = f"roster-{ending}"
    replace_file(path.parent / name, envelope)
    text = _replaced(_replaced(text, "roster", name), "roster_sha256", newest.digest)
    replace_file(path, text.encode())
    return newest


def _replaced(profile: str, member: str, value: str) -> str:
    """The profile's text with a new value for one member, which must be on its own line."""
    changed, count = re.subn(rf'(?m)^{member}\s*=\s*"[^"\n]*"', f'{member} = "{value}"', profile, count=1)
    if count != 1:
        raise MalformedError(Reason.MALFORMED, f"the profile has no line for {member}", expected=f'{member} = "…"')
    return changed


def _earlier(roster: Roster, folder: Path) -> Mapping[str, Roster]:
    """The rosters in ``folder`` that came before ``roster``. Each must have the digest that the next one names."""
    if not roster.previous or not folder.is_dir():
        return {}
    from keyquorum_core.operators.succession import earlier_rosters

    paths = sorted(folder.glob("*.json"))
    return earlier_rosters(roster, [read_bytes(path, "earlier roster", 2 * MAX_ROSTER) for path in paths])


def _workload(section: Fields, file: Path, cluster: str, now: int) -> Principal:
    from keyquorum.cluster.workloads.settings import WorkloadSettings
    from keyquorum.cluster.workloads.workload import WorkloadIdentity  # other profiles load without gRPC

    settings = WorkloadSettings.read(section, file.parent)
    workload = WorkloadIdentity(settings, cluster, now)
    return Principal("owner", settings.acts_for, file, workload.tls, settings.name, workload)


def _principal(role: str, section: OperatorSection) -> Principal:
    files = CallerFiles([(section.tls_certificate, section.tls_key)], f"{role} {section.name}")
    files.look()
    return Principal(role, section.name, section.key, files)


def _owner(section: OwnerSection) -> Principal:
    owner = _principal("owner", section)
    acts_for = os.environ.get(ACTS_FOR_VARIABLE, section.acts_for)
    if acts_for in ("", owner.name):
        return owner
    check(PRINCIPAL, acts_for, f"name to act for ({ACTS_FOR_VARIABLE}, or acts_for in the profile)")
    return replace(owner, name=acts_for, actor=owner.name)
