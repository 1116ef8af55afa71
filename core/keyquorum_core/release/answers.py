"""Verifies the custodians' answers and combines them into a key. Owners and workers use it in the same way.

The coordinator passes the answers on. An answer counts if a custodian of the pinned roster signed it for exactly this
job, key and epoch, in a current window, and if the recipient's key opens it. Other answers are kept with the reason, so
that an error can say which custodian sent what. An answer with a bad signature is not held against its custodian,
because the coordinator could have invented it.

A worker also learns how long it may hold the key. The certificate of the key's epoch says so. An answer with other
terms is wrong, and its custodian is blamed.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.datasets.parts import DataSetParts
from keyquorum_core.derivation import CONTRIBUTION_SIZE, Combination, Combiner, DerivedKey, decode_contributions
from keyquorum_core.errors import RETRY_AFTER, KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job import candidates as job_candidates
from keyquorum_core.job import ranks as job_ranks
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_core.refusal_causes import by_custodian, grouped
from keyquorum_core.release.clocks import about_clocks
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.protocol import (
    NO_LEASE,
    CustodianAnswer,
    LeaseTerms,
    ReleaseEntry,
    WindowStatement,
    open_share,
    open_window,
    require_current,
    verify_answer,
    window_in_words,
)

PARTS_CHECK = "parts"
"""In the details of an error: a quorum has answered, but those who have a data set's other parts have not."""
_MAX_VALUE = 300
_NOT_ASKED = frozenset({Reason.UNAVAILABLE, Reason.TIMEOUT})
MAY_PASS = _NOT_ASKED | {Reason.STALE, Reason.LEDGER_CONFLICT, Reason.LEDGER_UNWITNESSED}
"""Refusals that may disappear with a new request, or after some time."""


def check_ledger_entry(
    leaf: ReleaseEntry, job: JobBinding, *, recipient: str, recipient_public: bytes, evidence: bytes
) -> None:
    """Raises :class:`RefusedError` unless the leaf names exactly this job, recipient and evidence.

    ``WRONG_JOB`` for another job or manifest, ``UNKNOWN_KEY``, ``EPOCH``, ``RECIPIENT``; ``LEAF`` for other evidence.
    """

    def require_same(reason: Reason, what: str, *, expected: object, actual: object) -> None:
        if expected != actual:
            message = f"the release names a different {what}"
            raise RefusedError(reason, message, expected=expected, actual=actual, details={"job": job.job_id})

    # A coordinator could show the release of another job, or under another key or epoch.
    require_same(Reason.WRONG_JOB, "job", expected=job.job_id, actual=leaf.job_id)
    require_same(Reason.WRONG_JOB, "manifest", expected=job.subject.hex(), actual=leaf.manifest_sha256)
    require_same(Reason.UNKNOWN_KEY, "key", expected=job.key_id, actual=leaf.key_id)
    require_same(Reason.EPOCH, "epoch", expected=job.epoch, actual=leaf.epoch)
    # It could show the release to the owner, for which custodians appraised no evidence.
    require_same(Reason.RECIPIENT, "kind of recipient", expected=recipient, actual=leaf.recipient)
    # It could show the release to another worker.
    recipient_sha256 = hashlib.sha256(recipient_public).hexdigest()
    require_same(Reason.RECIPIENT, "recipient key", expected=recipient_sha256, actual=leaf.recipient_sha256)
    # It could put its own signing key into a copy of the real worker's evidence.
    require_same(Reason.LEAF, "evidence", expected=hashlib.sha256(evidence).hexdigest(), actual=leaf.evidence_sha256)


def check_shown(proof: bytes, leaf_hash: bytes, roster: Roster) -> None:
    """Raises an error unless ``proof`` shows that the leaf is in a checkpoint signed by the roster's log. Cosignatures
    of witnesses are not required, because they are made later than the release."""
    if roster.log_key is None:
        raise RefusedError(Reason.LEDGER_ORIGIN, "the roster names no ledger, so no release can be proven")
    if not proof:
        raise RefusedError(
            Reason.LEDGER_PROOF,
            "the coordinator sent no proof that this release is in the ledger",
            expected="a proof with the entry",
            actual="none",
        )
    TlogProof.parse(proof).verify(leaf_hash, roster.log_key)


