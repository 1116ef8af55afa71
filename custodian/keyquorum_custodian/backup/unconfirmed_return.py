"""Asks the operator whether a restored custodian may return although too few other custodians testified.

The approval names the custodians whose testimony is missing. It also covers a return without only some of them, but
never without any other custodian.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Final

from keyquorum_core.backup.recovery_statement_checks import UnprovenError
from keyquorum_core.encoding.transcript import H
from keyquorum_custodian.decide.ceremonies.approval import APPROVED, REJECTED
from keyquorum_custodian.keystore.restore_state import RestoreRecord, write_restore_record
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.approvals import AdminApprovals

RETURN: Final = "return"
"""The kind of the request for approval."""


def approved_without(keystore: Keystore, mark: RestoreRecord) -> frozenset[str] | None:
    """The custodians whose testimony the operator agreed to do without; None if the operator has not approved this."""
    subject = _subject(mark, mark.without)
    row = keystore.approval_of(subject[:32], subject)
    return frozenset(mark.without) if row is not None and row.decision == APPROVED else None


def ask_without(
    keystore: Keystore, approvals: AdminApprovals, mark: RestoreRecord, error: UnprovenError
) -> RestoreRecord:
    """Ask the operator to approve a return without the missing testimonies. This replaces an earlier question about
    other custodians.

    Adds the command for the approval to ``error``. Returns the mark that is now in the keystore.
    """
    names = tuple(sorted(error.missing))
    subject = _subject(mark, names)
    request_id = subject[:32]
    row = keystore.approval_of(request_id, subject)
    if row is None or names != mark.without:
        mark = dataclasses.replace(mark, without=names)
        with keystore.transaction():
            withdraw_question(keystore)
            if row is None or not row.decision:
                approvals.ask(request_id, RETURN, subject, "this custodian", _difference(error.missing))
            write_restore_record(keystore, mark)
    if row is not None and row.decision == REJECTED:
        error.next_step = "Start these custodians again. This custodian's admin rejected a return without them."
    else:
        error.next_step += f" To approve: keyquorum-custodian approve {request_id}"
    return mark


def withdraw_question(keystore: Keystore) -> None:
    """Delete the question, if the operator has not decided it yet. Call this inside a transaction."""
    keystore.change("DELETE FROM approvals WHERE kind = ? AND decision = ''", RETURN)


def _subject(mark: RestoreRecord, names: tuple[str, ...]) -> str:
    return H("keyquorum/v1/return-without", mark.statement.encode(), *(name.encode() for name in names)).hex()


def _difference(missing: Mapping[str, str]) -> list[str]:
    """The lines that describe the return to the operator."""
    if missing:
        lines = [f"return: this custodian becomes active again without the recovery statement of {', '.join(missing)}"]
        lines += [f"- {name} {why}" for name, why in missing.items()]
        lines.append(
            "! The coordinator may also have withheld a recovery statement: ask these custodians' admins yourself."
        )
        only = "If only these custodians know about it, this custodian"
    else:
        lines = [
            "return: this custodian becomes active again although the quorum rule gives no proof",
            "- Every other custodian testified. Under this rule, dishonest custodians can outnumber the honest ones.",
        ]
        only = "If the others lie, this custodian"
    return [
        *lines,
        f"! It is not proven what happened since the backup. {only}",
        "!   can use an epoch that was destroyed or retired since then, or lack a newer one",
        "!   can miss entries of the ledger, and documents that the operators signed",
        "!   can sign a second certificate for an epoch number for which it already signed one",
    ]
