"""The defences that the search of kept changes removes."""

from __future__ import annotations

from keyquorum_custodian.decide.release.approvals import Approvers
from keyquorum_custodian.decide.release.rights import Rights
from keyquorum_custodian.decide.transitions import retained_changes as retained
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.transitions.retained_changes import RetainedChanges
from keyquorum_custodian.trust.ledger_documents import LedgerDocuments
from tests.explore.kept.search import FALSE, HIDDEN, STUCK, UNDONE

ONCE, TWICE = "sign, continue, sign", "sign, sign, continue, sign|offer, continue, sign|offer|restart, sign"
ONLY_LOST = Sources._layers, "for lost in layers", "for lost in layers[:-1] or layers"
DEFENCES = {
    # Each has the family, the promise that breaks, and the edit with its story.
    "the log's own change restricts too": (
        "revocations", HIDDEN, LedgerChanges.restricting, "[found, *kept]", "kept or [found]",
        "revoke alice, continue, sign"
    ),
    "a kept change restricts too": ("ciphers", UNDONE, Sources._layers, "self.log.lost_depth + 1", "1", ONCE),
    "only a decided change ends it": (
        "ciphers", UNDONE, Sources._of_ledger, "settled = log.committed_size", "settled = MAX_INTEGER", ONCE
    ),
    "only a later change ends it": (
        "ciphers", UNDONE, retained._is_newer, "issued_at > retained.since", "issued_at > 0", ONCE
    ),
    "a later change does end it": (
        "ciphers", STUCK, retained._is_newer, "issued_at > retained.since", "issued_at < 0", "3, continue"
    ),
    "the log can have it again": (
        "ciphers", STUCK, retained.supersedes, "index <= change.index", "False", "3, continue, offer, 1"
    ),
    "only a higher epoch ends a certificate": (
        "certificates", UNDONE, retained._is_newer, "epoch > peek", "epoch != peek", "make epoch 4, continue, sign"
    ),
    "only a later time ends a time": (
        "unlisted_grants", UNDONE, retained.supersedes, "if is_grant_time(lost)", "if False",
        "grant later, continue, sign"
    ),
    "a lost first push ends older grants": (
        "unlisted_grants", UNDONE, Rights._check_grant, "view.entry(topic)", "view.log.newest(topic)",
        "push another, continue, push",
    ),
    "a lost second push ends them for good": (
        "unlisted_grants", UNDONE, Rights._check_unlisted_grant, "has(replaced(", "log.newest(replaced(",
        "push, push another, continue, push",
    ),
    "a lost revocation stops a withheld list": (
        "services", UNDONE, Rights._check_service, "view.has(cleared(*service_key))", "False",
        "withdraw, continue, sign"
    ),
    "only a refusal ends a refusal": (
        "approvals", UNDONE, retained.supersedes,
        "if lost.value.startswith(REFUSED)", "if False", "refuse, continue, sign"
    ),
    "only an erasure ends an erasure": ("erasures", UNDONE, retained.supersedes, "== DESTROYED:", "== 0:", ONCE),
    "another change can set the same mark": (
        "transfers", STUCK, retained.supersedes, "change.value == lost.value", "False", "accept, wait, continue, wait"
    ),
    "only a list with its entries ends a revocation": (
        "revocations", UNDONE, RetainedChanges._is_superseded,
        "if retained.tag == REVOCATIONS_TAG", "if False", "revoke alice, continue, revoke bob"
    ),
    "each lost log counts": (
        "revocations", UNDONE, RetainedChanges._load,
        "self._retained.setdefault(str(tag), [])",
        "self._retained[str(tag)] = []; self._retained[str(tag)]",
        "revoke alice, continue, revoke bob, continue",
    ),
    "documents restrict from the approval on": (
        "revocations", UNDONE, RetainedChanges.keep, "listener()", "pass", "revoke alice, continue"
    ),
    "a decided document restricts beside the newest": (
        "revocations", HIDDEN, LedgerDocuments.update, "(*newest, *decided)", "newest",
        "revoke bob, continue, revoke alice, lift alice",
    ),
    "statements name what is held back": (
        "ciphers", FALSE, RetainedChanges._in_force, "if rival is not None", "if False", ONCE
    ),
    # After a lost approval, its kept mark refuses too. So only a log that has lost none shows this defence.
    "the log's own refusal counts": (
        "approvals", FALSE, Approvers._in_force, "not view.value(", "0 and view.value(", "continue, refuse"
    ),
    "each digest of a data set counts": (
        "unlisted_grants", HIDDEN, *ONLY_LOST,
        "push, continue, sign",
    ),
    "each oldest epoch counts": ("ciphers", HIDDEN, *ONLY_LOST, ONCE),
    "each erasure counts": ("erasures", HIDDEN, *ONLY_LOST, ONCE),
    "each certificate counts": (
        "certificates", UNDONE, Sources._layers, "self.log.lost_depth + 1", "min(2, self.log.lost_depth + 1)",
        "make epoch 3, continue, make epoch 4, continue",
    ),
}  # fmt: skip
