"""Combines the custodians' answers to a request for slots (docs/spec/small-ciphertext.md).

Answers are compared as wholes, by the digests of their columns. That loses nothing, because honest custodians agree in
every slot. So the rules for one key decide who agrees, who is blamed, and whether the keys are confirmed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.derivation import CONTRIBUTION_SIZE, Combination, key_check, purpose_key, root
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.shared_fields import DATA_PURPOSE
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.answers import MAY_PASS, Answers
from keyquorum_core.release.ciphertext import SlotKey
from keyquorum_core.release.key_request import KeyRequest, SignedRequest
from keyquorum_core.release.protocol import CustodianAnswer, share_info
from keyquorum_core.release.slots import decode_columns, digests


class SlotAnswers(Answers):
    """Collects answers until they give the keys with the ``wanted`` headers. If none are wanted, the slots are new, and
    it collects until their keys are confirmed."""

    WHAT = "the keys"

    def __init__(
        self,
        request: KeyRequest,
        roster: Roster,
        quorum: Quorum,
        recipient: RecipientKey,
        *,
        clock: Callable[[], float],
        wanted: Collection[bytes] = (),
    ) -> None:
        self.binding = SignedRequest(request, request.payload()).binding()
        super().__init__(self.binding, roster, quorum, recipient, "owner", clock=clock)
        self._request = request
        self._wanted = frozenset(wanted)
        self._columns: dict[str, dict[int, bytes]] = {}
        self._keys: dict[tuple[str, ...], list[SlotKey]] = {}
        self.needed_approvals = False
        """Whether the coordinator has reported that people must approve the request."""

    def take_refusal(self, custodian: str, error: KeyquorumError) -> None:
        self.needed_approvals |= error.reason is Reason.APPROVAL
        super().take_refusal(custodian, error)

    def _count(self, answer: CustodianAnswer, leaf_hash: bytes) -> bool:
        name = answer.custodian
        try:
            plaintext = self._recipient.open(answer.sealed, share_info(leaf_hash, name, self._recipient.public))
            self._columns[name] = decode_columns(plaintext, self._quorum.indices_of(name), self._request.slot_count)
        except KeyquorumError as error:
            # The custodian signed exactly this ciphertext, so the error is its own.
            self._combiner.reject(name, f"{error.reason}: {error.message}")
        else:
            self._combiner.add(name, digests(self._columns[name]))
        return True

    def combination(self, *, confirmed: bool) -> Combination | None:
        """Who agrees. Its ``key`` is made of digests, and protects nothing."""
        found = self._combiner.result()
        if found is None or not confirmed or self.is_certain(found):
            return found
        return found if self._wanted and len(self.wanted_keys(found)) == len(self._wanted) else None

    def is_certain(self, found: Combination) -> bool:
        """Whether new data may depend on these keys.

        Some rules never confirm a key. If all custodians agree there, a wrong key needs a lie of all holders of one
        seed, and they could as well withhold the right key.
        """
        return found.confirmed or set(found.used) == set(self.committee)

    def new_keys(self, found: Combination) -> list[SlotKey] | None:
        """The key of each slot, in order. None if they are not certain."""
        # Custodians could lie once. The ciphertexts would never open again.
        if not self.is_certain(found):
            return None
        return self._derive(found.used)

    def wanted_keys(self, found: Combination) -> dict[bytes, SlotKey]:
        """The wanted keys that any agreeing set gives, by header. A header contains the key check."""
        keys: dict[bytes, SlotKey] = {}
        # Liars can give several sets the same XOR of digests, so that value cannot identify a set.
        for which in found.agreeing:
            if len(keys) < len(self._wanted):
                keys |= {each.header: each for each in self._derive(which) if each.header in self._wanted}
        return keys

    def _derive(self, which: tuple[str, ...]) -> list[SlotKey]:
        """The keys of one agreeing set."""
        if which in self._keys:
            return self._keys[which]
        columns: dict[int, bytes] = {}
        for name in which:
            columns |= self._columns[name]
        total = 0
        for index in range(self._quorum.seed_count):
            total ^= int.from_bytes(columns[index], "big")
        request, slots, size = self._request, self._request.slot_ids(), CONTRIBUTION_SIZE
        joined, scope, keys = total.to_bytes(size * len(slots), "big"), request.scope.digest, []
        for at, (slot, context) in enumerate(zip(slots, request.scope.contexts(request.epoch, slots), strict=True)):
            secret = root({0: joined[at * size : (at + 1) * size]}, context)
            key = purpose_key(secret, context, DATA_PURPOSE)
            keys.append(SlotKey(scope, request.epoch, slot, key_check(secret, context), key))
        self._keys[which] = keys
        return keys

    def failure(self) -> KeyquorumError:
        """If so many refused for good that no quorum is left, the error has their reason, whoever else is away."""
        error = super().failure()
        final = {name: each for name, each in self.refused.items() if each.reason not in MAY_PASS}
        if not final or self._quorum.is_qualified(set(self.committee) - set(final)):
            return error
        ((reason, _),) = Counter(final[name].reason for name in sorted(final)).most_common(1)
        if reason is error.reason:
            return error
        first = next(each for each in final.values() if each.reason is reason)
        return RefusedError(
            reason,
            f"refused by {', '.join(sorted(final))}, so no quorum is left: {first.message}",
            expected=first.expected,
            actual=first.actual,
            next_step=first.next_step,
            details=error.details,
        )