class Answers:
    """Collects answers until they are enough for the job's key. ``role`` is the recipient: ``owner`` or ``worker``.

    ``key_check``, ``check_confirmed`` and ``other_checks`` are those of :class:`Combiner`. For a job, the first two and
    ``candidates`` come from the opening that the owner signed.

    ``terms`` are the lease terms in the epoch's certificate, for a worker. Without them,
    the terms are those that a quorum of custodians states. Answers that counted stay valid for later requests
    (:meth:`ask`), because contributions belong to the job and not to the request.

    With ``parts``, the answers are enough only when they also open these data sets. With ``ranks``, they must also
    give the key of the attempt that has these ranks.
    """

    WHAT = "the job's key"

    def __init__(
        self,
        job: JobBinding,
        roster: Roster,
        quorum: Quorum,
        recipient: RecipientKey,
        role: str,
        *,
        clock: Callable[[], float],
        key_check: bytes | None = None,
        check_confirmed: bool = False,
        other_checks: Iterable[bytes] = (),
        candidates: Sequence[job_candidates.CandidateKey] = (),
        terms: LeaseTerms | None = None,
        parts: DataSetParts | None = None,
        ranks: tuple[str, ...] = (),
    ) -> None:
        self.parts = parts
        self._ranks = ranks
        self._attempt = (
            Combiner(quorum, job_ranks.attempt_context(job.key_id, job.epoch, job.subject, ranks)) if ranks else None
        )
        self._job = job
        self._roster = roster
        self._quorum = quorum
        self._recipient = recipient
        self._role = role
        self._clock = clock
        self._candidates = candidates
        other_checks = [*other_checks, *(bytes.fromhex(each.key_check) for each in candidates)]
        self._combiner = Combiner(
            quorum, job.context(), key_check, check_confirmed=check_confirmed, other_checks=other_checks
        )
        self._evidence = b""
        self._leaf: tuple[bytes, bytes] | None = None
        self._windows: dict[tuple[str, int], WindowStatement] = {}
        self.committee = quorum.ids
        self._terms = NO_LEASE if role == "owner" else terms
        self._stated: dict[str, LeaseTerms] = {}
        self.answered: list[str] = []
        """Custodians whose answer counted, in order of arrival."""
        self.refused: dict[str, KeyquorumError] = {}
        """Custodians that refused, as the coordinator reports it."""
        self.rejected: dict[str, KeyquorumError] = {}
        """Custodians for which an invalid answer came."""

    def ask(self, *, evidence: bytes = b"", windows: Iterable[WindowStatement] = ()) -> None:
        """Starts a new request, which gets its own leaf. ``evidence`` is a worker's document. ``windows`` are verified
        windows that the recipient already knows."""
        self._leaf = None
        self._evidence = evidence
        self._windows |= {(window.custodian, window.window): window for window in windows}
        self.refused.clear()
        self.rejected.clear()

    def take_entry(self, data: bytes, proof: bytes) -> None:
        """Accepts the leaf of this request, with a C2SP tlog-proof that it is in the ledger.

        Raises :class:`RefusedError` (see :func:`check_ledger_entry`; ``LEDGER_ORIGIN``, ``LEDGER_PROOF``,
        ``SIGNATURE…``) or :class:`MalformedError`. Then no answer to this request can be used.
        """
        if self._leaf is not None:
            # A coordinator could collect the answers of one key under several leaves.
            if not hmac.compare_digest(self._leaf[0], data):
                raise RefusedError(Reason.LEAF, "the coordinator changed the entry between two answers")
            return
        leaf = ReleaseEntry.parse(data)
        check_ledger_entry(
            leaf, self._job, recipient=self._role, recipient_public=self._recipient.public, evidence=self._evidence
        )
        # It could have the key of another attempt released, or show auditors other machines.
        if leaf.ranks != self._ranks:
            raise RefusedError(Reason.LEAF, "the release names different ranks", details={"job": self._job.job_id})
        leaf_hash = leaf.hash()
        # It could keep a release out of the ledger, with the help of dishonest custodians.
        check_shown(proof, leaf_hash, self._roster)
        self._leaf = (data, leaf_hash)

    def take_refusal(self, custodian: str, error: KeyquorumError) -> None:
        if custodian in self._quorum.ids and custodian not in self.answered:
            self.refused[custodian] = error

    def take(self, answer: CustodianAnswer, window_statement: bytes) -> None:
        """Verifies and counts one answer. An invalid answer is recorded in :attr:`rejected`; no error is raised."""
        if self._leaf is None:
            raise RefusedError(Reason.LEAF, "an answer came before the entry that it belongs to")
        if answer.custodian in self.answered:
            return
        if answer.custodian not in self._quorum.ids:
            return  # an unknown name says nothing about the custodians of the roster
        try:
            # It could make up answers, and have honest custodians blamed for them.
            self._verify(answer, window_statement, self._leaf[1])
        except KeyquorumError as error:
            self.rejected[answer.custodian] = error
            return
        if self._count(answer, self._leaf[1]):
            self.answered.append(answer.custodian)
            self.rejected.pop(answer.custodian, None)
            self.refused.pop(answer.custodian, None)

    def _count(self, answer: CustodianAnswer, leaf_hash: bytes) -> bool:
        """Opens a verified answer. Returns False if its custodian may answer again."""
        try:
            longer = self.parts is not None or self._attempt is not None
            share = open_share(answer, self._recipient, leaf_hash, self._quorum, with_parts=longer)
            rest = self._count_attempt(answer.custodian, share.parts)
        except KeyquorumError as error:
            # The custodian signed exactly this ciphertext, so the error is its own.
            self._combiner.reject(answer.custodian, f"{error.reason}: {error.message}")
            return True
        # Under an invented certificate, a few liars could take the honest custodians' parts, and set the lease.
        same_terms = self._terms in (None, share.lease)
        try:
            if self.parts is not None and same_terms and (wrong := self.parts.add(rest)):
                self._combiner.reject(answer.custodian, wrong)
        except KeyquorumError as error:
            self.rejected[answer.custodian] = error
            return False
        # An owner that opens a header needs only the parts, and custodians may send zeros as its contributions.
        if not (self._role == "owner" and self.parts is not None):
            self._combiner.add(answer.custodian, share.contributions)
        self._stated[answer.custodian] = share.lease
        self._compare_terms(share.lease)
        return True

    def _count_attempt(self, custodian: str, data: bytes) -> bytes:
        """Takes the contributions to the attempt's key from the start of ``data``, and returns the rest."""
        if self._attempt is None:
            return data
        indices = self._quorum.indices_of(custodian)
        end = (4 + CONTRIBUTION_SIZE) * len(indices)
        self._attempt.add(custodian, decode_contributions(data if self.parts is None else data[:end], indices))
        return data[end:]

    @property
    def attempt_keys(self) -> tuple[DerivedKey, ...]:
        """The attempt's key. There are several while custodians contradict each other; all of them are secret."""
        found = None if self._attempt is None else self._attempt.result()
        if found is None or (job := self.combination(confirmed=False)) is None:
            return ()
        # A rank can read all data of the job. A grantee could choose an epoch whose seeds were stolen, and a quorum of
        # an earlier roster could invent the contributions. Neither has the keys of the data.
        opened = [job.key.root]
        if self.parts is not None:
            opened += map(self.parts.key, range(len(self.parts.headers)))
        return tuple(job_ranks.attempt_key(each, opened) for each in (found.key, *found.others))

    def _compare_terms(self, latest: LeaseTerms) -> None:
        """Blames custodians whose shares have wrong terms. Without a certificate, the terms of a quorum are right."""
        alike = [name for name, stated in self._stated.items() if stated == latest]
        if self._terms is None and latest != NO_LEASE and self._quorum.is_qualified(alike):
            self._terms = latest
        for name, stated in list(self._stated.items()):
            # A custodian could let a worker hold the key without any lease.
            if self._terms is None and stated == NO_LEASE:  # check
                self._reject_terms(name, expected="a lease")
            # It could make the lease longer, or end it early.
            if self._terms is not None and stated != self._terms:  # check
                self._reject_terms(name, expected=self._terms.words())

    def _reject_terms(self, name: str, *, expected: str) -> None:
        stated = self._stated.pop(name)
        self._combiner.reject(name, f"its share is for {stated.words()}, not for {expected}")

    def lease(self) -> LeaseTerms:
        """The terms on which the key may be held, or :data:`NO_LEASE` for an owner and while the terms are unknown."""
        return self._terms or NO_LEASE

    def _verify(self, answer: CustodianAnswer, window_statement: bytes, leaf_hash: bytes) -> None:
        place = (answer.custodian, answer.window)
        # A custodian that restarts has another answer key for the same window.
        if window_statement:
            known = self._windows.get(place)
            window = open_window(
                window_statement,
                self._roster.custodian(answer.custodian).identity,
                custodian=answer.custodian,
                cluster=self._roster.cluster,
                now=int(self._clock()) if known is None else known.not_before,
            )
            if window.window == answer.window:
                self._windows[place] = window
        if place not in self._windows:
            raise RefusedError(
                Reason.STALE,
                f"{answer.custodian} answered in a window that is not known here",
                expected="a known window, or a window statement with the answer",
                actual=window_in_words(answer.window),
            )
        # A coordinator could show a window in time, and delay the request until it has broken that answer key.
        if self._role == "owner":
            require_current(self._windows[place], int(self._clock()))
        verify_answer(
            answer,
            self._windows[place],
            self._job.subject,
            leaf_hash,
            key_id=self._job.key_id,
            epoch=self._job.epoch,
        )

    def combination(self, *, confirmed: bool) -> Combination | None:
        """The key, or None until enough answers agree and a worker's terms are known. With ``confirmed``, only a
        confirmed key is returned."""
        if self._terms is None or (self.parts is not None and self.parts.missing):
            return None
        if self._attempt is not None and self._attempt.result() is None:
            return None
        if self.parts is not None and self.parts.gives_key:
            used = tuple(sorted(set(self.answered) - set(self.blamed)))
            if not self._quorum.is_qualified(used):  # the sealing owner could give all parts to one custodian
                return None
            key = self._job.key_from(self.parts.key(0))
            return self._with_attempt(Combination(key, used, self.blamed, confirmed=True))
        found = self._combiner.result(require_confirmed=confirmed)
        if found is None:
            return None
        return self._with_attempt(job_candidates.job_key(found, self._candidates) if self._candidates else found)

    def _with_attempt(self, found: Combination) -> Combination:
        """Adds what the contributions to the attempt's key prove. A custodian could lie only about those."""
        if self._attempt is None or (attempt := self._attempt.result()) is None:
            return found
        blamed = {*found.blamed, *attempt.blamed}
        suspected = {*found.suspected, *attempt.suspected} - blamed
        return replace(found, blamed=tuple(sorted(blamed)), suspected=tuple(sorted(suspected)))

    @property
    def suspects_unheard(self) -> bool:
        """Whether a custodian has not answered yet whose answer may convict a liar."""
        # Without all answers, one liar could give the ranks different keys.
        is_unconfirmed = self._attempt is not None and self._attempt.result(require_confirmed=True) is None
        unheard = set(self._quorum.ids).difference(self.answered, self.refused, self.rejected)
        return bool(unheard and (self._candidates or is_unconfirmed))

    @property
    def blamed(self) -> tuple[str, ...]:
        return tuple(sorted(self._wrong()))

    def _wrong(self) -> dict[str, str]:
        """The custodians whose answers are proven wrong, each with the reason."""
        liars = () if self._attempt is None else self._attempt.blamed
        return dict.fromkeys(liars, "its contributions to the key of the ranks are wrong") | self._combiner.wrong

    def worth_asking_again(self) -> bool:
        """Whether another request may bring answers that are still missing."""
        errors = [*self.refused.values(), *self.rejected.values()]
        silent = set(self._quorum.ids) - set(self.answered) - set(self.refused) - set(self.rejected)
        return bool(silent) or any(error.reason in MAY_PASS for error in errors)

    def _retry_after(self) -> int:
        """The seconds until those who answered, and those who named a time, are a quorum. 0 if they never are."""
        waits = {name: error.retry_after for name, error in self.refused.items() if error.retry_after}
        ready = set(self.answered) - set(self.blamed)
        for name in sorted(waits, key=waits.__getitem__):
            ready.add(name)
            if self._quorum.is_qualified(ready):
                return waits[name]
        return 0

    def failure(self) -> KeyquorumError:
        """The error that says why there is no key, with the reason of each custodian that did not contribute.

        If all custodians refused for the same reason, the error has that reason; otherwise it is ``NO_QUORUM``.
        """
        missing: dict[str, KeyquorumError | None] = dict.fromkeys(self._quorum.ids)
        missing.update(self.refused)
        missing.update(self.rejected)
        for name in self.answered:
            missing.pop(name, None)
        refusals = {name: "no answer" if error is None else in_words(error) for name, error in missing.items()}
        for name, why in self._wrong().items():
            refusals[name] = f"{Reason.BLAME}: {why}"
        details = dict(refusals)
        step = next_step(self._quorum, missing, set(self.answered) - set(self.blamed))
        if wait := self._retry_after():
            details[RETRY_AFTER] = str(wait)
        reasons = {None if error is None else error.reason for error in missing.values()}
        first = next((error for error in missing.values() if error is not None), None)
        if len(reasons) == 1 and first is not None and first.reason not in _NOT_ASKED and not self.answered:
            return type(first)(
                first.reason,
                about_clocks(missing, missing) or f"every custodian refused: {first.message}",
                expected=_cut(first.expected),
                actual=_cut(first.actual),
                next_step=step,
                details=details,
            )
        denied = {name: each for name, each in self.refused.items() if each.reason in (Reason.POLICY, Reason.APPROVAL)}
        if denied and not self._quorum.is_qualified(set(self._quorum.ids) - set(denied)):
            # The missing custodians could not complete a quorum, so it is useless to wait for them.
            error = denied[min(denied)]
            # Custodians have their own policies, so some may ask for no approvals.
            if not self.answered or error.reason is Reason.APPROVAL:
                message = f"refused by {', '.join(sorted(denied))}, so no quorum is left: {error.message}"
                return RefusedError(
                    error.reason,
                    message,
                    expected=error.expected,
                    actual=error.actual,
                    next_step=step,
                    details=details,
                )
        missing_words = str(self._combiner.missing())
        if self._attempt is not None and self._attempt.result() is None:
            missing_words = str(self._attempt.missing())
        if self.parts is not None and self.parts.missing:
            missing_words = f"parts of the key of {', '.join(self.parts.missing)} are missing"
        if self._terms is None and self._combiner.result() is not None:
            stated = "; ".join(f"{name}: {terms.words()}" for name, terms in sorted(self._stated.items()))
            missing_words = f"no quorum states the same lease ({stated}), and the coordinator sent no certificate"
        contradicted, expected = self._quorum.is_qualified(self.answered), self._quorum.words()
        message = f"no quorum of custodians gave {self.WHAT}: " + (by_custodian(refusals) or missing_words)
        # The data's epoch can need other custodians than the job's. Then no one has lied.
        if contradicted and not self.blamed and self.parts is not None and self.parts.missing:
            expected = "also a quorum of the custodians of the data's epoch"
            if missing:
                contradicted, message = False, f"{missing_words}: {by_custodian(refusals)}"
                details["check"] = PARTS_CHECK
            else:
                step = (
                    "All custodians have answered. Check with `keyquorum status` whether they include a quorum"
                    " of the data's epoch. If so, the header is faulty, or custodians withhold parts."
                )
        kind = RefusedError if contradicted else UnavailableError
        return kind(
            Reason.BLAME if contradicted else Reason.NO_QUORUM,
            message,
            expected=expected,
            actual=f"answers of {', '.join(sorted(self.answered)) or 'no custodian'}: {missing_words}",
            next_step=step,
            details=details,
        )


