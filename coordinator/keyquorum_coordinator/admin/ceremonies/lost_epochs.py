"""Finds the epochs that the ledger has decided, and whose seeds the custodians have lost or erased.

Clients refuse a list of keys without the lost ones (docs/spec/ceremony.md, "The ledger"). No keystore has their
certificates, so these come from the ledger.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Container, Mapping, Sequence
from contextlib import aclosing

from google.protobuf.message import DecodeError

from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.ceremony.make import MAX_CERTIFICATE
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.changes.epochs import epoch_topic, key_topic
from keyquorum_core.changes.real_epochs import has_erased
from keyquorum_core.changes.statement import MAX_ASKED, LedgerStatement, Question
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1.changes_pb2 import EpochList


class LostEpochs:
    """Asks the custodians for signed statements, and believes only a quorum."""

    def __init__(self, fanout: Fanout, changes: ChangeRecorder) -> None:
        self._fanout = fanout
        self._changes = changes
        self._lacking: dict[str, frozenset[str]] = {}
        """The names ``KEY/EPOCH`` in the last lists, by each list's digest. Custodians do not send these again."""

    async def find(self, known: Container[tuple[str, int]]) -> dict[str, set[int]] | None:
        """The epochs of each key that a quorum lacks, except the ``known`` ones. None if no quorum has answered."""
        question = Question(secrets.token_hex(16), status=True, known_lists=tuple(sorted(self._lacking)))
        answer = await self._changes.ask(question)
        statements = await asyncio.to_thread(self._changes.verified, question, answer)
        if not self._fanout.quorum.is_qualified(statements.current):
            return None
        found: dict[str, set[int]] = {}
        for name in await asyncio.to_thread(self._agreed, statements.current, answer.contents):
            key_id, _, number = name.rpartition("/")
            if (key_id, int(number)) not in known:
                found.setdefault(key_id, set()).add(int(number))
        return found

    def _agreed(self, statements: Mapping[str, LedgerStatement], attachments: Mapping[str, bytes]) -> list[str]:
        lists = {}
        for digest in {each.epochs for each in statements.values()}:
            if digest in self._lacking:
                lists[digest] = self._lacking[digest]
            elif digest in attachments:
                lists[digest] = _read_lacking(attachments[digest])
        self._lacking = lists
        naming: dict[str, list[str]] = defaultdict(list)
        for custodian, statement in statements.items():
            for name in lists.get(statement.epochs, ()):
                naming[name].append(custodian)
        # A liar could name an erased epoch, or thousands that never existed.
        return [name for name, custodians in naming.items() if self._fanout.quorum.is_qualified(custodians)]

    async def erased(self, epochs: Sequence[tuple[str, int]]) -> AsyncIterator[tuple[str, int]]:
        """Those of the epochs whose erasure a quorum states as decided, and as not stopped by a lost notice."""
        for at in range(0, len(epochs), MAX_ASKED):
            asked = {epoch_topic(*where).tag: where for where in epochs[at : at + MAX_ASKED]}
            question = Question(secrets.token_hex(16), topics=tuple(sorted(asked)))
            statements = await asyncio.to_thread(self._changes.verified, question, await self._changes.ask(question))
            for tag, where in asked.items():
                stating = [name for name, each in statements.current.items() if has_erased(each.topic(tag))]
                if self._fanout.quorum.is_qualified(stating):
                    yield where

    async def is_erased(self, key_id: str, epoch: int) -> bool:
        """As :meth:`erased`, but a denial needs a quorum too. Raises ``NO_QUORUM``."""
        tag = epoch_topic(key_id, epoch).tag
        question = Question(secrets.token_hex(16), topics=(tag,))
        answer = await self._changes.ask(question, urgent=True)
        statements = await asyncio.to_thread(self._changes.verified, question, answer)
        return statements.agreed("whether the epoch is erased", lambda each: has_erased(each.topic(tag)))

    async def certificates(self, key_id: str, numbers: Collection[int]) -> AsyncIterator[bytes]:
        """The decided certificates of these epochs, the newest first. Raises ``NO_QUORUM`` and ``UNAVAILABLE``."""
        topic = key_topic(key_id)
        question = Question(secrets.token_hex(16), topics=(topic.tag,))
        statements = await asyncio.to_thread(self._changes.verified, question, await self._changes.ask(question))
        # A void certificate can have valid signatures too. So start at the decided one: each names the one before.
        newest = statements.committed(topic)
        digest, span = newest.digest, topic.read(newest)
        # Of imported epochs, the ledger has only the digests.
        wanted = {each for each in numbers if span.first <= each <= span.last}
        while wanted:
            envelope, plan = await self._certificate(digest)
            if plan.epoch in wanted:
                yield envelope
            wanted = {each for each in wanted if each < plan.epoch}
            digest = plan.certificate

    async def _certificate(self, digest: str) -> tuple[bytes, CeremonyPlan]:
        async with aclosing(self._changes.contents.candidates(digest)) as candidates:
            async for content in candidates:
                try:
                    envelope = await asyncio.to_thread(compact, content, MAX_CERTIFICATE)
                    plan = (await asyncio.to_thread(peek_certificate, envelope)).plan
                    row = await self._changes.contents.find(plan.roster_digest)
                    roster = self._fanout.roster if row is None else await asyncio.to_thread(peek_roster, row.content)
                    # A liar could send or offer the right payload with false signatures.
                    await asyncio.to_thread(open_certificate, envelope, [roster])
                except KeyquorumError:
                    continue
                return envelope, plan
        raise UnavailableError(
            Reason.UNAVAILABLE,
            "no reachable custodian has a valid copy of a committed certificate",
            expected=f"a certificate with digest {digest}",
        )


def _read_lacking(data: bytes) -> frozenset[str]:
    try:
        return frozenset(EpochList.FromString(data).lacking[:MAX_EPOCHS])
    except DecodeError:
        return frozenset()
