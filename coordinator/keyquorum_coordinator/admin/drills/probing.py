"""Asks for the canary's key in a drill, as the drill's owner, in the same way as for any owner's request.

Each probe signs a new key request, puts it into the ledger and asks all custodians. The shares are verified, opened and
combined with the code that owners use. The key itself never leaves this module; callers can only compare it.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field

from keyquorum_coordinator.jobs.admission import AdmittedRequest, admit_key_request
from keyquorum_coordinator.jobs.releasing.releases import ReleaseRunner
from keyquorum_coordinator.jobs.stored.ledger_entries import denial_of_release
from keyquorum_coordinator.ledger.outbox import Outbox
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.entries.types import custodian_decision_point
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.operators.roster import Roster
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.key_request import KeyRequest, key_subject, sign_key_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_runtime.caller.answers import share_in
from keyquorum_runtime.rpc.errors import from_status

LIFETIME = 600
SKEW = 120
_PURPOSE = "data"
_NAME = "drill"
_DENIALS = (Reason.POLICY, Reason.APPROVAL)


class Derived:
    """A canary's key in one epoch. It can be compared, but not read."""

    __slots__ = ("_root", "key_check")

    def __init__(self, root: bytes, key_check: bytes) -> None:
        self._root = root
        self.key_check = key_check

    def same(self, other: Derived | None) -> bool:
        return other is not None and hmac.compare_digest(self._root, other._root)

    def __repr__(self) -> str:
        return f"Derived({self.key_check.hex()})"


@dataclass(frozen=True, slots=True)
class CanaryProbe:
    """The result of one probe.

    ``served`` has the custodians with valid shares, and the milliseconds until each answered. ``failed`` has the
    others' errors. ``blamed`` has the custodians whose shares contradict the rest. ``quorum_ms`` is the time until the
    key was known."""

    epoch: int
    key: Derived | None
    quorum_ms: int | None
    blamed: tuple[str, ...] = ()
    served: Mapping[str, int] = field(default_factory=dict)
    failed: Mapping[str, KeyquorumError] = field(default_factory=dict)

    def words(self) -> str:
        """The result as text: which custodians served, and why the others did not."""
        parts = [f"shares from {', '.join(sorted(self.served)) or 'no custodian'}"]
        parts += [f"{name}: {error.reason}" for name, error in sorted(self.failed.items())]
        if self.blamed:
            parts.append(f"wrong shares from {', '.join(self.blamed)}")
        return "; ".join(parts)


