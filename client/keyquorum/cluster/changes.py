"""Enters changes in the ledger, and reads what is in force from the custodians' statements (docs/spec/changes.md).

The coordinator only carries the questions and answers. Nothing here believes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.profile import Profile
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation, LedgerStatements, StatedChange
from keyquorum_core.changes.epochs import EPOCH
from keyquorum_core.changes.statement import LOSS, Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.ledger.log_keys import log_name
from keyquorum_core.operators.roster import peek_roster, require_in_date
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import UnverifiedValue, shown, to_verify

_RETRIES: Final = 4
"""Seconds between attempts while custodians disagree: a change may be on its way to some of them."""
_OF_PRESENT_OWNERS: Final = "withdrawal", "approval", "cipher", "delegations"
"""With an earlier key file, these changes would be valid, and leave all of the present identity as it is."""
_NAMED: Final = 3
_LOG = logging.getLogger("keyquorum")


@dataclass(frozen=True, slots=True)
class Reading:
    """The valid statements for one question, and the envelopes that came with them."""

    statements: LedgerStatements
    _contents: Mapping[str, bytes]
    subjects: Sequence[bytes] = ()
    """For a status: the stored subjects that the coordinator lists, NOT VERIFIED."""
    team: bytes = b""
    """For a delegate's question about an owner: that owner's public identity, NOT VERIFIED."""
    stopped_jobs: Sequence[str] = ()
    """For an entered change: the jobs that it ended or took from their worker, NOT VERIFIED."""

    @property
    def attachments(self) -> Mapping[str, bytes]:
        """What the statements name by its digest, NOT VERIFIED."""
        return self._contents

    def content(self, stated: StatedChange) -> bytes:
        """The envelope whose payload has the stated digest. Raises :class:`RefusedError` (``DIGEST``)."""
        from keyquorum_core.changes.rules import name_of

        content = self._contents.get(stated.digest, b"")
        if not content or name_of(content).digest != stated.digest:
            raise RefusedError(
                Reason.DIGEST,
                "the coordinator did not send the change that the custodians name",
                expected=stated.digest,
                next_step="Try again. If this repeats, tell the coordinator's admin.",
            )
        return content


class ClusterChanges:
    """The changes of a cluster whose roster has a ``cluster_id``."""

    def __init__(self, connection: ClientConnection, profile: Profile, after: str = "") -> None:
        self._connection = connection
        self._profile = profile
        self._after = after
        self._reported: set[str] = set()
        """The undecided changes, and the topics with lost ones, of which the caller has been told."""
        self._stub = ChangesStub(connection.channel)

    def after(self, digest: str) -> ClusterChanges:
        """The same changes, but :meth:`read` counts only custodians that state this change as decided.

        So no stale or forked quorum can hide what the ledger has before it."""
        return type(self)(self._connection, self._profile, digest)

    def mark_reported(self, digests: Iterable[str]) -> None:
        """Do not warn that these changes are undecided. The caller must show their outcomes."""
        self._reported.update(digests)

    @property
    def _file(self) -> Path:
        # Each log has its own history, because the operators can sign a roster that abandons a log.
        log = self._profile.roster.log_key
        # So has a cluster that was restored from backups alone: its admins have vouched for what is left.
        loss = self._profile.last_total_loss()
        name = "" if log is None else log_name(log)[:16]
        return self._profile.state_dir / (f"history-{name}-{loss[:16]}" if loss else f"history-{name}")

    async def ask(
        self, topics: Iterable[Topic] = (), changes: Iterable[str] = (), *, contents: bool = False, warns: bool = True
    ) -> Reading:
        """Ask every custodian once, about these topics and the changes with these digests.

        It warns of a change that only a fork may have. Only a caller that shows that change's outcome, or uses
        decided changes alone, may turn off ``warns``."""
        topics = tuple(topics)
        question = self._question(topics, changes)
        request = pb.StateRequest(question=question_message(question), contents=contents)
        reading = await self._reading(question, await self._connection.unary(self._stub.State, request))
        if warns:
            self._warn_of_pending(reading.statements, topics)
            self._warn_of_left_out(reading.statements, topics)
        return reading

    async def about_keys(
        self, topics: Iterable[Topic], changes: Iterable[str], keys: Iterable[str], *, quorum_only: bool = False
    ) -> LedgerStatements:
        """As :meth:`ask`, and also about the epochs of keys that are older than the ledger's say.

        With ``quorum_only``, the coordinator asks just enough custodians. Ask again if they do not agree."""
        topics = tuple(topics)
        question = replace(self._question(topics, changes), keys=tuple(sorted(set(keys))))
        request = pb.StateRequest(question=question_message(question), quorum_only=quorum_only)
        reading = await self._reading(question, await self._connection.unary(self._stub.State, request))
        # Every data notice is a change of its epoch's topic, but only an erasure would change what the caller sees.
        decisive = (topic for topic in topics if topic.kind != EPOCH or _has_pending_value(reading.statements, topic))
        self._warn_of_pending(reading.statements, decisive)
        return reading.statements

    async def about_all_keys(self, topics: Iterable[Topic], changes: Iterable[str], keys: Iterable[str]) -> Reading:
        """As :meth:`about_keys` with ``quorum_only``, and also for the custodians' lists of epochs."""
        question = replace(self._question(topics, changes), keys=tuple(sorted(set(keys))), status=True)
        request = pb.StateRequest(question=question_message(question), quorum_only=True)
        return await self._reading(question, await self._connection.unary(self._stub.State, request))

    async def about_subject(self, subject: str) -> LedgerStatements:
        """Ask every custodian which subjects of revocations ``TARGET TEXT`` means. For operators."""
        question = replace(self._question((), ()), subject=subject)
        request = pb.StateRequest(question=question_message(question))
        return (await self._reading(question, await self._connection.unary(self._stub.State, request))).statements

    async def about_owner(self, name: str) -> Reading:
        """Ask every custodian which identity has this name."""
        question = replace(self._question((), ()), owner=name)
        request = pb.StateRequest(question=question_message(question))
        reading = await self._reading(question, await self._connection.unary(self._stub.State, request))
        _warn_of_doubted_owner(reading.statements, name)
        return reading

    async def status(self, known_lists: Iterable[str], *, patient: bool, outlook: bool = True) -> Reading:
        """Ask every custodian for its description, its list of epochs and, unless told not to, its outlook."""
        question = replace(self._question((), ()), status=True, outlook=outlook, known_lists=tuple(sorted(known_lists)))
        request = pb.StateRequest(question=question_message(question))
        return await self._reading(question, await self._connection.unary(self._stub.State, request, patient=patient))

    async def approval_requests(self) -> list[bytes]:
        """The requests for approvals that the coordinator shows to this owner, NOT VERIFIED."""
        answer = await self._connection.unary(self._stub.State, pb.StateRequest(approval_requests=True))
        return list(to_verify(answer).contents.values())

    async def read(self, topics: Iterable[Topic], *, contents: bool = False) -> Reading:
        """:meth:`ask` until a quorum agrees on the newest change of each topic. Raises ``NO_QUORUM``."""
        topics = tuple(topics)
        backoff = Backoff(retries=_RETRIES, first=0.05, factor=3.5, longest=1.0)
        while True:
            reading = await self.ask(topics, [self._after] if self._after else (), contents=contents)
            if self._after:
                _count_only_after(reading.statements, self._after)
            try:
                reading.statements.agreed("what is in force", lambda each: each.cluster_id)
                for topic in topics:
                    reading.statements.newest(topic)
                # A liar could side with another honest custodian in each topic, and show a state that never existed.
                reading.statements.agreed("what is in force", lambda each: tuple(one.newest for one in each.topics))
            except KeyquorumError:
                if not await backoff.wait():
                    raise
            else:
                return reading

    async def enter(self, content: bytes, *, restricts: bool = False) -> Confirmation:
        """Have a signed change entered, and return what became of it. This may be repeated. Commands use a ``Report``.

        If this raises an error, the change may be in force all the same. So the envelope stays in the profile's
        ``state_dir`` until its outcome is known.
        """
        _, found, _ = await self._enter(content, (), restricts=restricts)
        return found

    async def hand_in(self, content: bytes, topics: Sequence[Topic], *, restricts: bool) -> tuple[str, Reading]:
        """As :meth:`enter`, but returns the change's digest, and the statements about it and about these topics."""
        digest, _, reading = await self._enter(content, topics, restricts=restricts)
        return digest, reading

    async def _enter(
        self, content: bytes, topics: Sequence[Topic], *, restricts: bool
    ) -> tuple[str, Confirmation, Reading]:
        from keyquorum_core.operators.bulletin import peek_bulletin

        change, stopped = await asyncio.to_thread(peek_bulletin, content), list[str]()
        kept = self._file.with_name("unconfirmed") / f"{change.kind}-{hashlib.sha256(content).hexdigest()[:16]}.json"
        self._reported.add(change.digest)  # by its outcome
        owner = str(change.body["owner"]) if change.kind in _OF_PRESENT_OWNERS else ""
        # If some custodians lack a restriction, it matters whether it is decided.
        for waits in (False, True) if restricts else (True,):
            question = replace(self._question(topics, [change.digest]), owner=owner)
            request = pb.EnterChangeRequest(content=content, question=question_message(question), restricts=not waits)
            try:
                answer = await self._connection.unary(self._stub.Enter, request, timeout=60)
                reading = await self._reading(question, answer)
            except KeyquorumError:
                _keep(kept, content)
                raise
            stopped += shown(answer).stopped_jobs
            found = reading.statements.confirmation(change.digest, restricts=restricts, last_moment=change.last_moment)
            if found.outcome is not ChangeOutcome.UNKNOWN:
                with contextlib.suppress(OSError):
                    kept.unlink()
                break
        else:
            _keep(kept, content)
        if owner:
            _require_present(reading.statements, change.kind, content)
        return change.digest, found, replace(reading, stopped_jobs=stopped)

    def early_question(self) -> Question:
        """A question that goes with an order, before the digest of its outcome is known. See :meth:`in_force`."""
        return self._question((), ())

    async def in_force(self, early: Question, digest: str, statements: UnverifiedValue[pb.StateResponse]) -> bool:
        """Whether all custodians state that this change is in force, in answer to an :meth:`early_question`."""
        reading = await self._reading(replace(early, changes=(digest,)), statements)
        return reading.statements.confirmation(digest).outcome is ChangeOutcome.IN_FORCE

    def _warn_of_pending(self, statements: LedgerStatements, topics: Iterable[Topic]) -> None:
        doubted: dict[str, Topic] = {}
        for topic in topics:
            for digest in _undecided(statements, topic):
                doubted.setdefault(digest, topic)
        if new := [f"{each.kind} {each.name}".strip() for key, each in doubted.items() if key not in self._reported]:
            self._reported.update(doubted)
            _LOG.warning(
                "warning: a custodian states a change that is not committed yet, and may never take effect (%s%s)."
                " What you see can depend on it. If this repeats although no custodian is offline or waits"
                " for its admin, its signer must make it again",
                ", ".join(new[:_NAMED]),
                f" and {len(new) - _NAMED} more" if len(new) > _NAMED else "",
            )

    def _warn_of_left_out(self, statements: LedgerStatements, topics: Sequence[Topic]) -> None:
        # Custodians state missing history in the form of a kept change.
        left_out = next((topic for topic in topics if topic != LOSS and statements.is_left_out(topic)), None)
        # A liar could state the bare tag as the digest of an undecided change.
        if left_out is not None and (key := f"lost {left_out.tag}") not in self._reported:
            self._reported.add(key)
            _LOG.warning(
                "warning: a custodian says that the successor ledger has left out a change of %s. If so, its"
                " signer must repeat it, because a new change builds on the older value",
                f"{left_out.kind} {left_out.name}".strip(),
            )

    def _question(self, topics: Iterable[Topic], changes: Iterable[str]) -> Question:
        tags = sorted({each.tag for each in topics})
        return Question(secrets.token_hex(16), tuple(tags), tuple(sorted(set(changes))), self._history())

    async def _reading(self, question: Question, claimed: UnverifiedValue[pb.StateResponse]) -> Reading:
        if version := self._profile.gap_after():  # keys that were made under the skipped rosters need them
            with contextlib.suppress(KeyquorumError):
                sent = await self._connection.unary(self._stub.State, pb.StateRequest(rosters_after=version))
                self._profile.fill_gap(list(to_verify(sent).contents.values()))
        answer = to_verify(claimed)
        statements = await self._verify(question, answer)
        if self._profile.roster_sources and self._has_unknown_signers(statements, answer):
            for source in self._profile.roster_sources:
                await asyncio.to_thread(source)
            statements = await self._verify(question, answer)
        if (present := statements.other_roster()) and present not in self._profile.earlier:
            await self._follow(present)
            statements = await self._verify(question, answer)
        # The coordinator could hide all later rosters, and answer with the stolen keys of this one.
        require_in_date(self._profile.roster, max(int(self._connection.clock()), self._profile.roster.issued_at))
        with contextlib.suppress(KeyquorumError):
            history = statements.agreed("the history", lambda each: each.history)
            # A custodian can know the caller's history without knowing that it is decided. Its own is older then.
            if history != question.history and statements.agreed("the history", lambda each: each.knows_decided):
                self._advance_history(question.history, history)
        return Reading(statements, dict(answer.contents), answer.subjects, answer.team)

    def _has_unknown_signers(self, statements: LedgerStatements, answer: pb.StateResponse) -> bool:
        """Whether so many custodians may have new keys that the others cannot lead to their roster."""
        known = statements.valid.keys() | statements.under_any_roster.keys()
        return not known.issuperset(answer.statements) and not self._profile.quorum.is_qualified(known)

    async def _verify(self, question: Question, answer: pb.StateResponse) -> LedgerStatements:
        envelopes, problems = dict(answer.statements), dict(answer.problems)
        while True:
            roster = self._profile.roster
            statements = await asyncio.to_thread(LedgerStatements, roster, question, envelopes, problems)
            # The coordinator could hold an answer of stolen keys until another call or process pins the next roster.
            self._profile.follow_file()
            if roster is self._profile.roster:
                return statements

    def _advance_history(self, asked_with: str, stated: str) -> None:
        # The coordinator could delay an answer until another call has stored a later history.
        if self._history() == asked_with:
            _keep(self._file, stated.encode())

    async def _follow(self, present: str) -> None:
        """Pin the roster that a quorum of the pinned one states. The operators' signatures must lead to it."""
        request = pb.StateRequest(rosters_after=self._profile.roster.version)
        offered, chain = to_verify(await self._connection.unary(self._stub.State, request)).contents, list[bytes]()
        if present in self._profile.earlier:  # another call has gone further meanwhile
            return
        while present != self._profile.roster.digest:
            envelope = offered.get(present, b"")
            # The coordinator could send another successor, which former operators have signed.
            if not envelope or (roster := peek_roster(envelope)).digest != present:
                raise RefusedError(
                    Reason.ROSTER,
                    "the custodians use a newer roster, and the coordinator does not send one that follows yours",
                    next_step="Get the newer rosters from an operator, and run `keyquorum roster follow`. If one has"
                    f" your profile's version, {self._profile.roster.version}, two rosters of one version were signed,"
                    " and that needs `--decided` (docs/guides/problems/changes.md).",
                )
            chain.append(envelope)
            present = roster.previous
        if chain:
            self._profile.advance(chain[::-1])

    def _history(self) -> str:
        """The last decided history that this profile saw. Custodians that lack it do not count."""
        try:
            found = self._file.read_text("ascii")
        except (OSError, ValueError):
            return ""
        return found if SHA256_HEX.fullmatch(found) else ""


