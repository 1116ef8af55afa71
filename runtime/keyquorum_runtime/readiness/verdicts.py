"""Combines the custodians' verdicts: would a quorum release this now, after how many losses, and until when?

The rules are in docs/spec/outlook.md. The caller must have verified the statements that name the outlooks.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import cache
from itertools import combinations, islice
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.refusal_causes import by_custodian
from keyquorum_core.survival import survival
from keyquorum_core.times import LAST_SECOND
from keyquorum_protos.v1 import outlook_pb2 as pb
from keyquorum_runtime.readiness.calendar import CalendarEntry
from keyquorum_runtime.readiness.storage import StorageFaults
from keyquorum_runtime.readiness.subjects import ANY, ANY_KEY, KINDS, MAX_CLASSIFICATIONS, MAX_SUBJECTS, classification

STATES: Final = ("works", "fails", "ended", "unknown")
_NOUNS: Final = {"data": "data set"}
_ANY_CLASSIFICATION: Final = classification(ANY)
_OF_A_CLASSIFICATION: Final = pb.Subject(kind="classification").SerializeToString()
"""Every encoded subject of this kind begins with these bytes."""
_UNDECIDED: Final = "too few custodians or witnesses have cosigned the ledger"
_LACKS_EPOCH: Final = (f"{Reason.UNKNOWN_KEY}:", f"{Reason.EPOCH}:")
_MAX_CONFIRMED: Final = 256
_UNFINISHED: Final = "the ledger does not list the data set under its name, because a push or removal was interrupted"
_FINISH: Final = "Its owner runs `keyquorum data push` again, with the file or the digest, or `keyquorum data remove`."
_BRING_BACK: Final = "Bring the missing custodians or witnesses back."


@dataclass(frozen=True, slots=True)
class Prospect:
    """The readiness of a key, classification, stored data set, grant or service: whether it would be released now.

    ``kind`` is ``key``, ``classification``, ``data``, ``grant`` or ``service``. A grant has the ``name``, key and epoch
    of its data set. Times are unix seconds, with 0 for none.
    """

    kind: str
    id: str
    owner: str
    name: str
    grantee: str
    key_id: str
    epoch: int
    not_after: int
    """The item's own expiry."""
    classification: str
    export_control: str
    regions: tuple[str, ...]
    images: tuple[str, ...]
    """The only images that may receive it. Empty if it names none."""
    data: tuple[str, ...]
    """The digests of the data sets that it decrypts."""
    epochs: tuple[int, ...]
    """All epochs of its key that it needs."""
    state: str
    """``works``, ``fails``, ``unknown``, or ``ended`` if it was revoked, has expired or has no runs left."""
    losses: int
    """How many more custodians can go offline, whichever they are, without stopping it. -1 unless it works."""
    jurisdiction_losses: int
    serving: tuple[str, ...]
    refusals: Mapping[str, str]
    """Why each other custodian would not release it."""
    cause: str
    """Why it does not work, or why some custodians would not release it. Empty if all would."""
    next_step: str
    stops_at: int
    """When it stops working if no one acts."""
    stops_because: str
    unconfirmed_by: tuple[str, ...] = ()
    """For the state ``ended``, the custodians that do not confirm it. The revocation may then exist only in a fork of
    the ledger."""
    needs_owner: bool = False
    """Whether it fails only because of what owners have done or left unfinished, such as a used-up quota or an
    interrupted push. The cluster is not failing then."""

    @property
    def works(self) -> bool:
        """Whether a quorum would release it now."""
        return self.state == "works"

    @property
    def is_pending(self) -> bool:
        """Whether its state is unknown only because custodians have not checked it yet."""
        return self.state == "unknown" and _PENDING.refusal in self.refusals.values()

    @property
    def verified(self) -> bool:
        """Whether custodians' signatures prove the state. The coordinator could invent both a failure and the item that
        fails."""
        # It can also show an expired or forged right under the name of one that still works.
        return self.works

    @property
    def label(self) -> str:
        """Its name in a sentence, such as ``service alice/model``."""
        if self.kind == "grant":
            return f"grant {self.id[:8]} of {self.owner}/{self.name} to {self.grantee}"
        return f"{_NOUNS.get(self.kind, self.kind)} {f'{self.owner}/' if self.owner else ''}{self.name}"

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {name: getattr(self, name) for name in _MEMBERS} | {"refusals": dict(self.refusals)}


