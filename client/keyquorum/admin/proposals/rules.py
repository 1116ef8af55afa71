"""The operators' documents as one value: as they are now, or as they would be after some proposals."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from keyquorum.admin.proposals.holdings import Holding
from keyquorum_core.attestation.inventory import INVENTORY, InventoryMachine
from keyquorum_core.attestation.reference import REFERENCE_VALUES, ReferenceValues
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS, ROSTER, Document, read_members
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind
from keyquorum_core.operators.roster import Roster
from keyquorum_core.policy.bundle import EXPORT, SANCTIONS, PolicyBundle
from keyquorum_core.policy.early_denials import OF_THE_DATA, Foresight, KnownFacts
from keyquorum_core.policy.facts import DecidingRole, JobFacts, QuorumFacts, WorkerFacts
from keyquorum_core.policy.lists import warnings_of_unread
from keyquorum_core.policy.requests import Situation
from keyquorum_core.quorum import Quorum
from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocations

_LISTS: Final = {"export": EXPORT, "sanctions": SANCTIONS}
_READ_BY_POLICIES: Final = (CUSTODIANS_POLICY, EXPORT.name, SANCTIONS.name)
SLOTS: Final = (ROSTER, MEMBERS, INVENTORY.name, REFERENCE_VALUES.name, REVOCATIONS.name, *_READ_BY_POLICIES)
_POLICY: Final = BulletinKind("policy", lambda bulletin: PolicyBundle.read(bulletin.body))
_ANY_WORKER: Final = WorkerFacts("", "", "", ())
_OF_DATA: Final = KnownFacts(OF_THE_DATA | {"owner", "key"})
_OF_PROGRAMS: Final = KnownFacts(
    frozenset({"owner", "classification", "export_control", "regions", "evidence_types", "purposes", "key", "epoch"})
    | {"lifetime_seconds", "wall_seconds", "cpus", "gpus", "memory_mib"}
)


@dataclass(frozen=True)
class Rules:
    """``documents`` are by slot, and have a roster. One that cannot be read counts as missing."""

    documents: Mapping[str, Document]
    now: int

    def after(self, proposals: Iterable[Document]) -> Rules:
        return Rules({**self.documents, **{each.slot: each for each in proposals}}, self.now)

    def could_differ(self, other: Rules) -> bool:
        """Whether anything could be released under one, but not under the other. New dates alone change nothing."""
        bodies = [{slot: each.body for slot, each in rules.documents.items() if each.body} for rules in (self, other)]
        bodies = [{slot: body for slot, body in each.items() if slot in SLOTS} for each in bodies]
        committees = [(rules.quorum, [each.identity for each in rules.roster.custodians]) for rules in (self, other)]
        return bodies[0] != bodies[1] or committees[0] != committees[1] or self.destroyed != other.destroyed

    def same_policies(self, other: Rules) -> bool:
        """Whether the custodians' policies give the same answers under both."""
        bodies = [[each.body for slot in _READ_BY_POLICIES if (each := r.documents.get(slot))] for r in (self, other)]
        return bodies[0] == bodies[1] and self.quorum == other.quorum

    def warnings_of_list(self, kind: str) -> list[str]:
        """A warning if the custodians' policy does not read the list of this bulletin ``kind``."""
        bundle = self._read(_POLICY, CUSTODIANS_POLICY)
        return [] if bundle is None else warnings_of_unread([kind], bundle.policies.lists)

    @property
    def roster(self) -> Roster:
        return self.documents[ROSTER].roster

    @cached_property
    def quorum(self) -> Quorum:
        return self.roster.quorum_of()

    @cached_property
    def members(self) -> Mapping[str, str]:
        return read_members(self.documents[MEMBERS].body) if MEMBERS in self.documents else {}

    @cached_property
    def revocations(self) -> Revocations:
        return self._read(REVOCATIONS) or NOTHING

    @cached_property
    def reference(self) -> ReferenceValues | None:
        return self._read(REFERENCE_VALUES)

    @cached_property
    def images(self) -> frozenset[str]:
        return frozenset(() if self.reference is None else (name for _, name, _ in self.reference.images()))

    @cached_property
    def machines(self) -> Mapping[str, InventoryMachine]:
        """By name, without those whose hardware is revoked."""
        inventory = self._read(INVENTORY)
        listed = {} if inventory is None else inventory.machines
        revoked = {each.name for hardware, each in listed.items() if self.revocations.find("hardware", str(hardware))}
        return {each.name: each for each in listed.values() if each.name not in revoked}

    @cached_property
    def destroyed(self) -> frozenset[tuple[str, int]]:
        """The epochs that orders would destroy."""
        plans = (each.content for each in self.documents.values() if isinstance(each.content, CeremonyPlan))
        return frozenset((each.key_id, each.epoch) for each in plans if each.kind is CeremonyKind.DESTROY)

    def denial(self, thing: Holding) -> str:
        """Why the policies of too many custodians would refuse it, on every worker. Empty if they may permit it."""
        if self._foresight is None or not (thing.job or thing.data):
            return ""
        permitting, why = list[str](), ""
        for situation in self._situations:
            try:
                self._require_permitted(self._foresight, situation, thing)
            except RefusedError as error:
                why = error.message.replace(str(situation.role), "a custodian")
                continue
            permitting.append(situation.role.id)
            if self.quorum.is_qualified(permitting):
                return ""
        return why

    @staticmethod
    def _require_permitted(foresight: Foresight, situation: Situation, thing: Holding) -> None:
        if thing.job is not None:
            known = _OF_DATA if thing.kind == "grant" else _OF_PROGRAMS
            foresight.require_for_worker(situation, thing.job, thing.data, _ANY_WORKER, known)
        elif thing.kind == "data":
            (data,) = thing.data
            job = data.applied_to(JobFacts("", data.owner, data.classification, key=thing.key_id))
            try:
                foresight.require(situation, situation.release(job, None, logged=True), _OF_DATA)
            except RefusedError:  # a job of its owner may still open it
                foresight.require_for_worker(situation, job, thing.data, _ANY_WORKER, _OF_DATA)

    @cached_property
    def _foresight(self) -> Foresight | None:
        bundle = self._read(_POLICY, CUSTODIANS_POLICY)
        return None if bundle is None else Foresight(bundle.policies)

    @cached_property
    def _situations(self) -> list[Situation]:
        lists = {name: found for name, kind in _LISTS.items() if (found := self._read(kind)) is not None}
        roles = (DecidingRole("custodian", each.id, each.jurisdiction) for each in self.roster.custodians)
        return [Situation(role, QuorumFacts.of(self.quorum), self.now, lists) for role in roles]

    def _read[T](self, kind: BulletinKind[T], slot: str = "") -> T | None:
        document = self.documents.get(slot or kind.name)
        if document is not None and isinstance(document.content, Bulletin):
            with suppress(KeyquorumError):  # the inbox refuses to sign such a document
                return kind.read(document.content)
        return None
