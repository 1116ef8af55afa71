"""Describes a document's changes as lines for people: ``-`` marks a removed value and ``+`` a new one.

The lines are made from the signed bytes on the reader's own machine, and leave out no change. The signed values
decide what has changed, because two values can have one text. The version is in the document's title.
"""

from __future__ import annotations

import difflib
import hashlib
import json
import re
import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Final, NamedTuple

from keyquorum_core.ceremony.key_policy import retention_of
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import MalformedError
from keyquorum_core.joining.documents import MEMBERS, ROSTER, Document, read_members
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import REVOCATIONS, Revocations
from keyquorum_core.times import LAST_SECOND, moment, utc
from keyquorum_runtime.tls.certificates import name_of
from keyquorum_runtime.tls.pairs import dates_of, is_one_of

NOT_SHOWABLE: Final = "! NOT SHOWABLE: its text would be far larger than the document itself. Refuse it."
"""The only line for a document above the budget."""
REVOCABLE: Final = ("policy", ROSTER)
"""The kinds of documents that a revocation can name."""
# The budgets grow with the input. With fixed ones, each of many small proposals could cost as much as the largest.
_FREE_CHARACTERS: Final = 64 << 10
_CHARACTERS_PER_BYTE: Final = 8
_FREE_STEPS: Final = 50_000
_STEPS_PER_LINE: Final = 64
_MAX_STEPS: Final = 5_000_000
_DURATION: Final = re.compile(r"(?:^|[/_])(?:seconds|age)$")
_DATE: Final = re.compile(r"(?:^|[/_])(?:at|until)$")
_HIDDEN: Final = re.compile(r"[^ -~]+")
_UNITS: Final = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))
_SAME_WORDS: Final = "The fingerprint phrase is the same, but the digest is not. A false digest REMOVES the member"
_SAME_CERTIFICATE: Final = "The certificate is the same, but its PEM text is not. Nodes of earlier releases can STOP"


class _Fact(NamedTuple):
    """A ``signed`` value whose ``text`` for people leaves something out. ``warning`` explains a change of that part."""

    text: str
    signed: str
    warning: str = "It reads the same, but the signed value has changed"

    def __str__(self) -> str:
        return self.text


class _BoundedMatcher(difflib.SequenceMatcher[str]):
    """Finds equal lines until its steps are used up. The other lines count as removed and added, so none is hidden.

    Chosen lines would make difflib's time cubic."""

    def __init__(self, old: list[str], new: list[str]) -> None:
        super().__init__(None, old, new)
        self._steps = min(_FREE_STEPS + _STEPS_PER_LINE * (len(old) + len(new)), _MAX_STEPS)
        # A search visits each old line, and each place that difflib has indexed for it.
        places = vars(self)["b2j"]
        self._steps_before = [0, *accumulate(1 + len(places.get(each, ())) for each in old)]

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> difflib.Match:
        steps = self._steps_before[-1 if ahi is None else ahi] - self._steps_before[alo]
        if steps > self._steps:
            return difflib.Match(alo, blo, 0)
        self._steps -= steps
        return super().find_longest_match(alo, ahi, blo, bhi)


def is_showable(document: Document) -> bool:
    """Whether the text of a document is within the budget. Each value repeats its path, which can be very long."""
    size = len(json.dumps(document.body, separators=(",", ":"), ensure_ascii=False).encode())
    left = _FREE_CHARACTERS + _CHARACTERS_PER_BYTE * size
    for path, fact in _flat("", document.body):
        left -= len(ascii(path)) + len(ascii(fact.text))
        if left < 0:
            return False
    return True


