"""What a change would do to the keys, data, grants, services and jobs that exist (docs/guides/operator/inbox.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from keyquorum.admin.proposals.effects import Consequence
from keyquorum.admin.proposals.holdings import Holding, Holdings
from keyquorum.admin.proposals.rules import Rules
from keyquorum.admin.status.health import KeyHealth
from keyquorum_core.quorum import Quorum
from keyquorum_core.survival import survival

_HAND_OVER: Final = "First hand it over with `keyquorum identity transfer --to NEW_OWNER`"
_REVOKE: Final = (
    "A grant does not pass to the new owner of the grantee's name. The data's owner first runs `keyquorum grant revoke`"
)
_REWRAP: Final = "When the key has its next epoch, the data's owner runs `keyquorum data migrate`"
_MOVE: Final = {
    "data": _REWRAP,
    "files": _REWRAP,
    "grant": _REWRAP,
    "keys": "When the key has its next epoch, their owner derives new keys, and encrypts its data again",
    "secrets": "When the key has its next epoch, the program that stores them rewraps them, or their owner runs"
    " `keyquorum secret rewrap`",
    "service": f"{_REWRAP}, and so does the service's owner",
    "job": "A job keeps its epoch until it finishes",
}


def consequences(before: Rules, after: Rules, held: Holdings, fingerprints: Mapping[str, str]) -> list[Consequence]:
    """The worst first. ``fingerprints`` are those of the owners' identities, by name."""
    return sorted(_Judge(before, after, held, fingerprints).all(), key=lambda each: not each.breaks)


class _Epoch(NamedTuple):
    """What becomes of an epoch. All are empty if it stays as it is."""

    lost: str = ""
    weaker: str = ""
    needs_backups: str = ""