_MEMBERS: Final = tuple(each.name for each in fields(Prospect))


def own_expiries(prospects: Iterable[Prospect]) -> Iterator[CalendarEntry]:
    """The own ends of the grants and services that no one has ended."""
    for each in prospects:
        if each.state == "ended":
            continue
        if each.kind == "grant":
            remedy = f"{each.owner} runs `keyquorum grant create {each.name} --to {each.grantee}` with the same limits."
            yield CalendarEntry(
                each.not_after, "grant", each.label, "its jobs cannot open the data", remedy, verified=each.verified
            )
        elif each.kind == "service":
            remedy = f"{each.owner} runs `keyquorum service update DIR --expires 90d`."
            yield CalendarEntry(
                each.not_after, "service", each.label, "its agents stop it", remedy, verified=each.verified
            )


class CustodianVerdict(NamedTuple):
    """One custodian's word about one subject. ``refusal`` is empty if it would release."""

    refusal: str
    next_step: str = ""
    intended: bool = False
    until: int = 0
    end: str = ""
    needs_owner: bool = False

    @staticmethod
    def of_absent(why: str) -> CustodianVerdict:
        """From the reason why a custodian gives no verdicts."""
        # This custodian runs, but its policy or roster is revoked.
        if why.startswith(f"{Reason.REVOKED}:"):
            return CustodianVerdict(why, "Operators replace the revoked document; see docs/guides/operator/revoke.md.")
        return CustodianVerdict(why, _BRING_BACK)

    @staticmethod
    def of_coordinator(refusal: str, ends: Iterable[CalendarEntry]) -> CustodianVerdict:
        """From the reason why the coordinator's policy admits nothing, and from the coordinator's own ends."""
        if refusal:
            return CustodianVerdict(
                f"the coordinator admits nothing: {refusal[:300]}", "See `keyquorum cluster calendar`."
            )
        until, end = min(
            ((each.at, f"{each.what} expires") for each in ends if each.kind == "document"), default=(0, "")
        )
        return CustodianVerdict("", until=until, end=end and f"{end} (unverified)")


_PENDING: Final = CustodianVerdict("it has not judged it yet", "Run `keyquorum status` again in a minute.")
_UNREAD: Final = CustodianVerdict("it was shown no valid documents for it", "Tell the coordinator's admin.")
_UNNAMED: Final = CustodianVerdict(
    "POLICY: its policy does not name it", "Give all custodians the same classifications."
)
_CHANGE_POLICY: Final = "Operators change the classifications with `keyquorum cluster apply`."
_NO_CLASSIFICATION: Final = CustodianVerdict("POLICY: its policy permits no classification", _CHANGE_POLICY)
_UNSTATED: Final = CustodianVerdict("no quorum of the present custodians states what it needs", _BRING_BACK)
_UNCOMMITTED: Final = CustodianVerdict("no quorum states that its epoch is committed in the ledger")
_NO_OBSTACLE: Final = CustodianVerdict("")


@dataclass(frozen=True, slots=True)
class ReleaseDryRun:
    """One custodian's answer: by subject, the encoded needs and the verdict."""

    said: Mapping[bytes, tuple[bytes, CustodianVerdict]]
    pending: int

    @staticmethod
    def parse(data: bytes) -> ReleaseDryRun:
        """Raises :class:`MalformedError`."""
        try:
            message = pb.Outlook.FromString(data)
            if max(map(len, (message.subjects, message.needs, message.verdicts))) > 2 * MAX_SUBJECTS:
                raise MalformedError(Reason.TOO_LARGE, "the dry run's answer is too long")
            needs, verdicts = list(message.needs), [_verdict(each) for each in message.verdicts]
            rows = zip(message.subjects, message.needs_of, message.verdict_of, strict=True)
            return ReleaseDryRun({subject: (needs[n], verdicts[v]) for subject, n, v in rows}, message.pending)
        except (DecodeError, IndexError, ValueError):
            raise MalformedError(Reason.MALFORMED, "the dry run's answer cannot be read") from None


def _verdict(said: pb.Verdict) -> CustodianVerdict:
    refusal = f"{said.reason[:40]}: {said.message[:300]}" if said.reason else ""
    until, needs_owner = min(said.until, LAST_SECOND), said.needs_owner or said.reason == Reason.QUOTA
    return CustodianVerdict(refusal, said.next_step[:300], said.intended, until, said.end[:200], needs_owner)