def differences(before: Document | None, after: Document, register: Register | None = None) -> tuple[str, ...]:
    """The changes from ``before`` to ``after``. For new keys in a roster, also the words of their request."""
    if not is_showable(after):
        return (NOT_SHOWABLE,)
    # Operators must be able to replace such a document.
    if before and not is_showable(before):
        return (_not_compared(before), *differences(None, after, register))
    lines = _compared(_facts(before) if before else {}, _facts(after))
    if before:
        lines += _other_changes(before, after)
    if before and after.replaces not in ("", before.digest):
        lines.insert(0, f"  Its signers compared it with another version. This is the difference to {before.title}.")
    if after.kind == MEMBERS and before and read_members(after.body).items() - read_members(before.body).items():
        lines.append("  Compare the fingerprint phrase of each new member with that member, by telephone.")
    if isinstance(after.content, Roster) and register is not None:
        lines += sorted(
            f"  fingerprint phrase of {each}: {each.words}"
            for each in register.requests.values()
            if names_keys_of(after.roster, each) and not (before and names_keys_of(before.roster, each))
        )
    if isinstance(after.content, CeremonyPlan) and after.content.kind == "destroy":
        lines.append("  Data under this epoch can NEVER be decrypted again.")
    return tuple(lines)


def removals(before: Document, after: Document) -> list[str]:
    """The values of ``before`` that ``after`` lacks or changes, under a heading. For a document shown in full."""
    if not is_showable(after):
        return []
    if not is_showable(before):
        return [_not_compared(before)]
    old, new = _facts(before), _facts(after)
    del old["valid"]  # each version has its own dates
    lines = []
    for name, was in old.items():
        found = _compared({name: was}, {name: new[name]} if name in new else {})
        if any(each.startswith("-") for each in found):
            lines += [each for each in found if not each.startswith("+")]
    return [f"  Compared with {before.title}, it lacks:", *lines] if lines else []


def revoked_notes(before: Document, lists: Iterable[Document | None]) -> list[str]:
    """A warning for the successor of ``before``, if one of these lists of revocations names ``before``."""
    # A revocation names a digest. One operator could undo it with a successor that only has other dates.
    for each in lists:
        if each is None or not isinstance(each.content, Bulletin):
            continue
        with suppress(MalformedError):  # no custodian uses such a list
            if entry := Revocations.read(each.content).find(before.kind, before.digest):
                warning = f"! {before.title} is REVOKED. All that this document keeps of it comes into force again."
                return [warning, f"  The reason was: {json.dumps(entry.reason)}"]
    return []


def changes(before: Roster | None, after: Roster) -> list[str]:
    """The changes between two rosters. Without the first, all of the second."""
    if before is None:
        return _compared({}, dict(_members(after)))
    return _compared(dict(_members(before)), dict(_members(after))) + _other_roster_changes(before, after)


def key_changes(before: CeremonyPlan, after: CeremonyPlan) -> list[str]:
    """The changes between two plans. A plan leaves out some false values, so only this shows their removal."""
    old, new = (dict(_flat("", json.loads(each.to_payload()))) for each in (before, after))
    return _compared(old, new)


def names_keys_of(roster: Roster, request: JoinRequest) -> bool:
    """Whether the roster has exactly the keys of a custodian's, operator's or coordinator's request."""
    if request.role == "custodian":
        return request.custodian.is_among(roster.custodians)
    if request.role == "coordinator":
        log_key = roster.log_key.encode() if roster.log_key else ""
        return is_one_of(request.parts["certificate"], roster.coordinator_tls) and request.text("log_key") == log_key
    return request.role == "operator" and request.person in roster.operator_identities().items()


def _not_compared(before: Document) -> str:
    return f"  What it lacks of {before.title} is NOT shown, because that version is not showable."


def _other_changes(before: Document, after: Document) -> list[str]:
    """The changes of values that a document shown in full leaves out."""
    old, new = before.content, after.content
    if isinstance(old, Roster) and isinstance(new, Roster):
        return _other_roster_changes(old, new)
    if not isinstance(old, Bulletin) or not isinstance(new, Bulletin):
        return []
    lines = _compared(_heading(old), _heading(new))
    if new.kind == REVOCATIONS.name:
        with suppress(MalformedError):
            first, second = (list(_entries(Revocations.read(each))) for each in (old, new))
            lines += _reordered("entries", first, second)
    return lines


def _heading(bulletin: Bulletin) -> dict[str, str]:
    return {"kind": bulletin.kind, "cluster": bulletin.cluster, "cluster id": bulletin.cluster_id or "none"}


