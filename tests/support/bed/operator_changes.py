"""The operators' next documents for a committee from ``found_committee``."""

from keyquorum_core.changes.topics import Topic
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import POLICY_KIND, PolicyBundle
from keyquorum_custodian.trust.review import DocumentReview

_YEAR = 365 * 86400


def operators_change(committee, kind, body):
    """A document that all operators have signed. It replaces the newest one that the first open custodian knows."""
    newest = next(iter(committee.nodes.values())).changes.newest(Topic(kind))
    version, replaces = (peek_bulletin(newest.content).version + 1, newest.digest) if newest else (1, "")
    now = int(committee.clock())
    place = {"cluster_id": committee.roster.cluster_id, "replaces": replaces}
    change = Bulletin(committee.cluster, kind, version, now, now + _YEAR, body, **place)
    return sign_bulletin(change, [operator.identity for operator in committee.operators])


def commit_document(committee, kind, body):
    """Commits the next document of this kind, with the approval of each open custodian's admin. Returns it."""
    content = operators_change(committee, kind, body)
    for node in committee.nodes.values():
        DocumentReview(node.config).approve(Document.peek(content))
    committee.commit(content)
    return content


def commit_policy(committee, cedar):
    """Commits the next policy of the custodians, which has only this Cedar text."""
    bundle = PolicyBundle.make("custodian", committee.ids, {"test.cedar": cedar})
    return commit_document(committee, POLICY_KIND, bundle.body())