@dataclass(frozen=True, slots=True)
class ServedEpoch:
    """An epoch's rule, and why each custodian of it that does not serve it is ``lacking``."""

    quorum: Quorum
    lacking: Mapping[str, str] = field(hash=False)
    active: bool
    canary: bool = False
    stated: bool = True
    """Whether a quorum agrees on ``active``."""
    committed: bool = True
    """False if a quorum was asked about its certificate, and has not stated it as committed. Clients refuse it then."""


def epochs_to_confirm(certificates: Iterable[tuple[int, str]]) -> tuple[str, ...]:
    """The certificates that a status asks about, from the creation time and the digest of each epoch's.

    The ledger is committed in order, so in a large cluster the newest certificates stand for the others."""
    return tuple(sorted({digest for _, digest in sorted(certificates)[-_MAX_CONFIRMED:]}))  # as a question lists them


@dataclass(frozen=True, slots=True)
class ReadinessContext:
    """What the verdicts do not say.

    ``absent`` has the custodians that do not serve, each with the reason. ``witnesses`` are the independent ones that
    cosign. ``admission`` is the coordinator's own verdict on every new job and key request. ``refusals`` says for each
    classification why it admits no job with it, as in ``ClusterStatusResponse.refuses_classifications``.
    ``previous_rules`` are the earlier quorum rules whose active epochs still take new work.
    """

    epochs: Mapping[tuple[str, int], ServedEpoch]
    absent: Mapping[str, str]
    witnesses: Collection[str] = ()
    admission: CustodianVerdict = field(default=CustodianVerdict(""))
    refusals: Mapping[str, str] = field(default_factory=dict)
    storage: StorageFaults = field(default_factory=StorageFaults)
    previous_rules: Collection[Quorum] = ()

    def admits(self, name: str, named: Collection[str]) -> CustodianVerdict:
        """The coordinator's verdict on this classification. ``*`` stands for those that are not ``named``."""
        others = (why for each, why in self.refusals.items() if each not in named)
        if self.admission.refusal or not self.refusals or (name == ANY and not all(others)):
            return _NO_OBSTACLE
        why = self.refusals.get(name, self.refusals.get(ANY, "POLICY: its policy does not name it"))
        return (
            CustodianVerdict(f"the coordinator admits no such job: {why[:300]}", _CHANGE_POLICY)
            if why
            else _NO_OBSTACLE
        )


class _Result(NamedTuple):
    """The last members of a :class:`Prospect`."""

    state: str
    losses: int
    jurisdiction_losses: int
    serving: tuple[str, ...]
    refusals: Mapping[str, str]
    cause: str
    next_step: str
    stops_at: int
    stops_because: str
    unconfirmed_by: tuple[str, ...] = ()
    needs_owner: bool = False