def _require_present(statements: LedgerStatements, kind: str, content: bytes) -> None:
    from keyquorum_core.changes.owners import KINDS

    value = KINDS[kind].of(content)
    own = (value.signer or value.identity).fingerprint
    is_disputed = any(each.owner_fingerprint not in ("", own) for each in statements.valid.values())
    if is_disputed and not statements.reached(lambda each: each.owner_fingerprint == own):
        raise RefusedError(
            Reason.UNKNOWN_OWNER,
            f"custodians know another identity as {value.owner}, so this change does not count for that one",
            next_step=f"Repeat the command with the present key file of {value.owner}.",
        )


def _count_only_after(statements: LedgerStatements, digest: str) -> None:
    for name, each in list(statements.current.items()):
        if digest not in each.decided:
            del statements.current[name]
            statements.problems[name] = "it does not state the command's change as committed"


def is_certain(statements: LedgerStatements, topic: Topic) -> bool:
    """Whether no custodian states a change of this topic that only a fork may have."""
    return not _undecided(statements, topic)


def still_waits(statements: LedgerStatements, digest: str, what: str) -> bool:
    """For a question about a change that is in the ledger, and about its mark ``waiting``. Raises ``NO_QUORUM``."""
    from keyquorum_core.changes import waiting

    tag = waiting.topic(digest).tag
    # A custodian that lacks the change, or has seen the end of its period, does not list it either.
    has, waits, _ = statements.agreed(
        what, lambda each: (digest in each.applied, digest in each.waiting, each.topic(tag).newest_means)
    )
    return waits or not has


