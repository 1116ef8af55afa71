"""An owner's changes in the ledger: what its names mean, and which grants and services count (docs/spec/changes.md)."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final, TypeVar

from keyquorum.cluster.changes import Changes, Reading, in_words
from keyquorum.cluster.heirs import earlier_identities, is_own
from keyquorum.cluster.session import Session
from keyquorum_core.changes.agreement import Confirmation, Outcome
from keyquorum_core.changes.delegations import Delegation, Delegations, only_the_teams_key
from keyquorum_core.changes.owner_value import PATIENCE
from keyquorum_core.changes.owners import (
    MAX_LISTED,
    CipherValue,
    DataSetValue,
    ListedGrant,
    ListedService,
    OwnerValue,
    ServiceValue,
    Withdrawal,
    ended,
    withdrawn,
)
from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.manifest import Manifest

__all__ = ["Listing", "require_meant"]

_ATTEMPTS: Final = 12
_WHEN_DECIDED: Final = "The rights end everywhere once the missing custodians are back. Then repeat the command."
_LOG = logging.getLogger("keyquorum")
_Value = TypeVar("_Value", DataSetValue, ServiceValue, CipherValue, Delegations)
_Listed = TypeVar("_Listed", ListedGrant, ListedService, Delegation)


async def require_meant(session: Session, header: DataSetHeader) -> None:
    """Check with a quorum that this data set is the one that has its name now. The coordinator could send any data set
    that ever had it. Raises ``DIGEST``, ``NOT_FOUND`` and ``NO_QUORUM``."""
    changes, about = session.changes("owner"), header.description
    if changes is None:
        return
    topic, name = Topic(DataSetValue.KIND, about.name, about.owner_identity), f"{about.owner}/{about.name}"
    statements = (await changes.read([topic, UPGRADED])).statements
    stated = statements.newest(topic)
    if not stated.digest and statements.newest(UPGRADED).digest:
        _LOG.warning(
            "warning: only the coordinator says that %s means %s, because release 0.2 pushed it", name, header.digest
        )
    elif not stated.means:
        raise _no_data_set(name)
    elif stated.means != header.digest:
        raise _another(name, stated.means, header)


class Listing:
    """Signs and enters the changes of one owner. Methods raise ``NO_QUORUM`` if the outcome is not known."""

    def __init__(self, session: Session, changes: Changes, owner: LoadedKeys) -> None:
        self._session = session
        self._changes = changes
        self._owner = owner
        self._not_everywhere: list[tuple[str, Confirmation]] | None = None

    @staticmethod
    async def of(session: Session) -> Listing | None:
        """None if the roster names no oldest release."""
        changes = session.changes("owner")
        return None if changes is None else Listing(session, changes, await session.unlocked("owner"))

    @contextmanager
    def one_revocation(self) -> Iterator[None]:
        """Enters all withdrawals inside before it raises ``NO_QUORUM`` for a missing custodian.

        That error says that the revocation is in the ledger, which must be true of each part of it."""
        if self._not_everywhere is not None:
            yield
            return
        self._not_everywhere = parts = list[tuple[str, Confirmation]]()
        try:
            yield
        finally:
            self._not_everywhere = None
        if parts:
            raise _not_revoked(
                *max(parts, key=lambda each: (each[1].outcome is Outcome.UNKNOWN, each[1].everywhere_by))
            )

    # -- data sets and grants ------------------------------------------------------------------------------------------

    async def name(self, header: DataSetHeader) -> None:
        """Give the data set its name. The grants of another data set with this name end."""

        def change(value: DataSetValue, _: Reading) -> DataSetValue | None:
            return None if value.digest == header.digest else replace(value, digest=header.digest, grants=())

        await self._update(self._data_set(header), change, f"the name {header.description.name}", restricts=True)

    async def remove(self, header: DataSetHeader, *, by_name: bool) -> None:
        """Take the name away, and end the grants."""

        def change(value: DataSetValue, _: Reading) -> DataSetValue | None:
            if not by_name and value.digest not in ("", header.digest):
                return None
            return replace(value, digest="", grants=())

        sent, what = self._data_set(header), f"the removal of {header.description.name}"
        undecided = list[UnavailableError]()

        async def enter(part: DataSetValue) -> None:
            try:
                await self._update(part, change, what, restricts=True)
            except UnavailableError as error:
                # This error says that the removal is in the ledger, which must be true of each part of it.
                if error.next_step != _WHEN_DECIDED:
                    raise
                undecided.append(error)

        await enter(sent)
        # After a transfer, the coordinator could send what had this name under another of the owner's identities.
        identities = (self._owner.owner_identity, *await self._inherited()) if by_name else ()
        for other in (replace(sent, identity=each) for each in identities if each != sent.identity):
            value = self._value(other, await self._changes.read([other.topic], contents=True))
            if value.digest and value.owner == other.owner:
                await enter(other)
        if undecided:
            raise undecided[0]

    async def grant(self, header: DataSetHeader, grant: Grant) -> tuple[bool, tuple[str, ...]]:
        """List a grant instead of those that a job could use in its place. Returns whether it is decided, and the ids
        of those that it replaced."""
        new, mark, replaced = ListedGrant.of(grant), ended(header.description.owner_identity, grant.id), list[str]()

        def change(value: DataSetValue, reading: Reading) -> DataSetValue:
            # Approving a request again gives the same grant.
            if reading.statements.newest(mark).digest:
                raise RefusedError(Reason.REVOKED, f"grant {grant.id} was revoked", next_step="Make another grant.")
            if reading.statements.newest(value.topic).digest and value.digest != header.digest:
                raise _another(value.name, value.digest, header) if value.digest else _no_data_set(value.name)
            others = [each for each in self._in_date(value.grants) if each.id != new.id]
            replaced[:] = [each.id for each in others if each.overlaps(new)]
            kept = [each for each in others if each.id not in replaced]
            return replace(value, digest=header.digest, grants=_with(kept, new, "grants"))

        return await self._update(self._data_set(header), change, f"grant {grant.id}", [mark]), tuple(replaced)

    async def end(self, listed_id: str, what: str) -> None:
        """Withdraw one grant or service. Raises ``NO_QUORUM`` unless every custodian states it."""
        value = Withdrawal(owner=self._owner.name, identity=self._owner.identity.public, ends=(listed_id,))
        with self.one_revocation():
            await self._withdraw(value, int(self._session.clock()), what)
            for identity in await self._inherited():
                await self._withdraw(replace(value, identity=identity), int(self._session.clock()), what)

    # -- services ------------------------------------------------------------------------------------------------------

    async def service(self, manifest: Manifest, service_id: str) -> bool:
        """List a service beside the others of its name. Returns whether it is decided."""
        name = manifest.service.name
        mark = withdrawn(self._owner.identity.public, name)

        def change(value: ServiceValue, reading: Reading) -> ServiceValue:
            until = int(reading.statements.newest(mark).means or 0)
            # It is later than the last withdrawal, also within one second or with another machine's clock.
            new = ListedService(service_id, max(manifest.issued_at, until + 1), manifest.not_after)
            kept = [each for each in self._in_date(value.services) if each.issued_at > until and each.id != service_id]
            return replace(value, services=_with(kept, new, "services"))

        return await self._update(self._services(name), change, f"service {name}", [mark])

    async def services(self, name: str) -> tuple[ListedService, ...]:
        """The services of this name that are listed and not withdrawn, also those whose date has passed."""
        found = list[ListedService]()
        for identity in (self._owner.identity.public, *await self._inherited()):
            found += await self._services_in(replace(self._services(name), identity=identity))
        return tuple(found)

    async def _services_in(self, empty: ServiceValue) -> tuple[ListedService, ...]:
        name, identity = empty.name, empty.identity
        reading = await self._changes.read([empty.topic, withdrawn(identity, name)], contents=True)
        until = int(reading.statements.newest(withdrawn(identity, name)).means or 0)
        value = self._value(empty, reading)
        listed = [each for each in value.services if each.issued_at > until]
        if not listed or value.owner != empty.owner:
            return ()
        marks = (await self._changes.read([ended(identity, each.id) for each in listed])).statements
        return tuple(each for each in listed if not marks.newest(ended(identity, each.id)).digest)

    async def end_versions(self, name: str, ids: Collection[str], new_id: str) -> None:
        """Withdraw ``ids`` and all versions that are listed before the decided ``new_id``, and take them off the list.

        Raises ``NO_QUORUM`` unless that is decided. A missing custodian must not make updates impossible."""
        what, now = f"the end of the earlier versions of service {name}", int(self._session.clock())
        step, empty = "The new version is in force. Repeat the command to end the others.", self._services(name)
        listed = [
            each.id for each in self._value(empty, await self._changes.read([empty.topic], contents=True)).services
        ]
        # A stale quorum could have hidden a version from the caller. A list with the new one has all earlier ones.
        if new_id not in listed:
            message = f"the custodians that answer do not list the new version of service {name}"
            raise UnavailableError(Reason.NO_QUORUM, message, next_step="Repeat the command to end the earlier ones.")
        ids = {*ids, *listed[: listed.index(new_id)]}
        value = Withdrawal(owner=self._owner.name, identity=self._owner.identity.public, ends=tuple(sorted(ids)))
        for identity in (value.identity, *await self._inherited()):
            content = await self._sign(replace(value, identity=identity), now, "", 0)
            found = await self._changes.enter(content, restricts=True)
            if found.outcome not in (Outcome.IN_FORCE, Outcome.DECIDED):
                raise _unconfirmed(what, found, step)
            _reported(what, found)

        def change(value: ServiceValue, _: Reading) -> ServiceValue | None:
            kept = tuple(each for each in value.services if each.id not in ids)
            return None if kept == value.services else replace(value, services=kept)

        await self._update(empty, change, what)

    async def end_services(self, name: str) -> bool:
        """Withdraw all services of this name, as :meth:`end`. Returns whether the ledger ever listed one."""
        own, listed = self._services(name), False
        with self.one_revocation():
            # An heir has one list for each service's name, whichever owner's name it acts under.
            if not self._session.profile.principal("owner").actor or await self._has_list(own):
                listed = await self._end_services(own)
            for identity in await self._inherited():
                listed |= await self._end_services(replace(own, identity=identity))
        return listed

    async def _has_list(self, empty: ServiceValue) -> bool:
        value = self._value(empty, await self._changes.read([empty.topic], contents=True))
        return value.owner == empty.owner and bool(value.services)

    async def _end_services(self, empty: ServiceValue) -> bool:
        value, what = (
            Withdrawal(owner=empty.owner, identity=empty.identity, service=empty.name),
            f"service {empty.name}",
        )
        now = int(self._session.clock())
        # This comes first, because it needs nothing from the coordinator.
        await self._withdraw(value, now, what)
        listed = self._value(empty, await self._changes.read([empty.topic], contents=True)).services
        # A service can be dated ahead of this machine's clock.
        if (latest := max((each.issued_at for each in listed), default=0)) > now:
            await self._withdraw(value, latest, what)
        return bool(listed)

    # -- small secrets -------------------------------------------------------------------------------------------------

    async def oldest(self, key_id: str, name: str, epoch: int) -> None:
        """Set the oldest epoch that may decrypt. Raises ``NO_QUORUM`` unless that is decided."""
        empty = CipherValue(owner=self._owner.name, identity=self._owner.identity.public, key_id=key_id, name=name)
        what = f"the oldest epoch of {name}"
        if not await self._update(empty, lambda value, _: replace(value, oldest=epoch), what):
            raise _unconfirmed(what, Confirmation(Outcome.UNKNOWN, {}, applied=True), "Repeat the command.")

    # -- delegations ---------------------------------------------------------------------------------------------------

    async def delegate(self, new: Delegation) -> bool:
        """List a delegation in place of the one with its name. Returns whether it is decided."""

        def change(value: Delegations, _: Reading) -> Delegations:
            kept = [each for each in self._in_date(value.delegations) if each.name != new.name]
            return replace(value, delegations=tuple(sorted([*kept, new], key=lambda each: each.name)))

        return await self._update(self._team(), change, f"the delegation to {new.name}")

    async def end_delegation(self, name: str) -> bool:
        """Returns whether there was one. Raises ``NO_QUORUM`` unless its end is decided."""
        was_listed = False

        def change(value: Delegations, _: Reading) -> Delegations | None:
            nonlocal was_listed
            if value.find(name) is None:
                return None
            was_listed = True
            return replace(value, delegations=tuple(each for each in value.delegations if each.name != name))

        await self._update(self._team(), change, f"the end of the delegation to {name}", restricts=True)
        return was_listed

    async def delegations(self) -> tuple[Delegations, Delegations]:
        """The newest list, and the decided one."""
        empty = self._team()
        reading = await self._changes.read([empty.topic], contents=True)
        decided = reading.statements.decided(empty.topic)
        return self._value(empty, reading), empty.of(reading.content(decided)) if decided.digest else empty

    def _team(self) -> Delegations:
        return Delegations(owner=self._owner.name, identity=self._owner.owner_identity)

    # -- inside --------------------------------------------------------------------------------------------------------

    def _data_set(self, header: DataSetHeader) -> DataSetValue:
        about = header.description
        return DataSetValue(owner=self._owner.name, identity=about.owner_identity, name=about.name, digest="")

    async def _inherited(self) -> list[PublicIdentity]:
        return [
            each
            for each in await earlier_identities(self._changes, self._owner.name)
            if await is_own(self._session, each)
        ]

    def _services(self, name: str) -> ServiceValue:
        return ServiceValue(owner=self._owner.name, identity=self._owner.identity.public, name=name)

    def _in_date(self, listed: Sequence[_Listed]) -> list[_Listed]:
        return [each for each in listed if each.not_after > self._session.clock()]

    @staticmethod
    def _value(empty: _Value, reading: Reading) -> _Value:
        stated = reading.statements.newest(empty.topic)
        return empty.of(reading.content(stated)) if stated.digest else empty

    @staticmethod
    def _fork_could_keep_grants(empty: _Value, newest: _Value, reading: Reading) -> bool:
        """Whether the decided value lists something that the newest does not, and a custodian may not know that."""
        statements, tag = reading.statements, empty.topic.tag
        if not statements.problems and len({each.topic(tag).newest for each in statements.valid.values()}) == 1:
            return False
        decided = statements.decided(empty.topic)
        return bool(decided.digest and empty.of(reading.content(decided)).ids - newest.ids)

    async def _update(
        self,
        empty: _Value,
        change: Callable[[_Value, Reading], _Value | None],
        what: str,
        marks: Sequence[Topic] = (),
        *,
        restricts: bool = False,
    ) -> bool:
        """Replace the topic's value. If another change came first, begin again from that one. Returns whether the
        change is decided; if it is not in force everywhere, this is logged.

        ``change`` returns None if the value is right already. With ``restricts``, that value is signed again."""
        async with self._session.connection("owner").changing:
            found, replaces = None, ""
            for attempt in range(_ATTEMPTS):
                reading = await self._changes.read([empty.topic, *marks], contents=True)
                newest = reading.statements.newest(empty.topic).digest
                if found is not None and newest == replaces:
                    break
                before = self._value(empty, reading)
                if before.owner != empty.owner:
                    before = _for_other_name(before, empty, reading)
                if (value := change(before, reading)) is None:
                    # The command may be repeated because the end of some grants was not confirmed.
                    if self._fork_could_keep_grants(empty, before, reading):
                        waiting = Confirmation(Outcome.UNKNOWN, reading.statements.problems, applied=True)
                        raise _unconfirmed(what, waiting, _WHEN_DECIDED)
                    if not restricts:
                        return True
                    if self._owner.delegate is not None and before.ids:  # only the team's key can sign grants
                        asked = await self._changes.ask([empty.topic], [newest])
                        return _reported(what, asked.statements.confirmation_as_newest(newest, restricts=True))
                    # The quorum could be stale, and the coordinator could enter a change that it has withheld.
                    value = before
                replaces, now = newest, int(self._session.clock())
                # The coordinator chooses the ledger's time. A time in the future must not stop all changes.
                last_moment = max(now, reading.statements.reached(lambda each: each.ledger_time)) + PATIENCE
                content = await self._sign(value, now, replaces, last_moment)
                found = await self._changes.enter(content, restricts=restricts)
                # A fork could keep the grants alive at a custodian that has not confirmed their end.
                if found.applied and found.outcome is Outcome.UNKNOWN and restricts and _ends_grants(before, value):
                    raise _unconfirmed(what, found, _WHEN_DECIDED)
                if found.applied:
                    return _reported(what, found)
                await asyncio.sleep(secrets.randbelow(20 << min(attempt, 5)) / 1000)
        raise _unconfirmed(what, found or Confirmation(Outcome.UNKNOWN, {}), "Repeat the command.")

    async def _withdraw(self, value: Withdrawal, issued_at: int, what: str) -> None:
        found = await self._changes.enter(await self._sign(value, issued_at, "", 0), restricts=True)
        if found.outcome is Outcome.IN_FORCE:
            return
        if not found.applied or self._not_everywhere is None:
            raise _not_revoked(what, found)
        self._not_everywhere.append((what, found))

    async def _sign(self, value: OwnerValue, now: int, replaces: str, last_moment: int) -> bytes:
        roster = self._session.profile.roster
        if self._owner.delegate is not None and (not isinstance(value, DataSetValue) or value.grants):
            raise only_the_teams_key(self._owner.name)
        if isinstance(value, DataSetValue):
            value = replace(value, delegate=self._owner.delegate and self._owner.delegate.without_tokens())
        return await asyncio.to_thread(value.signed, self._owner.identity, roster, now, replaces, last_moment)


def _for_other_name(before: _Value, empty: _Value, reading: Reading) -> _Value:
    """An heir has one topic for each name of a data set or service, whichever owner's name it acts under."""
    if isinstance(before, DataSetValue):
        in_use = bool(before.digest)
    elif not isinstance(before, ServiceValue):
        in_use = True
    else:
        until = int(reading.statements.newest(withdrawn(before.identity, before.name)).means or 0)
        in_use = any(each.issued_at > until for each in before.services)
    if in_use:
        message = f"you already use the name {before.topic.name} as {before.owner}"
        raise StateError(Reason.EXISTS, message, next_step="Choose another name.")
    return empty


