"""An owner's services in the ledger (docs/spec/changes.md, "Grants and services")."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain

from keyquorum.cluster.change_outcomes import CommandReport, RequiredOutcome
from keyquorum.cluster.changes import Reading
from keyquorum.cluster.inheritance import previous_owners, rivals
from keyquorum.data.ledger_changes import DataSetChanges, has_ended, ledger_report, with_entry
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal, ended, withdrawn
from keyquorum_core.changes.statement import MAX_ASKED
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.migration.revocation_lists import revoked


@dataclass(frozen=True, slots=True)
class ServiceVersion:
    """An id in the list of ``identity``. The list does not prove that it is the id of that identity's service."""

    identity: PublicIdentity
    id: str


class ServiceListing(DataSetChanges):
    """Also lists, updates and revokes the owner's services."""

    async def service(self, manifest: Manifest, service_id: str, follows: Collection[str] = ()) -> bool:
        """List a service beside the others of its name. Returns whether it is decided.

        Those in ``follows`` stay listed after their date, so that only another command can have ended them."""
        empty, what, seen = self._services(manifest.service.name), f"service {manifest.service.name}", set[str]()

        def change(value: ServiceValue, reading: Reading) -> ServiceValue:
            if reading.statements.is_left_out(empty.cleared):
                message = f"the successor ledger has left out a revocation of {what}, which would end this one"
                raise StateError(Reason.STATE, message, next_step=f"Run `keyquorum service revoke {empty.name}` first.")
            seen.add(after := reading.statements.newest(empty.cleared).value)
            # The coordinator could hold an attempt back until another command has revoked the name.
            if len(seen) > 1:
                raise has_ended(what)
            # It keeps its place. Otherwise two updates could each take the other for the earlier one, and end it.
            if service_id in value.ids:
                return value
            staying = {each.id for each in self._in_date(value.services)}.union(follows)
            kept = [each for each in value.services if each.id in staying and value.after == after]
            new = ListedService(service_id, manifest.not_after)
            return replace(value, after=after, services=with_entry(kept, new, "services"))

        with ledger_report() as report:
            await self._update(report, empty, change, what, [empty.cleared], adds=service_id)
        return report.decided

    async def services(self, name: str) -> tuple[ListedService, ...]:
        """The services of this name that are listed and not withdrawn, also expired ones. The newest is the last."""
        found = list[ListedService]()
        for identity in (*await self._inherited(), self._owner.identity.public):
            found += await self._services_in(replace(self._services(name), identity=identity))
        return tuple(found)

    async def _services_in(self, empty: ServiceValue) -> tuple[ListedService, ...]:
        identity, listed = empty.identity, (await self._newest(empty)).services
        if not listed:
            return ()
        marks = (await self._changes.read([ended(identity, each.id) for each in listed])).statements
        return tuple(each for each in listed if not marks.newest(ended(identity, each.id)).digest)

    async def has_list(self, name: str) -> bool:
        """Whether the ledger has listed services of this name, also ones that have ended."""
        for identity in (self._owner.identity.public, *await self._inherited()):
            if (await self._newest(replace(self._services(name), identity=identity))).services:
                return True
        return False

    async def unrevoked(self, name: str) -> tuple[ServiceVersion, ...]:
        """Those of :meth:`services` that an update may follow: no identity of the owner has revoked them in any way."""
        owner, own, found = self._owner.name, self._owner.identity.public, list[ServiceVersion]()
        for identity in (*await self._inherited(), own):
            holders, by_name = [own], list[Topic]()
            # Another identity could have revoked a service before it was inherited.
            if identity != own:
                holders += await previous_owners(self._changes, owner, own)
                others = await rivals(self._changes, owner, identity, own)
                by_name += [withdrawn(each, owner, name) for each in others]
            listed = await self._services_in(replace(self._services(name), identity=identity))
            ends = {
                x.id: [*by_name, revoked(owner, x.id, listed=True), *(ended(each, x.id) for each in holders)]
                for x in listed
            }
            marked = await self._existing(list(dict.fromkeys(chain(*ends.values()))))
            found += [ServiceVersion(identity, each) for each, marks in ends.items() if marked.isdisjoint(marks)]
        return tuple(found)

    async def _existing(self, marks: Sequence[Topic]) -> set[Topic]:
        found = set[Topic]()
        for first in range(0, len(marks), MAX_ASKED):
            statements = (await self._changes.read(some := marks[first : first + MAX_ASKED])).statements
            # A continuation could leave out a revocation.
            found |= {each for each in some if statements.newest(each).digest or statements.is_left_out(each)}
        return found

    async def require_successor(self, name: str, new_id: str, follows: Collection[str]) -> None:
        """Check that a listed version is decided, that it follows exactly these, and that none has ended.

        Otherwise withdraw it, and raise ``REVOKED`` or ``NO_QUORUM``."""
        try:
            await self._require_successor(name, new_id, follows)
        except KeyquorumError:
            # This only tidies the list: no one has the new version's manifest.
            with suppress(KeyquorumError), ledger_report() as report:
                await self.end(report, [new_id], f"the new version of service {name}")
            raise

    async def _require_successor(self, name: str, new_id: str, follows: Collection[str]) -> None:
        empty = self._services(name)
        reading = await self._changes.read([empty.topic], contents=True)
        if new_id not in self._value(empty, reading).ids:
            raise has_ended(f"service {name}")
        # A fork could have the new list without a revocation, and each further question could go to a stale quorum.
        since = self._changes.after(reading.statements.newest(empty.topic).digest)
        try:
            listed = [each.id for each in await ServiceListing(self._session, since, self._owner).unrevoked(name)]
        except UnavailableError as error:
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"the new version of service {name} is not known to be committed, so it replaces nothing",
                actual=error.message,
                next_step="Repeat the command when more custodians answer. See `keyquorum status`.",
            ) from error
        if new_id not in listed or set(listed[: listed.index(new_id)]) != set(follows):
            raise has_ended(f"service {name}")

    async def end_versions(
        self, name: str, ids: Collection[str], new_id: str, seen: Collection[ServiceVersion] = ()
    ) -> None:
        """Withdraw ``ids``, and all versions that are inherited, in no list, or listed before the decided ``new_id``.

        ``ids`` are those of verified manifests. ``seen`` is from :meth:`unrevoked`, in case a stale quorum hides any.
        Raises ``NO_QUORUM`` unless that is decided. A missing custodian must not make updates impossible."""
        what, empty = f"the end of the earlier versions of service {name}", self._services(name)
        listed = defaultdict[PublicIdentity, set[str]](set)
        for version in seen:
            listed[version.identity].add(version.id)
        ending = listed.pop(empty.identity, set()).union(ids)

        def change(value: ServiceValue, reading: Reading) -> ServiceValue | None:
            if value.after != reading.statements.newest(empty.cleared).value:
                raise has_ended(f"service {name}")
            kept = tuple(each for each in value.services if each.id not in ending)
            return None if kept == value.services else replace(value, services=kept)

        with CommandReport(
            RequiredOutcome.DECISION, "The new version is committed. Repeat the command to revoke the others."
        ) as report:
            with report.attempt():
                ending |= await self._listed_before(empty, new_id)
            for identity in await self._inherited_for(report):
                with report.attempt():
                    listed[identity] |= (await self._newest(replace(empty, identity=identity))).ids
            # The coordinator could hide a version of release 0.2.
            await self._withdraw_ids(report, ending, what, name)
            # A giver could list the ids of its heir's rights, or of another giver's. So these end only its own.
            for identity, its_own in listed.items():
                await self._withdraw_under(report, identity, its_own, what)
            with report.attempt():
                await self._update(report, empty, change, what, [empty.cleared])

    async def _listed_before(self, empty: ServiceValue, new_id: str) -> set[str]:
        value = await self._newest(empty)
        listed = [each.id for each in value.services]
        # A stale quorum could have hidden a version from the caller. A list with the new one has all earlier ones.
        if new_id not in listed:
            message = f"the custodians that answer do not list the new version of service {empty.name}"
            raise UnavailableError(
                Reason.NO_QUORUM, message, next_step="Repeat the command to revoke the earlier ones."
            )
        return set(listed[: listed.index(new_id)])

    async def end_services(self, report: CommandReport, name: str) -> None:
        """Withdraw all services of this name. The ledger knows which those are, so no list is read."""

        async def under(identity: PublicIdentity) -> None:
            value = Withdrawal(owner=self._owner.name, identity=identity, service=name, nonce=secrets.token_hex(16))
            await self._withdraw(report, value, f"the revocation of service {name}")

        # This comes first, because it needs nothing from the coordinator.
        await under(own := self._owner.identity.public)
        if inherited := await self._inherited_for(report):
            # The coordinator could delay these until an update has followed an inherited version. So the own is last.
            for identity in (*inherited, own):
                await under(identity)

    def _services(self, name: str) -> ServiceValue:
        return ServiceValue(owner=self._owner.name, identity=self._owner.identity.public, name=name)