class DryRuns:
    """The outlooks that these statements name. ``claimed`` are the stored subjects that the coordinator lists."""

    def __init__(
        self, roster: Roster, statements: LedgerStatements, attachments: Mapping[str, bytes], claimed: Iterable[bytes]
    ) -> None:
        self._roster, self._quorum, self._statements = roster, roster.quorum_of(), statements
        self._claimed = [each for each, _ in zip(claimed, range(MAX_SUBJECTS), strict=False)]
        self._problems = dict(statements.problems)
        self._outlooks: dict[str, ReleaseDryRun] = {}
        parse = cache(ReleaseDryRun.parse)
        for name, statement in statements.current.items():
            data = attachments.get(statement.outlook, b"")
            try:
                # The coordinator carries the attachment, and the signature covers only its digest.
                if hashlib.sha256(data).hexdigest() != statement.outlook:
                    raise MalformedError(Reason.DIGEST, "its verdicts are missing")
                self._outlooks[name] = parse(data)
            except MalformedError as error:
                self._problems[name] = error.message

    @property
    def pending(self) -> int:
        """How many verdicts the custodians still owe. Another question may get them."""
        return sum(each.pending for each in self._outlooks.values())

    def refused_because(self, words: str) -> set[str]:
        """The ids of the stored subjects that have no quorum, because of refusals that contain these words."""
        refusing: dict[bytes, set[str]] = {}
        for name, outlook in self._outlooks.items():
            for encoded, (_, verdict) in outlook.said.items():
                if words in verdict.refusal:
                    refusing.setdefault(encoded, set()).add(name)
        ids = set()
        for encoded, names in refusing.items():
            with suppress(DecodeError):
                if not self._quorum.is_qualified(set(self._quorum.ids) - names):
                    ids.add(pb.Subject.FromString(encoded).id)
        return ids

    def pending_expiries(self, witnesses: Collection[str]) -> dict[str, int]:
        """When each custodian stops, because those who answer cannot decide. Empty if they can."""
        if self._decides([*self._statements.valid, *witnesses]):
            return {}
        return {name: each.decided_at + each.max_decision_age + 1 for name, each in self._statements.current.items()}

    def _decides(self, voters: Iterable[str]) -> bool:
        trust = self._roster.log_trust()
        return trust is not None and trust.decides(voters)

    def prospects(self, given: ReadinessContext) -> tuple[Prospect, ...]:
        """The prospects of all keys for new jobs, and of all classifications and stored subjects."""
        undecided, ids = self.pending_expiries(given.witnesses), self._quorum.ids
        active = {key_id: epoch for (key_id, epoch), each in sorted(given.epochs.items()) if each.active}
        combine = cache(_Combination(self._quorum, given, undecided, self._committed_losses(given)).of)
        outlooks = [None if name in given.absent else self._outlooks.get(name) for name in ids]
        saying = [{} if each is None else each.said for each in outlooks]
        silent = [
            (None, CustodianVerdict.of_absent(given.absent.get(name) or self._problems.get(name, "no statement")))
            if each is None
            else (None, _PENDING if each.pending else _UNREAD)
            for name, each in zip(ids, outlooks, strict=True)
        ]
        unnamed = [
            otherwise if each is None else each.said.get(_ANY_CLASSIFICATION, (None, _UNNAMED))
            for each, otherwise in zip(outlooks, silent, strict=True)
        ]
        agreed, both, found = cache(self._agreed), cache(_both), []
        named = _classifications(saying)
        admits = cache(lambda name: given.admits(name, named.keys() - {ANY}))
        # A key is of use only with a classification that one quorum and the coordinator permit.
        ways = dict.fromkeys(
            (admits(name), tuple(each.get(encoded, no)[1] for each, no in zip(saying, unnamed, strict=True)))
            for name, encoded in named.items()
        ) or {(_NO_OBSTACLE, (_NO_CLASSIFICATION,) * len(ids)): None}
        some_job = any(combine("classification", "", (), 0, None, False, *way).state == "works" for way in ways)
        for encoded, subject in self._subjects(given, active):
            kind, key_id = subject.kind, subject.key_id
            defaults = unnamed if kind == "classification" else silent
            needs, verdicts = agreed(tuple([each.get(encoded, no) for each, no in zip(saying, defaults, strict=True)]))
            epochs = needs.epochs or ((subject.epoch,) if subject.epoch else ())
            # A job under a grant uses the newest epoch, and must also open the data's.
            newest = active.get(key_id, 0) if kind in ("key", "grant") and not needs.decrypts else None
            epochs = tuple(sorted({*epochs, newest})) if newest else epochs
            about = kind, key_id, epochs, newest or subject.epoch, newest, needs.counts_runs
            if kind == "key":
                result = _best([combine(*about, admitted, both(verdicts, way)) for admitted, way in ways])
            elif kind == "classification":
                result = combine(*about, admits(subject.id), verdicts)
            else:  # a service is admitted already, and a job of another classification can open data
                admitted = _NO_OBSTACLE if kind == "service" or some_job else admits(needs.classification)
                result = combine(*about, admitted, verdicts)
                # Liars could name an epoch of an earlier rule, under which they are a quorum.
                if result.state == "works" and not needs.stated:
                    result = combine(*about, _UNSTATED, verdicts)._replace(state="unknown")
            runs_job = kind in ("key", "classification") or (kind == "grant" and not needs.decrypts)
            if (result.needs_owner or result.state in ("works", "unknown")) and (
                obstacle := given.storage.obstacle(runs_job=runs_job, data=needs.data)
            ):
                result = _Result("fails", -1, -1, result.serving, result.refusals, obstacle, "", 0, "")
            elif result.state == "works" and given.storage.has_unfinished(needs.data):
                result = _Result(
                    "fails", -1, -1, result.serving, result.refusals, _UNFINISHED, _FINISH, 0, "", (), True
                )
            if (not_after := min(subject.not_after, LAST_SECOND)) and not_after <= result.stops_at:
                result = result._replace(stops_at=not_after, stops_because=f"the {kind} expires")
            labels = needs.classification, needs.export_control, needs.regions, needs.images, needs.data
            names = subject.id[:64], subject.owner[:64], subject.name[:64], subject.grantee[:64], key_id[:64]
            members = (kind, *names, subject.epoch, not_after, *labels, epochs, *result)
            found.append(Prospect(*members))
        return tuple(sorted(found, key=lambda each: (KINDS.index(each.kind), each.owner, each.name, each.id)))

    def _subjects(self, given: ReadinessContext, active: Mapping[str, int]) -> Iterator[tuple[bytes, pb.Subject]]:
        for key_id, epoch in active.items():
            if not given.epochs[key_id, epoch].canary:
                yield ANY_KEY, pb.Subject(kind="key", id=key_id, name=key_id, key_id=key_id, epoch=epoch)
        claimed = dict.fromkeys(self._claimed, True)
        others = {each for outlook in self._outlooks.values() for each in outlook.said.keys() - claimed.keys()}
        # The coordinator cannot hide what a quorum has judged, and one custodian cannot invent anything.
        stated = {each: False for each in others if self._is_stated(each)}
        for encoded, by_coordinator in (claimed | stated).items():
            try:
                subject = pb.Subject.FromString(encoded)
            except DecodeError:
                continue
            if subject.kind in KINDS[2 if by_coordinator else 1 :]:
                yield encoded, subject

    def _is_stated(self, subject: bytes) -> bool:
        return self._quorum.is_qualified([name for name, each in self._outlooks.items() if subject in each.said])

    def _agreed(
        self, said: tuple[tuple[bytes | None, CustodianVerdict], ...]
    ) -> tuple[_Needs, tuple[CustodianVerdict, ...]]:
        """The needs that most custodians state. One that states others has judged other documents."""
        counted = Counter(needs for needs, _ in said if needs is not None)
        if len(counted) > 1:  # liars can be the most, but no quorum
            for needs in counted:
                names = [name for name, each in zip(self._quorum.ids, said, strict=True) if each[0] == needs]
                counted[needs] += len(said) * self._quorum.is_qualified(names)
        most = max(counted, key=counted.__getitem__, default=b"")
        stating = [name for name, each in zip(self._quorum.ids, said, strict=True) if each[0] == most]
        found = _Needs.parse(most)._replace(stated=self._quorum.is_qualified(stating))
        return found, tuple(verdict if needs in (most, None) else _UNREAD for needs, verdict in said)

    def _committed_losses(self, given: ReadinessContext) -> Callable[[bool, int], int]:
        """How many custodians, or jurisdictions, can be lost before the rest cannot decide. At most ``most``."""
        voters = set(self._statements.valid)
        places = {each.jurisdiction for each in self._quorum.committee}
        by_place = [{each.id for each in self._quorum.committee if each.jurisdiction == place} for place in places]

        @cache
        def losses(of_jurisdictions: bool, most: int) -> int:
            groups = by_place if of_jurisdictions else [{name} for name in voters]
            for count in range(1, most + 1):
                rests = (voters.difference(*lost) for lost in combinations(groups, count))
                if not all(self._decides([*rest, *given.witnesses]) for rest in rests):
                    return count - 1
            return most

        return losses