def _reported(what: str, found: Confirmation) -> bool:
    """Warns unless the change is in force everywhere. Returns whether it is decided."""
    if found.outcome is not Outcome.IN_FORCE:
        _LOG.warning("warning: %s %s", what, in_words(found))
    return found.outcome is not Outcome.UNKNOWN


def _ends_grants(before: OwnerValue, after: OwnerValue) -> bool:
    """A removal also ends what ``before`` lacks: grants of release 0.2, or a delegation that the coordinator hides."""
    if isinstance(after, Delegations):
        return True
    return bool(before.ids - after.ids) or (isinstance(after, DataSetValue) and not after.digest)


def _with(kept: list[_Listed], new: _Listed, what: str) -> tuple[_Listed, ...]:
    if len(kept) >= MAX_LISTED:
        raise RefusedError(Reason.QUOTA, f"this name has too many {what}", expected=f"at most {MAX_LISTED} in date")
    kept.append(new)
    return tuple(kept)


def _unconfirmed(what: str, found: Confirmation, step: str) -> UnavailableError:
    details = {**found.missing, "outcome": str(found.outcome)}
    return UnavailableError(Reason.NO_QUORUM, f"{what} {in_words(found)}", next_step=step, details=details)


def _not_revoked(what: str, found: Confirmation) -> UnavailableError:
    step = "Custodians catch up by themselves. Revoke it again to see whether all have."
    return _unconfirmed(f"the revocation of {what}", found, step)


def _no_data_set(name: str) -> StateError:
    return StateError(
        Reason.NOT_FOUND,
        f"data set {name} was removed, or its push did not end",
        next_step="Its owner must push it again, with `keyquorum data push`.",
    )


def _another(name: str, digest: str, header: DataSetHeader) -> RefusedError:
    return RefusedError(
        Reason.DIGEST,
        f"the custodians know another data set as {name} than the coordinator sent",
        expected=digest,
        actual=header.digest,
        next_step="Its owner must push the right one again. If this repeats, tell the coordinator's admin.",
    )
