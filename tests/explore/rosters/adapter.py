"""Runs the real rules for new rosters on one custodian's view. No other file of the search knows their insides.

Roster *n* is leaf 2 *n* + 1 of every log. The leaves with even numbers stand for all other changes and releases.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Sequence
from functools import lru_cache
from types import SimpleNamespace
from typing import NamedTuple

from keyquorum_core.changes import handover
from keyquorum_core.changes.state import InForce
from keyquorum_custodian.decide.replacements import have_stopped
from keyquorum_custodian.decide.transitions import commits, roster_rules
from keyquorum_custodian.ledger.vouchers import DECIDED
from keyquorum_custodian.transitions import commits as decisions
from keyquorum_custodian.transitions import declarations
from tests.explore.rosters.chains import Link, Voter

_MODULES = roster_rules, commits, decisions, declarations
LONG_AGO, NOW = 1_800_000_000, 1_801_000_000
"""All rosters were signed, and all forks made, long ago. Only what voters still vouch for has a lasting effect."""


def ledger_entry_of(link: Link) -> int:
    return 2 * link.number + 1


class Memory(NamedTuple):
    """What a custodian has on its disk."""

    installed: Link
    decided: int = 0
    """The number of decided leaves in the log of that roster."""
    has_moved: bool = False
    """Whether it has followed an earlier log."""
    earlier: Link | None = None
    """The last roster that it saw decided in an earlier log."""
    has_older: bool = False
    """Whether it has the roster from before the upgrade."""


class Shown(NamedTuple):
    """What the coordinator shows it, and what its admin can find out. Sets of voters are masks."""

    newest: Link
    """The log has the rosters up to this one, and one more leaf."""
    sizes: tuple[tuple[Voter, int], ...]
    """The number of these leaves that each voter has cosigned."""
    fresh: int
    """The voters that still cosign exactly these leaves."""
    stopped: int
    """The custodians whose operators say that they are stopped for good."""
    words: tuple[int, ...] | None = None
    """For each roster, the custodians whose confirmation the log has. None if the rules must not ask."""
    older_runs: bool = False
    """Whether a custodian still runs with the roster from before the upgrade."""
    handovers: bool = True
    accepted: bool = True
    """False if the log lacks something that the custodian knows of the one before, and its admin has not approved."""
    unread: int = 0
    signed: frozenset[tuple[int, str]] = frozenset()
    """Further confirmations, each as a roster's number and a key's fingerprint. Only these count for rule 8."""


class Result(NamedTuple):
    decided: int
    serves: bool
    """Whether the decision time is now."""
    confirms: int | None = None
    """The number of the roster for which the custodian offers its confirmation."""
    waits: str = ""


def checks() -> list[str]:
    """The conditions that are marked as checks."""
    return [ast.unparse(node.test) for each in _MODULES for node in _checks(*_source(each))]


class Rules:
    """A private copy of the product's modules, in which the condition ``without`` is never true.

    ``edit`` is a piece of their source, and the text that replaces it.
    """

    def __init__(self, without: str = "", *, waits_for_absent: bool = False, edit: tuple[str, str] = ("", "")) -> None:
        if edit[0]:
            assert sum(inspect.getsource(each).count(edit[0]) for each in _MODULES) == 1, f"not unique: {edit[0]}"
        rules, committing, code, words = (_load(each, without, edit) for each in _MODULES)
        # Declarations can end the wait of rule 8, so a search without ``Shown.signed`` must not rely on it.
        if not waits_for_absent:
            rules["rule_8_why_wait"] = lambda *_: ""
        committing["rules"] = code["roster_rules"] = words["roster_rules"] = SimpleNamespace(**rules)
        code["commit_progress"] = committing["commit_progress"]
        code["peek_roster"] = words["peek_roster"] = lambda content: content
        code["LedgerStore"] = lambda disk: disk
        code["AdminRequests"] = lambda disk, admin, kind: admin
        code["roster_before"] = lambda disk, roster: disk.older and disk.older.roster
        code["served_before"] = lambda disk, roster, me: disk.served_before
        code["has_signed_handover"] = lambda disk, topic: True  # the search forges none
        self._decisions = code["LedgerCommits"]
        self._confirmations = words["CommitDeclarations"]
        self.run = lru_cache(maxsize=1 << 16)(self._run)

    def _run(self, me: Voter, memory: Memory, shown: Shown) -> Result:
        """Start the custodian, and let it read the log and the cosignatures."""
        installed, read = memory.installed, ledger_entry_of(shown.newest) + 2
        vouchers = _Vouchers(me, installed, shown)
        if not installed.by_ledger:
            trust = installed.roster.log_trust()
            serves = trust.decided_at({**vouchers.until, me.name: NOW}) == NOW
            return Result(trust.decided_at({**vouchers.sizes, me.name: read}), serves)
        admin, log = _Admin(me, installed, shown), _Log(installed, shown, memory.decided)
        earlier = memory.earlier and _in_force(memory.earlier)
        rules = self._decisions(
            me.name,
            installed.roster,
            keystore=_Disk(me, memory),
            changes=log,
            vouchers=vouchers,
            new_log=SimpleNamespace(
                accepted=shown.accepted,
                earlier=SimpleNamespace(log="earlier") if memory.has_moved else None,
                earlier_roster=lambda: earlier,
                require=lambda: None,
                warnings=list,
            ),
            restore_state=SimpleNamespace(mark=me.restored or None, restored=False, unheard=admin.unheard),
            approvals=admin,
            clock=lambda: NOW,
        )
        log.committed_size = decided = rules.count_committed(read, read + shown.unread)
        if shown.accepted and not shown.unread:
            rules.require()
        log.said, log.signed = (), frozenset()
        identity = SimpleNamespace(public=installed.entry(me).identity)
        log.roster = installed.roster  # the coordinator can keep the word for a log that names this custodian
        offers = self._confirmations(installed.roster, log, identity, lambda: NOW).offers()
        return Result(decided, vouchers.decided_at == NOW, offers[0] if offers else None, "; ".join(rules.warnings()))


class _Word(NamedTuple):
    """Stands in for ``CommitDeclaration``. Branches can differ only in releases, so a word counts in all of them."""

    roster: int
    custodian: str

    @property
    def topic(self) -> _Word:
        return self

    def sign(self, *_) -> int:
        return self.roster


class _Log:
    """Stands in for ``LedgerChanges``. The content of a roster's leaf is the roster itself."""

    log, history = "present", ""

    def __init__(self, installed: Link, shown: Shown, decided: int) -> None:
        self._shown, self._leaves = shown, _leaves(shown.newest)
        self._known = max(installed, shown.newest, key=ledger_entry_of)
        self.committed_size, self.said, self.signed = decided, shown.words, shown.signed
        self.roster = shown.newest.roster if self._leaves else None

    def at(self, _tag: str, size: int) -> InForce | None:
        return next((each for each in reversed(self._leaves) if each.index < size), None)

    def all_of(self, _topic) -> list[InForce]:
        return self._leaves

    def committed(self, topic) -> InForce | None:
        return self.at(topic.tag, self.committed_size)

    def index_of(self, digest: str) -> int | None:
        return next((each.index for each in self._leaves if each.digest == digest), None)

    def content(self, digest: str):
        return next(each.content for each in self._leaves if each.digest == digest)

    def before(self, size: int) -> tuple[int, int]:
        return size // 2 - 1, LONG_AGO

    def commit_declaration(self, roster: InForce, custodian) -> _Word:
        return _Word(self.before(roster.index + 1)[0], custodian.fingerprint)

    def newest(self, topic):
        if isinstance(topic, _Word):
            return topic if topic in self.signed else None
        return self._leaves[-1] if self._leaves else None

    def has(self, topic) -> bool:
        if isinstance(topic, _Word):
            if topic in self.signed:
                return True
            assert self.said is not None, "the search assumes that only a custodian without a decided roster asks"
            return bool(self.said and self.said[topic.roster] & _fingerprints(self._known)[topic.custodian])
        return self._shown.handovers and topic in _handovers(self._known)


