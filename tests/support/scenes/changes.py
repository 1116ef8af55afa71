"""Changes and statements for custodians in this process."""

import secrets

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.transfers import Acceptance
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.server.calls.statements import state


def show(committee, names=None, cosigners=None, log=None):
    """Show the ledger to these custodians, and then the cosignatures of ``cosigners``. Both default to all."""
    log = log or committee.ledger
    witnesses = [committee.nodes[name].witness for name in (committee.nodes if names is None else names)]
    for witness in witnesses:
        witness.update(log.update(witness.size))
    cosigned = log.cosigned(by=cosigners)
    for witness in witnesses:
        witness.update(log.update(witness.size, cosigned=cosigned))


def enter(committee, *contents, **how):
    for content in contents:
        committee.ledger.enter(content)
    show(committee, **how)


def owners_change(committee, signer, value, **members):
    """An owner's signed change. By default it replaces the newest one that the first open custodian knows."""
    now, before = int(committee.clock()), next(iter(committee.nodes.values())).changes.newest(value.follows)
    replaces = before.digest if before and value.KIND != "withdrawal" else ""
    members = {"issued_at": now, "cluster_id": committee.roster.cluster_id, "replaces": replaces} | members
    change = Bulletin(committee.cluster, value.KIND, 1, expires_at=2**40, body=value.body(), **members)
    return sign_bulletin(change, [signer])


def acceptance(committee, heir, transfer):
    """The signed change in which the owner with the keys ``heir`` accepts this transfer."""
    value = Acceptance(heir.name, heir.identity.public, name_of(transfer).digest)
    return sign_bulletin(value.change(committee.roster, int(committee.clock())), [heir.identity])


def signed_statements(committee, question, names=None):
    found = {}
    for name in committee.nodes if names is None else names:
        node = committee.nodes[name]
        try:
            found[name] = state(node, question).sign(node.keystore.identity())
        except KeyquorumError:
            continue
    return found


def ask(committee, topics=(), changes=(), names=None, history=""):
    """The verified statements of these custodians."""
    tags = tuple(sorted(each.tag for each in topics))
    question = Question(secrets.token_hex(16), tags, tuple(sorted(changes)), history)
    return LedgerStatements(committee.roster, question, signed_statements(committee, question, names), {})