def _classifications(saying: Iterable[Iterable[bytes]]) -> dict[str, bytes]:
    """The subjects of the classifications that any custodian names, by their names."""
    found: dict[str, bytes] = {}
    for subjects in saying:
        for encoded in islice((x for x in subjects if x.startswith(_OF_A_CLASSIFICATION)), MAX_CLASSIFICATIONS):
            with suppress(DecodeError):
                name = pb.Subject.FromString(encoded).id
                # A liar's own bytes must not take the place of what the others have judged.
                found[name] = classification(name)
    return found


def _both(first: Sequence[CustodianVerdict], second: Sequence[CustodianVerdict]) -> tuple[CustodianVerdict, ...]:
    """For each custodian: its first refusal, or else the verdict that ends first."""
    return tuple(
        one if one.refusal else two if two.refusal else min(one, two, key=lambda each: each.until or LAST_SECOND)
        for one, two in zip(first, second, strict=True)
    )


def _best(results: Sequence[_Result]) -> _Result:
    """The result for something that needs only one of several ways."""
    best = max(results, key=lambda each: (each.losses, each.jurisdiction_losses, len(each.serving)))
    last = max(results, key=lambda each: each.stops_at)
    return best._replace(stops_at=last.stops_at, stops_because=last.stops_because)


class _Needs(NamedTuple):
    classification: str = ""
    export_control: str = ""
    regions: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    data: tuple[str, ...] = ()
    epochs: tuple[int, ...] = ()
    counts_runs: bool = False
    decrypts: bool = False
    stated: bool = False
    """Whether a quorum of the present roster states them."""

    @staticmethod
    def parse(data: bytes) -> _Needs:
        try:
            said = pb.Needs.FromString(data)
        except DecodeError:
            return _Needs()
        regions, images, digests = (
            tuple(x[:256] for x in each[:64]) for each in (said.regions, said.images, said.data)
        )
        labels = said.classification[:32], said.export_control[:64]
        return _Needs(*labels, regions, images, digests, tuple(said.epochs[:16]), said.counts_runs, said.decrypts)