class _Vouchers:
    """A custodian can verify only the cosignatures of its installed roster's voters."""

    def __init__(self, me: Voter, installed: Link, shown: Shown) -> None:
        known = [(voter, size) for voter, size in shown.sizes if voter != me and voter in installed.voters]
        self.sizes = {voter.name: size for voter, size in known}
        self.until = self.heard = {voter.name: NOW if voter.bit & shown.fresh else LONG_AGO for voter, _ in known}
        self.decided_at = 0

    def propose(self, decided_at: int, _history: str) -> None:
        self.advance(decided_at)  # the product may wait longer

    def advance(self, decided_at: int) -> None:
        self.decided_at = max(self.decided_at, decided_at)


class _Disk:
    """Stands in for the keystore and ``LedgerStore``."""

    def __init__(self, me: Voter, memory: Memory) -> None:
        first, self._installed = memory.installed.chain[0], memory.installed
        self.older = first if memory.has_older else None
        self.served_before = memory.has_older and me in first.custodians and me not in memory.installed.renewals

    def vouchers(self, _log: str) -> dict[str, int]:
        return dict.fromkeys([DECIDED, *(each.name for each in self._installed.voters)], LONG_AGO)


class _Admin:
    """Stands in for ``Requests``. This admin approves every request that is true, and no other."""

    open = "request"

    def __init__(self, me: Voter, installed: Link, shown: Shown) -> None:
        self._installed, self._shown = installed, shown
        others = (each for each in installed.custodians if each != me)
        # An admin approves a return also without a custodian that is only away.
        self.unheard = tuple(each.name for each in others if me.restored)

    def approved(self, _about: Sequence[str], lines: Sequence[str]) -> bool:
        installed, text = self._installed, " ".join(lines)
        left = re.search(r"the keys of (.*?), so ", text)
        older = "sets no minimum cluster version" in text
        assert left or older, f"the search does not know when this is true: {text}"
        if older and self._shown.older_runs:
            return False
        named = left[1].split(", ") if left else ()
        chain = max(installed, self._shown.newest, key=ledger_entry_of).chain
        meant = (each for link in chain for each in link.custodians if each.name in named and self._is_gone(link, each))
        return all(each.bit & self._shown.stopped for each in meant)

    def has_approved(self, line: str) -> bool:
        """With its return, the admin confirms that all custodians have stopped whose keys the roster lacks."""
        assert line == have_stopped(self._installed.roster), f"the search does not know when this is true: {line}"
        chain = max(self._installed, self._shown.newest, key=ledger_entry_of).chain
        gone = (each for link in chain for each in link.custodians if self._is_gone(link, each))
        return all(each.bit & self._shown.stopped for each in gone)

    def _is_gone(self, link: Link, custodian: Voter) -> bool:
        """A request names only an id. It cannot mean the holder whose keys the asking custodian can verify."""
        renewed = self._installed.renewals.get(custodian, 0) - link.renewals.get(custodian, 0)
        return custodian not in self._installed.custodians or renewed not in (0, int(self._shown.handovers))

    def withdraw(self) -> None:
        pass


