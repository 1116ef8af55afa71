"""Witness policies: files that say which logs to accept, and which witnesses must have cosigned (C2SP tlog-policy).

A policy consists of the lines ``log <vkey> [<url>]``, ``witness <name> <vkey> [<url>]``, ``group <name> <k>|all|any
<name>…`` and one ``quorum <name>``. A name must be defined before it is used, and can be a member of only one group.

This reader is stricter than the format in three ways:

- Every ``log`` key of an origin must have signed. The format needs only one. So an Ed25519 signature is not enough
  without the ML-DSA-44 signature.
- ``quorum none`` is refused. Without cosignatures, the log could show this checkpoint to a single reader.
- A witness must not use the key of a log.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW, Cosigners, witnessed
from keyquorum_core.ledger.log_keys import LogKeys, verify_log_lines
from keyquorum_core.ledger.notes import SignedNote, parse_note
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey
from keyquorum_core.times import between, moment

MAX_LOGS: Final = 64
MAX_WITNESSES: Final = 64
MAX_GROUPS: Final = 64
MAX_POLICY: Final = 1 << 19

_MAX_TOKEN: Final = 4096
_SPACE: Final = re.compile(r"[ \t]+")
_FORBIDDEN: Final = re.compile(rb"[\x00-\x08\x0b-\x1f\x7f]")
_NUMBER: Final = re.compile(r"[1-9][0-9]{0,3}", re.ASCII)
_LOG_TYPES: Final = (SignatureType.ED25519, SignatureType.ML_DSA_44)
_WITNESS_TYPES: Final = (SignatureType.ED25519_COSIGNATURE, SignatureType.ML_DSA_44)


@dataclass(frozen=True, slots=True)
class WitnessGroup:
    """A group of witnesses and other groups. It has cosigned if at least ``threshold`` of its ``members`` have."""

    threshold: int
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WitnessedCheckpoint:
    """A checkpoint that a log of the policy signed and the policy's quorum cosigned.

    ``times`` has the time of each current cosignature in POSIX seconds, by the witness's name in the policy.
    """

    checkpoint: Checkpoint
    note: SignedNote
    times: Mapping[str, int]


class _Reader:
    """Collects the definitions from the lines of a policy."""

    def __init__(self) -> None:
        self.logs: list[VerifierKey] = []
        self.witnesses: dict[str, VerifierKey] = {}
        self.groups: dict[str, WitnessGroup] = {}
        self.urls: dict[str, str] = {}
        self.quorum = ""
        self._members: set[str] = set()

    def line(self, items: list[str]) -> None:
        match items:
            case ["log", key, *url] if len(url) <= 1:
                self._log(_vkey(key, _LOG_TYPES, "log"), url)
            case ["witness", name, key, *url] if len(url) <= 1:
                self._witness(name, _vkey(key, _WITNESS_TYPES, "witness"), url)
            case ["group", name, threshold, *members] if members:
                self._group(name, threshold, tuple(members))
            case ["quorum", name]:
                self._quorum(name)
            case _:
                raise _bad("unknown kind of line", "log, witness, group or quorum with its arguments", items[0])

    def _log(self, key: VerifierKey, url: list[str]) -> None:
        if key.public in {known.public for known in self.logs}:
            raise _bad("a log key is listed twice", "each key once", key.name)
        if len(self.logs) >= MAX_LOGS:
            raise _too_many("logs", MAX_LOGS)
        self.logs.append(key)
        self.urls.update({key.encode(): item for item in url})

    def _witness(self, name: str, key: VerifierKey, url: list[str]) -> None:
        self._define(name)
        if key.public in {known.public for known in self.witnesses.values()}:
            raise _bad("a witness key is listed twice", "each key once", name)
        if len(self.witnesses) >= MAX_WITNESSES:
            raise _too_many("witnesses", MAX_WITNESSES)
        self.witnesses[name] = key
        self.urls.update({key.encode(): item for item in url})

    def _group(self, name: str, threshold: str, members: tuple[str, ...]) -> None:
        self._define(name)
        if len(self.groups) >= MAX_GROUPS:
            raise _too_many("groups", MAX_GROUPS)
        for member in members:
            if member not in self.witnesses and member not in self.groups:
                raise _bad("a member of the group is not defined before it", "a witness or group", member)
            if member in self._members:
                raise _bad("a name is used as a member twice", "each name in only one group, and once", member)
            self._members.add(member)
        words = {"all": len(members), "any": 1}
        if threshold not in words and (not _NUMBER.fullmatch(threshold) or int(threshold) > len(members)):
            raise _bad(f"bad threshold of group {name[:64]!a}", f"all, any or 1…{len(members)}", threshold)
        self.groups[name] = WitnessGroup(words.get(threshold) or int(threshold), members)

    def _define(self, name: str) -> None:
        if name == "none" or name in self.witnesses or name in self.groups:
            raise _bad("the name is already defined", "a new name other than none", name)

    def _quorum(self, name: str) -> None:
        if self.quorum:
            raise _bad("the policy has two quorum lines", "one quorum line", name)
        if name == "none":
            raise MalformedError(
                Reason.UNSUPPORTED,
                "the policy does not require any witness",
                expected="a witness or group",
                actual=name,
                next_step="Name witnesses: their cosignatures show that others have seen the same log.",
            )
        if name not in self.witnesses and name not in self.groups:
            raise _bad("the quorum is not defined", "a witness or group", name)
        self.quorum = name


@dataclass(frozen=True, slots=True)
class WitnessPolicy:
    """A parsed policy. ``urls`` has the addresses of logs and witnesses, by their encoded keys."""

    logs: tuple[VerifierKey, ...]
    witnesses: Mapping[str, VerifierKey]
    groups: Mapping[str, WitnessGroup]
    quorum: str
    urls: Mapping[str, str]

    @staticmethod
    def parse(data: bytes) -> WitnessPolicy:
        """Read a policy file.

        Raises :class:`MalformedError`, which names the line. The reason is ``UNSUPPORTED`` for ``quorum none`` and for
        keys of other types, ``DIGEST`` for a wrong key id, and otherwise ``TOO_LARGE`` or ``MALFORMED``.
        """
        if len(data) > MAX_POLICY:
            raise MalformedError(
                Reason.TOO_LARGE, "the policy is too large", expected=f"at most {MAX_POLICY} bytes", actual=len(data)
            )
        if not data.endswith(b"\n"):
            raise _bad("the policy does not end in a newline", "a newline after each line", "none after the last")
        if control := _FORBIDDEN.search(data):
            raise _bad("the policy contains a control character", "tabs and newlines only", f"{control[0][0]:#04x}")
        reader = _Reader()
        # Names may contain any bytes above 0x7f. Those that are not UTF-8 become surrogates. Only key names refuse
        # them.
        for number, line in enumerate(data.decode("utf-8", "surrogateescape")[:-1].split("\n"), 1):
            items = _SPACE.split(line.strip(" \t"))
            if items == [""] or items[0].startswith("#"):
                continue
            if max(map(len, items)) > _MAX_TOKEN:
                raise _bad(f"line {number} of the policy is too long", f"at most {_MAX_TOKEN} in a word", "more")
            try:
                reader.line(items)
            except MalformedError as error:
                raise MalformedError(
                    error.reason,
                    f"line {number} of the policy: {error.message}",
                    expected=error.expected,
                    actual=error.actual,
                    next_step=error.next_step,
                ) from None
        if not reader.quorum:
            raise _bad("the policy has no quorum line", "one quorum line", "none")
        both = {key.public for key in reader.logs} & {key.public for key in reader.witnesses.values()}
        if both:
            raise _bad(
                "a log and a witness share a key", "different keys for logs and witnesses", f"{len(both)} shared"
            )
        return WitnessPolicy(tuple(reader.logs), reader.witnesses, reader.groups, reader.quorum, reader.urls)

    def is_met_by(self, witnesses: Set[str]) -> bool:
        """Whether these witnesses are a quorum. Names that are not in the policy are ignored."""
        met = {name for name in witnesses if name in self.witnesses}
        for name, group in self.groups.items():  # members are defined before their group
            if sum(member in met for member in group.members) >= group.threshold:
                met.add(name)
        return self.quorum in met

    def verify(self, data: bytes, *, now: int, oldest: int, skew: int = CLOCK_SKEW) -> WitnessedCheckpoint:
        """Verify a checkpoint: a log of the policy must have signed it, and the quorum must have cosigned it.

        Cosignatures count if their time is from ``oldest`` to ``now`` + ``skew``, in POSIX seconds. If ``oldest`` is 0,
        cosignatures of any age count.

        Raises :class:`MalformedError` if the checkpoint is invalid. Raises :class:`RefusedError` if the policy does not
        contain the log (``LEDGER_ORIGIN``), or if a signature is missing or wrong (``SIGNATURE_MISSING``,
        ``SIGNATURE``). Also raises the errors of :meth:`check`.
        """
        note = parse_note(data, "a checkpoint")
        checkpoint = Checkpoint.parse(note.text)
        keys = [key for key in self.logs if key.name == checkpoint.origin]
        if not keys:
            raise RefusedError(
                Reason.LEDGER_ORIGIN,
                "the checkpoint is from a log that is not in the policy",
                expected=", ".join(sorted({key.name for key in self.logs}))[:400],
                actual=ascii(checkpoint.origin),
            )
        verify_log_lines(note, checkpoint, keys)
        return WitnessedCheckpoint(checkpoint, note, self.check(note, checkpoint, now=now, oldest=oldest, skew=skew))

    def check(
        self, note: SignedNote, checkpoint: Checkpoint, *, now: int, oldest: int, skew: int = CLOCK_SKEW
    ) -> dict[str, int]:
        """Verify only the cosignatures. Returns the time of each current one, by witness.

        Raises :class:`RefusedError` with one of these reasons:

        - ``SIGNATURE``: the cosignature of a known witness is wrong
        - ``STALE``: the quorum has cosigned, but some cosignatures are too old or from the future
        - ``NO_QUORUM``: the quorum has not cosigned
        """
        seen = witnessed(
            note, checkpoint, {name: (key,) for name, key in self.witnesses.items()}, now=now, oldest=oldest, skew=skew
        )
        if not self.is_met_by(seen.current.keys()):
            raise self._refusal(seen, now, oldest, skew)
        return dict(seen.current)

    def _refusal(self, seen: Cosigners, now: int, oldest: int, skew: int) -> RefusedError:
        untimely = self.is_met_by({*seen.current, *seen.stale, *seen.early})
        found = [
            f"{name} at {moment(time)}"
            for part in (seen.current, seen.stale, seen.early)
            for name, time in part.items()
        ]
        return RefusedError(
            Reason.STALE if untimely else Reason.NO_QUORUM,
            f"the checkpoint is not cosigned{' in time' if untimely else ''} by the quorum of witnesses",
            expected=f"{self.quorum[:64]!a}, {between(oldest, now + skew)}",
            actual=ascii(", ".join(found)[:400]) if found else "no cosignature of a known witness",
        )


def witness_policy(log: LogKeys, witnesses: Mapping[str, tuple[VerifierKey, VerifierKey]], threshold: int) -> bytes:
    """Write a policy file that requires a log and ``threshold`` of the witnesses. Each witness must sign with both
    keys.

    ``witnesses`` has their keys (:attr:`Cosigner.keys`) by any names. Raises :class:`MalformedError`, like
    :meth:`WitnessPolicy.parse`.
    """
    lines = [f"log {key.encode()}" for key in (log.ed25519, log.ml_dsa_44)]
    for name, keys in witnesses.items():
        lines += ["", *(f"witness {name}/{key.type:#04x} {key.encode()}" for key in keys)]
        lines.append(f"group {name} all " + " ".join(f"{name}/{key.type:#04x}" for key in keys))
    lines += ["", f"group witnesses {threshold} " + " ".join(witnesses), "quorum witnesses", ""]
    policy = "\n".join(lines).encode()
    WitnessPolicy.parse(policy)
    return policy


def _vkey(text: str, types: tuple[SignatureType, ...], what: str) -> VerifierKey:
    key = VerifierKey.parse(text)
    if key.type not in types:
        raise MalformedError(
            Reason.UNSUPPORTED,
            f"a {what} cannot have a key of type {key.type:#04x}",
            expected=", ".join(f"{known:#04x}" for known in types),
            actual=f"{key.type:#04x}",
        )
    return key


def _bad(message: str, expected: str, actual: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=ascii(actual[:80]))


def _too_many(what: str, limit: int) -> MalformedError:
    return MalformedError(Reason.TOO_LARGE, f"too many {what} in the policy", expected=f"at most {limit}")