class _Judge:
    def __init__(self, before: Rules, after: Rules, held: Holdings, fingerprints: Mapping[str, str]) -> None:
        self._before, self._after, self._held = before, after, held
        present = {each.id: each.identity for each in after.roster.custodians}
        self._left = {each.id for each in before.roster.custodians if present.get(each.id) != each.identity}
        # They serve nothing now, and keep their places. New keys take nothing from them that their backups have.
        self._returning = self._left.intersection(present, held.absent)
        self._epochs = {(each.key_id, each.epoch): self._epoch(each) for each in held.keys}
        self._gone = dict(self._owners(fingerprints))
        self._same_policies = before.same_policies(after)

    def all(self) -> Iterator[Consequence]:
        if self._held.unknown:
            # Without an answer, the removal of an owner or a custodian could lose data unnoticed.
            risky = bool(self._left - self._returning or self._gone or self._after.destroyed)
            effect = f"is NOT KNOWN what depends on this change: {self._held.unknown}"
            yield Consequence("unknown", "", "whatever may depend on it", effect, risky)
        if self._returning and self._held.unknown and not any(key.record for key in self._held.keys):
            yield Consequence("key", "", "each epoch", _needs_backups(sorted(self._returning)))
        was, now = (
            rules.reference.upgrade_notice() if rules.reference else "" for rules in (self._before, self._after)
        )
        if now and not was:
            yield Consequence("custodian", "", "every custodian", now)
        for key in self._held.keys:
            yield from self._of_key(key)
        for thing in self._held.things:
            about = thing.kind, thing.id, thing.label
            if broken := next(self._breaks(thing), ""):
                yield Consequence(*about, broken, breaks=True)
            else:
                yield from (Consequence(*about, each) for each in self._affects(thing))

    # -- keys ----------------------------------------------------------------------------------------------------------

    def _epoch(self, key: KeyHealth) -> _Epoch:
        if (key.key_id, key.epoch) in self._after.destroyed:
            return _Epoch(lost="is under the destroyed epoch. It can never be decrypted again")
        if key.record is None or (not self._left and self._before.quorum == self._after.quorum):
            return _Epoch()
        rule, where = key.record.quorum, (key.key_id, key.epoch)
        # A custodian that does not serve now may come back with its seeds.
        holders = [name for name in self._before.quorum.ids if where in self._held.holds.get(name, {where})]
        kept = [name for name in holders if name in rule.ids and name not in self._left]
        was, losses = _losses(rule, holders), _losses(rule, kept)
        names = ", ".join(kept) or "no custodian"
        returning = [name for name in holders if name in self._returning]
        if losses < 0 <= _losses(rule, [*kept, *returning]):
            return _Epoch(needs_backups=_needs_backups(returning))
        if losses < 0 <= was:
            step = "Add the new custodians first, let the owners rewrap and update, and only then remove the old ones"
            return _Epoch(lost=f"is under an epoch that only {names} would hold. That is no quorum. {step}")
        if losses >= 0 and (losses < was or rule != self._after.quorum):
            return _Epoch(weaker=f"stays with {names}, and can lose {losses or 'none'} of them")
        return _Epoch()

    def _of_key(self, key: KeyHealth) -> Iterator[Consequence]:
        found, label = self._epochs[key.key_id, key.epoch], f"key {key.key_id} epoch {key.epoch}"
        if found.lost:  # owners may have files under it that they have not registered
            yield Consequence("key", key.key_id, label, found.lost, breaks=True)
        if found.needs_backups:
            yield Consequence("key", key.key_id, label, found.needs_backups)
        if key.active and key.record and self._before.quorum != self._after.quorum != key.record.quorum:
            effect = "takes no new jobs and no new data until it is renewed for the new custodians"
            if not self._left and key.record.quorum == self._before.quorum and self._before.roster.cluster_id:
                effect = "keeps taking new work under the previous rule until it is renewed, for at most a week"
            yield Consequence("key", key.key_id, f"key {key.key_id}", effect)

    # -- what owners have ----------------------------------------------------------------------------------------------

    def _owners(self, fingerprints: Mapping[str, str]) -> Iterator[tuple[str, str]]:
        """The owners that could no longer act, each with the cause."""
        for member, digest in self._before.members.items():
            role, _, name = member.partition(" ")
            if role == "owner" and self._after.members.get(member) != digest:
                yield name, "gets other keys" if member in self._after.members else "is removed"
        for name, fingerprint in fingerprints.items():
            if self._is_revoked("owner", fingerprint):
                yield name, "is revoked"

    def _is_revoked(self, target: str, subject: str) -> bool:
        was, now = (rules.revocations.find(target, subject) for rules in (self._before, self._after))
        return was is None and now is not None

    def _breaks(self, thing: Holding) -> Iterator[str]:
        before, after = self._before, self._after
        yield from (lost for each in thing.epochs if (lost := self._epochs.get((thing.key_id, each), _Epoch()).lost))
        for name in thing.owners:
            owner = self._held.heirs.get(name, name)
            if owner in self._gone:
                yield f"needs owner {owner}, who {self._gone[owner]}. {_before_leaving(thing, name)}"
        if thing.kind == "job" and self._is_revoked("job", thing.id):
            yield "is revoked"
        if not self._same_policies and (why := after.denial(thing)) and not before.denial(thing):
            yield f"would be refused by the policy: {why}"
        if not before.images.isdisjoint(thing.images) and after.images.isdisjoint(thing.images):
            yield f"needs an image that is no longer accepted: {', '.join(thing.images)}"
        if thing.job is None:
            return
        if before.reference is not None and after.reference is not None:
            for kind in sorted({*thing.job.evidence_types} & {*before.reference.types} - {*after.reference.types}):
                yield f"needs evidence of type {kind}, which is no longer accepted"
        if _has_machine(before, thing.job.regions) and not _has_machine(after, thing.job.regions):
            yield f"would have no machine in its regions: {', '.join(thing.job.regions) or 'any'}"

    def _affects(self, thing: Holding) -> Iterator[str]:
        epochs = (self._epochs.get((thing.key_id, each), _Epoch()) for each in thing.epochs)
        if weaker := next((each.weaker for each in epochs if each.weaker), ""):
            yield f"{weaker}. {_MOVE.get(thing.kind, _MOVE['job'])}"
        for worker in thing.workers:
            member = f"worker {worker}"
            removed = member in self._before.members and member not in self._after.members
            if removed or (worker in self._before.machines and worker not in self._after.machines):
                yield f"runs on {worker} now, and must start again on another machine"


def _needs_backups(returning: Iterable[str]) -> str:
    return f"can be decrypted again only if enough of {', '.join(returning)} were restored from backups that have it"


def _before_leaving(thing: Holding, owner: str) -> str:
    """What to do with a thing before this owner leaves."""
    data_owners = {each.owner for each in thing.data}
    if thing.kind == "grant" and data_owners and owner not in data_owners:
        return _REVOKE
    return _HAND_OVER


def _losses(rule: Quorum, holders: Iterable[str]) -> int:
    return survival(rule, [name for name in holders if name in rule.ids]).losses


def _has_machine(rules: Rules, regions: tuple[str, ...]) -> bool:
    return any(not regions or each.region in regions for each in rules.machines.values())