def _in_force(link: Link) -> InForce:
    return InForce(link.roster.digest, str(link.roster.version), ledger_entry_of(link), lambda: link.roster)


@lru_cache(maxsize=64)
def _leaves(newest: Link) -> list[InForce]:
    return [_in_force(link) for link in newest.chain if link.by_ledger]


@lru_cache(maxsize=64)
def _handovers(newest: Link) -> list[object]:
    return [
        handover.topic(link.previous.entry(each).identity, link.entry(each).identity)
        for link in newest.chain[1:]
        for each, count in link.renewals.items()
        if count != link.previous.renewals.get(each, 0)
    ]


@lru_cache(maxsize=64)
def _fingerprints(newest: Link) -> dict[str, int]:
    return {link.entry(each).identity.fingerprint: each.bit for link in newest.chain for each in link.custodians}


def _source(module, edit: tuple[str, str] = ("", "")) -> tuple[ast.Module, list[str]]:
    text = inspect.getsource(module).replace(*edit)
    return ast.parse(text), text.splitlines()


def _checks(tree: ast.Module, lines: Sequence[str]) -> list[ast.If]:
    found = [node for node in ast.walk(tree) if isinstance(node, ast.If)]
    marked = [node for node in found if "# check" in "".join(lines[node.lineno - 1 : node.body[0].lineno - 1])]
    return sorted(marked, key=lambda node: node.lineno)


def _load(module, without: str, edit: tuple[str, str]) -> dict[str, object]:
    tree, lines = _source(module, edit)
    for node in _checks(tree, lines):
        if ast.unparse(node.test) == without:
            node.test = ast.copy_location(ast.Constant(value=False), node.test)
    code: dict[str, object] = {"__name__": module.__name__}
    exec(compile(tree, module.__file__, "exec"), code)  # noqa: S102
    return code