def _other_roster_changes(before: Roster, after: Roster) -> list[str]:
    lines = _reordered("coordinator certificates", before.coordinator_tls, after.coordinator_tls)
    if after.previous not in (before.digest, before.previous):
        lines.append(f"  It does not follow version {before.version} directly, but the roster {after.previous or '-'}.")
    return lines


def _reordered(what: str, old: Sequence[object], new: Sequence[object]) -> list[str]:
    kept = set(old) & set(new)
    if [each for each in old if each in kept] == [each for each in new if each in kept]:
        return []
    return [f"  The {what} that stay have another order, or are repeated differently."]


def _compared(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    lines = []
    for name in {**old, **new}:
        was, now = old.get(name), new.get(name)
        if was == now:
            continue
        if isinstance(was, _Fact) and isinstance(now, _Fact) and was.text == now.text:
            lines += [f"- {name}: {was.signed}", f"+ {name}: {now.signed}", f"  {now.warning}."]
            continue
        first, second = (str(side[name]).split("\n") if name in side else [] for side in (old, new))
        if max(len(first), len(second)) > 1:
            lines += _changed_lines(name, first, second)
        else:
            lines += [f"{sign} {name}: {each}" for sign, side in (("-", first), ("+", second)) for each in side]
    return [row for each in lines for row in visible_rows(each, f"{each[0]}   ")]


def visible_rows(line: str, prefix: str = "") -> list[str]:
    """A line of a signed text in printable ASCII. The rows after the first begin with ``prefix``."""
    # A carriage return ends a comment in Cedar. The rule behind it must not look like a part of that comment.
    first, *others = re.split(r"(?<=\r)(?=.)", line)
    rows = [first, *(prefix + each for each in others)]
    # A letter that is invisible, or looks like another one, could keep a `forbid` from ever matching.
    # Backslashes and quotes stay as they are. Otherwise a string could seem to end at another place.
    return [_HIDDEN.sub(lambda found: ascii(found[0])[1:-1], each) for each in rows]


def _changed_lines(name: str, old: list[str], new: list[str]) -> Iterator[str]:
    for group in _BoundedMatcher(old, new).get_grouped_opcodes(8):
        yield f"  {name}:"
        if len(name) > 200:  # the budget counts a path only once
            name = f"{name[:200]}..."
        for tag, old_start, old_end, new_start, new_end in group:
            if tag == "equal":
                yield from (f"    {each}" for each in old[old_start:old_end])
            else:
                yield from (f"-   {each}" for each in old[old_start:old_end])
                yield from (f"+   {each}" for each in new[new_start:new_end])


def _facts(document: Document) -> dict[str, object]:
    content = document.content
    if isinstance(content, Roster):
        return dict(_members(content))
    valid = {"valid": _validity(document)}
    if isinstance(content, Bulletin) and content.last_moment:
        valid["can enter the ledger"] = _Fact(f"until {moment(content.last_moment)}", str(content.last_moment))
    if document.kind == MEMBERS:
        members = read_members(document.body).items()
        return {**valid, **{name: _Fact(words_of(digest), digest, _SAME_WORDS) for name, digest in members}}
    if isinstance(content, Bulletin) and document.kind == REVOCATIONS.name:
        with suppress(MalformedError):  # such a body is shown as it is
            return {**valid, **dict(_entries(Revocations.read(content)))}
    body = json.loads(content.to_payload()) if isinstance(content, CeremonyPlan) else document.body
    return {**valid, **dict(_flat("", body))}


def _validity(document: Document | Roster) -> _Fact:
    first, last = document.issued_at, document.expires_at
    return _Fact(f"{utc(first)} to {utc(last)} UTC", json.dumps([first, last]))


def _entries(revocations: Revocations) -> Iterator[tuple[str, _Fact]]:
    for state, entries in (("REVOKED", revocations.revoked), ("no longer revoked", revocations.lifted)):
        for each in entries.values():
            text = f"{state} since {moment(each.at)}: {each.reason}"
            yield f"{each.target} {each.subject}", _Fact(text, json.dumps(each.as_json()))


def _duration(seconds: int) -> str:
    """Exact, such as ``1 day 2 hours``."""
    parts = []
    for unit, size in _UNITS:
        count, seconds = divmod(seconds, size)
        if count:
            parts.append(f"{count} {unit}{'s' * (count > 1)}")
    return " ".join(parts)


def _shown(path: str, value: object) -> str:
    """A value as JSON, but with dates and durations in ordinary units."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(name)}: {_shown(name, each)}" for name, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(_shown(path, each) for each in value) + "]"
    if type(value) is int and value > 0:
        ending = path[-16:]  # a long path would be searched again for each number of a list
        if _DATE.search(ending):
            return moment(value) if value <= LAST_SECOND else f"{moment(value)} ({value})"
        if path.endswith("retain_seconds"):
            retention = retention_of(value)
            return "until the operators destroy the epoch" if retention is None else _duration(retention)
        if _DURATION.search(ending):
            return _duration(value)
    return json.dumps(value)


def _flat(path: str, value: object) -> Iterator[tuple[str, _Fact]]:
    """Each value with its path. An object in a list stays on one line, so that an insertion changes only that line."""
    if isinstance(value, dict) and value:
        for name, each in value.items():
            # Two values must never have one path, or the second would hide the first.
            step = json.dumps(name) if "/" in name or '"' in name else name
            yield from _flat(f"{path}/{step}", each)
    elif isinstance(value, list) and any(isinstance(each, dict) for each in value):
        yield path, _Fact("\n".join(_shown(path, each) for each in value), json.dumps(value))
    else:
        text = value if isinstance(value, str) and ("\n" in value or "\r" in value) else _shown(path, value)
        yield path, _Fact(text, json.dumps(value))


class CertificateFacts(NamedTuple):
    """``sha256`` is the fingerprint that `openssl x509 -fingerprint -sha256` prints."""

    name: str
    sha256: str
    expires_at: int


def certificate_facts(pem: str) -> CertificateFacts:
    try:
        return CertificateFacts(
            name_of(pem.encode()), _sha256(ssl.PEM_cert_to_DER_cert(pem)), dates_of(pem.encode())[1]
        )
    except (MalformedError, ValueError):
        return CertificateFacts("UNREADABLE", _sha256(pem.encode()), 0)


def _members(roster: Roster) -> Iterator[tuple[str, object]]:
    yield "cluster", f"{roster.cluster}, committee {roster.committee}"
    yield "valid", _validity(roster)
    if roster.oldest_release:
        yield "minimum cluster version", f"{roster.oldest_release}; older nodes stop working, and this cannot be undone"
        yield "cluster id", roster.cluster_id
    yield "a quorum is", roster.quorum_of().words()
    yield "quorum rule", jcs.dumps(roster.quorum_of().rule).decode()
    for each in roster.custodians:
        yield f"custodian {each.id}", f"in {each.jurisdiction} {each.place}"
        yield f"fingerprint of {each.id}", each.identity.fingerprint
        yield f"encryption key of {each.id}", _sha256(each.hpke)
        yield f"witness keys of {each.id}", _sha256(each.witness_key.encode().encode())
        pem = each.tls_certificate
        yield f"TLS certificate of {each.id}", _certificate(certificate_facts(pem).sha256, pem)
    for operator in roster.operators:
        yield f"operator {operator.name}", operator.identity.fingerprint
    yield "operators who must sign", roster.operator_threshold
    texts: dict[CertificateFacts, str] = {}
    for pem in roster.coordinator_tls:  # one certificate can be there in several forms
        facts = certificate_facts(pem)
        texts[facts] = texts.get(facts, "") + pem
    for facts, pem in texts.items():
        yield f"coordinator certificate {facts.sha256}", _certificate(facts.name, pem)
    if roster.log_key is not None:
        yield "ledger", f"{roster.log_key.origin}, keys {_sha256(roster.log_key.encode().encode())}"
    yield "ledger URL", roster.log_url or "none"
    for witness in roster.independent:
        yield f"witness {witness.name}", f"{witness.url}, {_sha256(jcs.dumps(witness.as_json()))}"
    yield "witnesses who must cosign", roster.witnesses_needed


def _certificate(text: str, pem: str) -> _Fact:
    return _Fact(text, f"PEM text with SHA-256 {_sha256(pem.encode())}", _SAME_CERTIFICATE)


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