_Held = tuple[int, Quorum, tuple[tuple[str, str], ...]]
"""An epoch, its rule, and why each of some custodians does not serve it."""


class _Combination:
    """Applies the quorum rules to the verdicts on one subject."""

    def __init__(
        self,
        quorum: Quorum,
        given: ReadinessContext,
        undecided: Mapping[str, int],
        decided_losses: Callable[[bool, int], int],
    ) -> None:
        self._quorum = quorum
        self._given = given
        self._undecided = undecided
        self._committed_losses = decided_losses
        self._survival = cache(survival)
        self._judged = cache(self._judge)  # thousands of keys differ only in their names

    def of(
        self,
        kind: str,
        key_id: str,
        epochs: tuple[int, ...],
        asked: int,
        newest: int | None,
        counts_runs: bool,
        admitted: CustodianVerdict,
        verdicts: tuple[CustodianVerdict, ...],
    ) -> _Result:
        """``asked`` is the epoch that a request names. ``newest`` is the active epoch, or 0, if the subject needs new
        jobs. ``admitted`` is the coordinator's verdict on its classification. ``verdicts`` are in the rule's order."""
        found = ((each, self._given.epochs.get((key_id, each))) for each in epochs)
        held = tuple((epoch, each.quorum, tuple(each.lacking.items())) for epoch, each in found if each is not None)
        obstacle = self._obstacle(kind, key_id, newest, counts_runs=counts_runs, unheld=len(held) < len(epochs))
        if not obstacle.refusal and not all(self._given.epochs[key_id, epoch].committed for epoch, _, _ in held):
            obstacle = _UNCOMMITTED
        return self._judged(kind, held, asked, counts_runs, obstacle if obstacle.refusal else admitted, verdicts)

    def _judge(
        self,
        kind: str,
        held: tuple[_Held, ...],
        asked: int,
        counts_runs: bool,
        obstacle: CustodianVerdict,
        verdicts: tuple[CustodianVerdict, ...],
    ) -> _Result:
        said = dict(zip(self._quorum.ids, verdicts, strict=True))
        for epoch, rule, lacking in held:
            for name, each in list(said.items()):
                # Only the custodians of the epoch that the request names are asked, and can open its other epochs.
                is_left_out = not each.refusal or (each.refusal.startswith(_LACKS_EPOCH) and not each.intended)
                if name not in rule.ids and epoch == asked and is_left_out:
                    said[name] = CustodianVerdict(f"it is not in epoch {epoch}", _AGAIN.get(kind, ""))
                elif name in rule.ids and not each.refusal and (why := dict(lacking).get(name)):
                    said[name] = CustodianVerdict(why)
        rules = [rule for _, rule, _ in held] or [self._quorum]
        serving = tuple(name for name, each in said.items() if not each.refusal)
        refusals = {name: each.refusal for name, each in said.items() if each.refusal}
        steps = Counter(each.next_step for each in said.values() if each.refusal and each.next_step)
        cause, next_step = by_custodian(refusals), max(steps, key=steps.__getitem__, default="")
        state = self._state(said, rules)
        if state == "fails" and not refusals:
            cause = "too few custodians of its data's epoch are left in the roster"
            next_step = "See docs/concepts/data-loss.md."
        # One custodian's word about the owner must not hide that too few others would release.
        willing = [name for name, each in said.items() if not each.refusal or each.needs_owner or each == _PENDING]
        needs_owner = state == "fails" and kind not in ("key", "classification") and _meets(rules, willing)
        if obstacle.refusal and (needs_owner or state in ("works", "unknown")):
            state, cause, next_step, needs_owner = "fails", obstacle.refusal, obstacle.next_step, False
        # The coordinator could show a revocation to this quorum only in a fork.
        others = tuple(name for name, each in said.items() if not each.intended) if state == "ended" else ()
        if others:
            next_step = f"Not confirmed by {', '.join(others)}, so repeat a revocation that has failed. {next_step}"
        if state != "works":
            return _Result(state, -1, -1, serving, refusals, cause, next_step, 0, "", others, needs_owner)
        survivals = [self._survival(each, serving) for each in rules]
        losses, places = min(x.losses for x in survivals), min(x.jurisdiction_losses for x in survivals)
        if counts_runs:
            losses, places = self._committed_losses(False, losses), self._committed_losses(True, places)
        stop = self._stop(kind, {name: said[name] for name in serving}, rules)
        return _Result(state, losses, places, serving, refusals, cause, next_step, *stop)

    def _state(self, said: Mapping[str, CustodianVerdict], rules: Sequence[Quorum]) -> str:
        if _meets(rules, [name for name, each in said.items() if not each.refusal]):
            return "works"
        # A liar must not make a failure look intended.
        if self._quorum.is_qualified([name for name, each in said.items() if each.refusal and each.intended]):
            return "ended"
        hopeful = [name for name, each in said.items() if not each.refusal or each == _PENDING]
        return "unknown" if _meets(rules, hopeful) else "fails"

    def _obstacle(
        self, kind: str, key_id: str, newest: int | None, *, counts_runs: bool, unheld: bool
    ) -> CustodianVerdict:
        """What stops a subject that a quorum would release."""
        rotate = f"An operator runs `keyquorum key rotate {key_id} --fresh`."
        if unheld:
            return CustodianVerdict(f"no quorum is known to hold its epoch of key {key_id}")
        if newest == 0:
            return CustodianVerdict(f"key {key_id} has no active epoch", rotate)
        if newest and self._given.epochs[key_id, newest].quorum not in (self._quorum, *self._given.previous_rules):
            return CustodianVerdict(
                f"key {key_id} takes no new jobs, because the custodians or their rule have changed", rotate
            )
        if newest and not self._given.epochs[key_id, newest].stated:
            return CustodianVerdict(f"no quorum states that epoch {newest} of key {key_id} is active", _BRING_BACK)
        if counts_runs and self._undecided:
            return CustodianVerdict(f"a new run cannot be counted: {_UNDECIDED}", _BRING_BACK)
        return CustodianVerdict("") if kind == "service" else self._given.admission

    def _stop(self, kind: str, serving: Mapping[str, CustodianVerdict], rules: Sequence[Quorum]) -> tuple[int, str]:
        """The first time at which those who still serve are no quorum."""
        ends = {name: (each.until or LAST_SECOND, each.end) for name, each in serving.items()}
        for name in ends.keys() & self._undecided.keys():
            ends[name] = min(ends[name], (self._undecided[name], _UNDECIDED))
        order = sorted(ends, key=ends.__getitem__)
        found = next(ends[name] for at, name in enumerate(order) if not _meets(rules, order[at + 1 :]))
        admission = self._given.admission
        return min(found, (admission.until, admission.end)) if admission.until and kind != "service" else found


_AGAIN: Final = {
    "data": "Its owner runs `keyquorum data rewrap`.",
    "grant": "The data's owner runs `keyquorum data rewrap`.",
    "service": "Its owner runs `keyquorum data rewrap` for its data sets, and then `keyquorum service update DIR`.",
}


def _meets(rules: Iterable[Quorum], names: Collection[str]) -> bool:
    return all(each.is_qualified(names) for each in rules)
