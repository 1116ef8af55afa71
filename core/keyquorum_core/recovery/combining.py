"""Makes keys of the answers to a request.

Anyone who has seen the request can write an answer in any custodian's name. So agreement confirms nothing here. Only a
key check or the hash of a part does.
"""

from __future__ import annotations

from collections.abc import Sequence

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.derivation import Combination, Combiner
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.quorum import Quorum
from keyquorum_core.recovery.answer import RecoveryAnswer, RecoveryShare
from keyquorum_core.recovery.items import Item, JobKey, NamedKey, SealedKey, SlotItem
from keyquorum_core.recovery.request import RecoveryRequest


class Keys:
    """The keys that some answers give. Methods raise ``NOT_FOUND`` for an item that the request lacks, ``NO_QUORUM``
    for too few shares, and ``BLAME`` if a quorum's shares do not give the key."""

    def __init__(self, request: RecoveryRequest, one_time_key: RecipientKey, answers: Sequence[RecoveryAnswer]) -> None:
        self._owner = request.cover.owner
        self._numbers = {item.context(self._owner): number for number, item in enumerate(request.items)}
        self._one_time_key = one_time_key
        self._answers = answers
        self.doubted: set[str] = set()
        """The custodians in whose name a share has come that does not fit."""

    def derived(self, item: NamedKey | SlotItem | JobKey, checks: Sequence[bytes]) -> Combination:
        """The key that has one of these key checks. Without any, the key is NOT CONFIRMED, whatever the result says,
        and all shares must agree."""
        shares, problems = self._shares(item)
        combiners: dict[Quorum, Combiner] = {}
        for custodian, share in shares:
            if share.quorum not in combiners:
                first = checks[0] if checks else None
                context = item.context(self._owner)
                combiners[share.quorum] = Combiner(share.quorum, context, first, other_checks=checks[1:])
            combiners[share.quorum].add(custodian, share.values)
        answered = {custodian for custodian, _ in shares}
        for combiner in combiners.values():
            result = combiner.result()
            if result is not None and (checks or (len(combiners) == 1 and answered == set(result.used))):
                self.doubted |= answered.difference(result.used)
                return result
        raise _failure(item, shares, problems)

    def unsealed(self, item: SealedKey) -> bytes:
        """The key in a header. SECRET."""
        shares, problems = self._shares(item)
        header = item.header
        parts: dict[int, bytes] = {}
        for custodian, share in shares:
            right = {index: part for index, part in share.values.items() if header.is_part(index, part)}
            parts |= right
            if len(right) < len(share.values):
                self.doubted.add(custodian)
                problems.append(f"{custodian}: its parts do not have the hashes in the header")
        if len(parts) < len(header.entries):
            raise _failure(item, shares, problems)
        return header.unwrap(parts)

    def _shares(self, item: Item) -> tuple[list[tuple[str, RecoveryShare]], list[str]]:
        """Each share with its custodian, and why the other answers have none."""
        number = self._numbers.get(item.context(self._owner))
        if number is None:
            step = "Give the same files and options as for the request, or make another request."
            raise StateError(Reason.NOT_FOUND, "the request did not ask for this", next_step=step)
        shares = []
        problems = []
        for answer in self._answers:
            custodian = answer.head.custodian
            try:
                share = answer.share(number, self._one_time_key)
            except KeyquorumError as error:
                self.doubted.add(custodian)
                share = error.message
            if isinstance(share, str):
                problems.append(f"{custodian}: {share}")
            else:
                shares.append((custodian, share))
        return shares, problems


def _failure(item: Item, shares: Sequence[tuple[str, RecoveryShare]], problems: Sequence[str]) -> RefusedError:
    place = f"key {item.key_id} epoch {item.epoch}"
    answered = sorted({custodian for custodian, _ in shares})
    actual = "; ".join([f"shares of {', '.join(answered) or 'no custodian'}", *problems])
    quorums = list(dict.fromkeys(share.quorum for _, share in shares))
    if any(quorum.is_qualified(set(answered).intersection(quorum.ids)) for quorum in quorums):
        return RefusedError(
            Reason.BLAME,
            f"the answers do not give the key under {place}: one is wrong, or from another cluster's backup",
            actual=actual,
            next_step="Add the answers of more custodians, or leave one out.",
        )
    return RefusedError(
        Reason.NO_QUORUM,
        f"too few answers have a share of {place}",
        expected=quorums[0].words() if quorums else "a quorum",
        actual=actual,
        next_step="Get more answers, from backups that were made while this epoch existed.",
    )
