"""Refuses coordinators that were replaced, and tells a restored one whether another is running (docs/spec/fencing.md).

Invariant: once a term is on the disk, no call and no message of a lower term reaches the witness or the gate.

This guards against accidents. A coordinator can claim any term, and a fork within one term still raises the alarm.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.keystore.fencing_term import store_term, stored_term
from keyquorum_custodian.node import CustodianNode
from keyquorum_runtime.rpc.fencing import CoordinatorClaim, FencingTerm
from keyquorum_runtime.system.logs import logger

_FOR_ANY_TERM: Final = frozenset(
    f"/keyquorum.v1.{name}"
    for name in ("Custodian/Describe", "Custodian/GetWindow", "Custodian/Release", "LedgerCopies/Newest")
)
"""A replaced coordinator needs these calls to learn of the takeover. Each message of ``Release`` is checked."""


class CoordinatorFence:
    """Use it from the keystore's thread."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node
        self.term = stored_term(node.keystore, node.roster)
        self._streams = Counter[CoordinatorClaim]()
        self._last_caller = ""
        self._calls = 0
        self._calls_before_last_caller = 0

    def screen(self, method: str, context: Any) -> None:
        """Store a call's higher term, or refuse its lower one. Raises ``STORAGE`` and :class:`MalformedError` too."""
        if not method.startswith("/keyquorum."):  # health and reflection
            return
        claim = CoordinatorClaim.of_call(context.invocation_metadata())
        if claim.term is not None and claim.term > self.term:
            store_term(self._node.keystore, self._node.roster, claim.term)
            self.term = claim.term
            logger().info("a coordinator took over", host=claim.term.host, term=claim.term.number)
        if claim.restore_id != self._last_caller:
            self._last_caller = claim.restore_id
            self._calls_before_last_caller = self._calls
        self._calls += 1
        if method not in _FOR_ANY_TERM and (refusal := self.refusal(claim)) is not None:
            raise refusal

    def refusal(self, claim: CoordinatorClaim) -> KeyquorumError | None:
        """None unless this coordinator was replaced."""
        return self.term.refusal() if (claim.term or FencingTerm()) < self.term else None

    @contextmanager
    def using_stream(self, claim: CoordinatorClaim) -> Iterator[None]:
        """Count a release stream that has carried a message. A waiting coordinator sends none."""
        self._streams[claim] += 1
        try:
            yield
        finally:
            self._streams -= Counter([claim])

    def serves_other_than(self, restore_id: str, context: Any) -> bool:
        """Whether a coordinator with other databases is using a stream, and was not replaced."""
        # Release 0.5 can learn of a takeover in no other way.
        if self.term.number and CoordinatorClaim.of_call(context.invocation_metadata()).term is None:
            return True
        return any(other.restore_id != restore_id and not self.refusal(other) for other in self._streams)

    def last_call_of_others(self, restore_id: str) -> int:
        """A number that grows whenever a coordinator with other databases calls."""
        return self._calls_before_last_caller if restore_id == self._last_caller else self._calls