def _undecided(statements: LedgerStatements, topic: Topic) -> list[str]:
    """The changes that a custodian calls undecided, unless all custodians have them or a quorum has decided them.

    One custodian is enough. A liar could agree with the main log on the topic, and with a fork on another member."""
    tag = topic.tag
    states = [each.topic(tag) for each in statements.current.values()]
    if not statements.problems and len({each.newest for each in states}) == 1:
        return []
    found = {each.newest for each in states if each.newest != each.decided}
    if found:
        with contextlib.suppress(UnavailableError):
            found.discard(statements.committed(topic).digest)
    return sorted(found)


def _has_pending_value(statements: LedgerStatements, topic: Topic) -> bool:
    states = (statement.topic(topic.tag) for statement in statements.current.values())
    return any(state.newest_means != state.decided_means for state in states)


def _warn_of_doubted_owner(statements: LedgerStatements, name: str) -> None:
    """If a quorum states no identity for a name, only a fork may have its revocation or removal."""
    is_doubted = statements.problems or any(each.owner_fingerprint for each in statements.valid.values())
    if is_doubted and statements.reached(lambda each: not each.owner_fingerprint):
        _LOG.warning("warning: not all custodians confirm that %s has no identity. It may still work", name)


def _keep(path: Path, data: bytes) -> None:
    """A profile may be read-only. The client then works without this memory."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        atomic.replace_file(path, data)
    except (OSError, KeyquorumError) as error:
        _LOG.debug("%s can't be written: %s", path, error)