class Prober:
    """Runs probes. ``decide`` is the coordinator's own policy, which raises for a request that it denies.

    A drill keeps the first of ``classifications`` with which any custodian serves it. So a custodian whose policy
    differs from the others' still fails the drill."""

    def __init__(
        self,
        keys: LoadedKeys,
        roster: Roster,
        quorum: Quorum,
        releases: ReleaseRunner,
        outbox: Outbox,
        decide: Callable[[JobFacts], CedarDecision],
        classifications: Callable[[], list[str]],
        clock: Callable[[], float],
    ) -> None:
        self._keys = keys
        self._roster = roster
        self._quorum = quorum
        self._releases = releases
        self._outbox = outbox
        self._decide = decide
        self._classifications = classifications
        self.classification = ""
        self._clock = clock

    async def probe(self, key_id: str, epoch: int, known: Derived | None = None) -> CanaryProbe:
        """Ask all custodians, and wait for all answers up to the deadline of releases.

        ``known`` is the key from an earlier probe, whose key check shows whether this one is right. Raises the errors
        of the ledger and of the coordinator's own policy. Custodians' refusals are in the result."""
        if self.classification:
            return await self._ask(key_id, epoch, known, self.classification)
        refused: list[CanaryProbe] = []
        denials: list[KeyquorumError] = []
        for classification in await asyncio.to_thread(self._classifications):
            try:
                probe = await self._ask(key_id, epoch, known, classification)
            except KeyquorumError as error:
                if error.reason not in _DENIALS:
                    raise
                denials.append(error)
                continue
            if probe.served:
                self.classification = classification
                return probe
            if not any(error.reason in _DENIALS for error in probe.failed.values()):
                return probe
            refused.append(probe)
        if refused:
            return refused[0]
        raise denials[-1]

    async def _ask(self, key_id: str, epoch: int, known: Derived | None, classification: str) -> CanaryProbe:
        request = self._request(key_id, epoch, classification)
        envelope = await asyncio.to_thread(sign_key_request, request, self._keys.identity)
        admitted = await asyncio.to_thread(
            admit_key_request,
            envelope,
            self._keys.name,
            int(self._clock()),
            _Whatever(),
            self._decide,
        )
        await self._outbox.write(admitted.leaf, admitted.job_id)
        subject = bytes.fromhex(admitted.payload_sha256)
        binding = JobBinding(
            admitted.job_id, subject, key_id, epoch, request.purpose, key_subject(request.owner, request.name)
        )
        answers = Answers(
            binding,
            self._roster,
            self._quorum,
            self._keys.recipient,
            "owner",
            clock=self._clock,
            key_check=None if known is None else known.key_check,
        )
        answers.ask()
        return await self._gather(admitted, answers, epoch)

    async def _gather(self, admitted: AdmittedRequest, answers: Answers, epoch: int) -> CanaryProbe:
        started = time.monotonic()
        arrived: dict[str, int] = {}
        failed: dict[str, KeyquorumError] = {}
        quorum_ms: int | None = None
        intent = b""
        try:
            async with aclosing(self._releases.of_key(admitted)) as stream:
                async for shown, arrival in stream:
                    elapsed = round((time.monotonic() - started) * 1000)
                    intent = shown.leaf
                    answers.take_entry(shown.leaf, shown.proof)
                    if arrival.answer.WhichOneof("outcome") != "share":
                        failed[arrival.custodian] = from_status(arrival.answer.refusal)
                        continue
                    answers.take(share_in(arrival.answer, arrival.custodian), arrival.window_statement)
                    if arrival.custodian in answers.answered:
                        arrived[arrival.custodian] = elapsed
                    if quorum_ms is None and answers.combination(confirmed=False) is not None:
                        quorum_ms = elapsed
        except KeyquorumError:
            if not failed and not arrived:
                raise
        await self.record_refusals(admitted.request, intent, failed)
        failed |= answers.rejected
        found = answers.combination(confirmed=False)
        key = None if found is None else Derived(found.key.root, found.key.key_check)
        blamed = found.blamed if found is not None else answers.blamed
        return CanaryProbe(epoch, key, quorum_ms if key is not None else None, tuple(blamed), arrived, failed)

    async def record_refusals(
        self, document: Manifest | KeyRequest, intent: bytes, errors: Mapping[str, KeyquorumError]
    ) -> None:
        """Enter custodians' refusals in the ledger. Without them, the leaf ``intent`` would count as a release."""
        for name, error in errors.items():
            if not isinstance(error, UnavailableError):
                leaf, seat, now = ReleaseEntry.parse(intent), custodian_decision_point(name), int(self._clock())
                denial = denial_of_release(document, leaf.manifest_sha256, leaf.job_id, intent, seat, error, now)
                await self._outbox.write(denial, denial.intent_sha256, seat)

    def _request(self, key_id: str, epoch: int, classification: str) -> KeyRequest:
        now = int(self._clock())
        return KeyRequest(
            key_id=key_id,
            epoch=epoch,
            purpose=_PURPOSE,
            name=_NAME,
            classification=classification,
            export_control="",
            owner=self._keys.name,
            owner_identity=self._keys.identity.public,
            owner_hpke=self._keys.recipient.public,
            not_before=now - SKEW,
            not_after=now + LIFETIME,
            issued_at=now,
            nonce=secrets.token_hex(16),
        )


class _Whatever:
    """Accepts every key epoch, because a drill must show how custodians answer, and not what the coordinator knows."""

    def state(self, key_id: str, epoch: int) -> str:
        return "active"

    def all(self) -> tuple[tuple[str, int], ...]:
        return ()
