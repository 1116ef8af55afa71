"""The defences of the product, each with the edit that removes it, and a story in which that must break a promise."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable
from typing import NamedTuple

from keyquorum.admin.keys.outcomes import NewEpoch
from keyquorum.cluster import held_epochs, keys
from keyquorum.cluster.held_epochs import EpochListings
from keyquorum_core.changes import agreement, epochs
from keyquorum_core.migration import epoch_lists
from keyquorum_custodian.ceremonies.ledger_effects import LedgerEffects
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.decide.ceremonies import making as make_checks
from keyquorum_custodian.migration.old_epochs import OlderEpochs
from keyquorum_custodian.server.calls import description
from tests.explore.epochs.client import Memory
from tests.explore.epochs.custodian import Custodians
from tests.explore.epochs.search import Search

_VERDICTS = (
    keys._as_stated,
    keys.require_real,
    keys._is_gone,
    keys.has_erased,
    keys.may_be_older,
    keys.imported_newest,
    keys.is_imported_as_newest,
    NewEpoch._require_committed,
    agreement._why_not,
)


class Defence(NamedTuple):
    function: Callable
    text: str
    instead: str
    story: str
    rule: str = "2 of 3"

    def search(self, unchanged: Search) -> Search:
        """A search that remembers only what does not depend on this defence."""
        cluster, custodians, memory = unchanged.cluster, unchanged.custodians, unchanged.memory
        if self.function in _VERDICTS:
            return Search(cluster, custodians, Memory())
        if self.function.__module__.startswith("keyquorum."):
            return Search(cluster, custodians, Memory(memory.numbers, memory.verdicts))
        return Search(cluster, Custodians(cluster), memory)

    def remove(self, patch) -> None:
        source = textwrap.dedent(inspect.getsource(self.function))
        assert source.count(self.text) == 1, f"{self.function.__qualname__} has changed: {self.text}"
        module = compile(source.replace(self.text, self.instead), "edited", "exec")  # annotations stay text
        [code] = (each for each in module.co_consts if getattr(each, "co_name", "") == self.function.__name__)
        patch.setattr(self.function, "__code__", code)


_NEW, _ROTATED = "upgrade create-some", "upgrade create-some rotate"
_OLD, _OLD_ROTATED = "create upgrade import", "create rotate upgrade import"
_NEWCOMER = "create upgrade import new"

DEFENCES = {
    # The client, about one epoch.
    "a certificate needs a quorum": Defence(keys.require_real, "if not real:", "if False:", _NEW),
    "a new certificate must be decided": Defence(keys.may_be_older, "return ", "return True or ", _NEW),
    "an older one must be uncontested": Defence(
        keys.require_real, " and claimed.is_uncontested(current, quorum)", "", "create upgrade"
    ),
    "the ledger names the newest": Defence(keys._as_stated, "entered == claimed.digest", "True", _ROTATED),
    "by its digest, not its number": Defence(
        keys._as_stated,
        "entered == claimed.digest",
        "statements.newest(key_topic(found.key_id)).value.endswith(f'-{found.epoch}')",
        "create upgrade new rotate",
        "3 of 5",
    ),
    "the import names the newest": Defence(keys._as_stated, "imported == claimed.held", "True", _OLD_ROTATED),
    "a quorum agrees on the import": Defence(
        keys.imported_newest,
        "read(statements.newest(old_key(key_id)))",
        "parse(min(each.topic(old_key(key_id).tag).newest_means for each in statements.current.values()))",
        _OLD_ROTATED,
    ),
    "no new work before the import": Defence(keys._as_stated, "else UNCONFIRMED", "else 'active'", "create upgrade"),
    "an erasure needs a quorum": Defence(
        keys._as_stated,
        "erased = quorum_says(",
        "erased = (lambda holds: any(map(holds, statements.current.values())))(",
        "create upgrade",
    ),
    "an erasure must be decided": Defence(keys.has_erased, ".decided_means", ".newest_means", f"{_NEW} destroy"),
    "no holder of a destroyed epoch": Defence(keys._is_gone, "and not any(", "or False and any(", "create upgrade"),
    "a quorum knows a destroyed epoch": Defence(keys._is_gone, "is_known and ", "", "create upgrade new"),
    "only the newest is returned": Defence(keys.get_key, "epoch is None and not is_newest", "False", _ROTATED),
    "also if it is remembered": Defence(keys.if_still_newest, "is_newest and ", "", _ROTATED),
    # The client, about lists and outcomes.
    "a gap is looked into": Defence(
        held_epochs.KeyLists.complete_epochs, "len(numbers) == max(numbers)", "True", _ROTATED
    ),
    "a quorum lacks a missing epoch": Defence(
        EpochListings.with_hidden_epochs, "if not self.", "if 0 and self.", _ROTATED
    ),
    "a quorum lacks a missing key": Defence(EpochListings.with_hidden, "if not self.", "if 0 and self.", _NEW),
    "an epoch hides no later one": Defence(
        EpochListings.with_hidden, "key_id: each.epoch for", "key_id: 9 for", _ROTATED
    ),
    "nor in the list of epochs": Defence(held_epochs._has_active, 'each.state == "active"', "True", _OLD_ROTATED),
    "done means decided": Defence(
        NewEpoch._require_committed, "RequiredOutcome.DECISION", "RequiredOutcome.LEDGER", _NEW
    ),
    "in force means everywhere": Defence(
        agreement._why_not, "not restricts and digest not in", "0 and digest in", _NEW
    ),
    # The ledger's rules.
    "no certificate of an earlier roster": Defence(
        epochs.judge_certificate, "roster_digest=roster.digest", "roster_digest=plan.roster_digest", "upgrade"
    ),
    "a certificate follows the last one": Defence(
        epochs.judge_certificate,
        "_require_follows(plan, span.last, predecessor.digest)",
        "",
        "upgrade create-some fresh",
    ),
    "or the imported epoch": Defence(
        epochs.judge_certificate,
        "_require_follows(plan, imported.epoch, imported.certificate)",
        "pass",
        f"{_OLD_ROTATED} reset rotate",
    ),
    "an import needs all lists": Defence(
        epoch_lists.judge_list,
        "in roster.custodians:",
        "in roster.custodians[::2]:",
        _OLD_ROTATED,
    ),
    "there is only one import": Defence(epoch_lists.judge_list, "not _is_due(state)", "False", f"{_OLD} import"),
    "one list speaks against an earlier epoch": Defence(
        epoch_lists._imported,
        "get(key_id, 0):",
        "get(key_id, 0) and quorum.is_qualified(listing[entry]):",
        _OLD_ROTATED,
    ),
    "a quorum lists an imported epoch": Defence(
        epoch_lists._imported, "quorum.is_qualified(listing[entry])", "True", _OLD
    ),
    "one list speaks against an erasure": Defence(
        epoch_lists._imported,
        "if entry in held",
        "if quorum.is_qualified([name for name in lists if entry + HELD in lists[name]])",
        "create upgrade new import",
    ),
    # The custodian.
    "a plan follows its newest epoch": Defence(
        make_checks._check_follows, "predecessor.digest != plan.certificate", "False", "create rotate rotate"
    ),
    "a lost epoch can be replaced": Defence(
        make_checks._replaces_imported, "return ", "return False and ", f"{_OLD_ROTATED} reset"
    ),
    "an epoch waits for the decision": Defence(
        MakeParticipant.activate, "context.require_committed(found)", "pass", _NEW
    ),
    "a certificate retires earlier epochs": Defence(LedgerEffects._retire, "if any(", "if False and any(", _ROTATED),
    "no older epoch among the ledger's": Defence(
        OlderEpochs.stated, "not epoch or self._is_entered(key_id, int(epoch))", "not epoch", _NEW
    ),
    "no older epoch after its newest": Defence(OlderEpochs.stated, "int(epoch) > newest.epoch", "0", "create upgrade"),
    "no older epoch after all lists": Defence(OlderEpochs.stated, "not self._is_due()", "0", "upgrade import"),
    "it states imported certificates": Defence(OlderEpochs.stated, "self._newest(old_epoch(name))", "False", _NEWCOMER),
    "it states imported seeds": Defence(
        OlderEpochs.has_seeds, "old_epoch(name).read(each).is_held", "False", _NEWCOMER
    ),
    "also after its own erasure": Defence(
        OlderEpochs.has_seeds,
        " and row.state != DESTROYED:\n        return True",
        ":\n        return row.state != DESTROYED",
        "create destroy upgrade import",
    ),
    "a withheld epoch has seeds": Defence(
        OlderEpochs._entries, "row.state == DESTROYED", "True", "create restore new upgrade import"
    ),
    "it lists imported epochs": Defence(description._lacking, "if each.endswith(HELD)", "if False", _NEWCOMER),
    "it lists the ledger's epochs": Defence(description._lacking, "changes.stated_size", "0", f"{_NEW} new"),
}