def in_words(error: KeyquorumError) -> str:
    """One custodian's refusal. Long values are cut, so that several refusals fit into one error."""
    text = f"{error.reason}: {error.message}"
    for label, value in (("expected", error.expected), ("got", error.actual)):
        if value:
            text += f"; {label} {_cut(value)}"
    return text


def _cut(value: str) -> str:
    return value[:_MAX_VALUE] + "…" * (len(value) > _MAX_VALUE)


def next_step(quorum: Quorum, errors: Mapping[str, KeyquorumError | None], answered: Iterable[str]) -> str:
    """What helps if only ``answered`` gave shares. ``errors`` has the others' refusals, and None for silence."""
    refusing = {name: each for name, each in errors.items() if each is not None and each.reason not in _NOT_ASKED}
    away = sorted(errors.keys() - refusing.keys())
    if away and (not refusing or quorum.is_qualified({*answered, *away})):
        who = f"{', '.join(away)} {'is' if len(away) == 1 else 'are'}"
        return f"Try again when {who} available. `keyquorum status` shows what each epoch can lose."
    if not refusing:
        return "Tell the operators that the custodians' answers do not fit together."
    # The absent custodians could not complete a quorum, so it is useless to wait for them.
    names, _ = max(grouped({name: in_words(each) for name, each in refusing.items()}), key=lambda each: len(each[0]))
    error = refusing[names[0]]
    if error.next_step:
        return error.next_step
    if error.reason is Reason.POLICY:
        return "Ask the policy's signers to change the policy."
    if isinstance(error, UnavailableError) or error.reason in MAY_PASS:
        return f"Try again. If this repeats, ask the admins of {', '.join(names)} about {error.reason}."
    return f"Waiting does not help. Remove the cause of {error.reason}; docs/reference/reason-codes.md says how."
