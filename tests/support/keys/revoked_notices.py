"""Notices of owners who are revoked or replaced."""

from dataclasses import replace

import pytest

from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation
from tests.support.scenes.transfers import DocumentReview, Scene
from tests.support.scenes.transitions import DAY


def revoking(c, key):
    now = int(c.clock())
    body = {"revoked": [Revocation("owner", key.public.fingerprint, "stolen", now).as_json()], "lifted": []}
    made = Bulletin(c.cluster, "revocations", 1, now, now + 90 * DAY, body, cluster_id=c.roster.cluster_id)
    return sign_bulletin(made, [c.operator.identity])


@pytest.fixture
def s(tmp_path):
    made = Scene(tmp_path)
    for node in made.committee.nodes.values():
        DocumentReview(node.config).choose("automatic")
    yield made
    made.committee.close()


def members(s, body, life):
    from keyquorum_core.operators.bulletin import peek_bulletin

    c = s.committee
    return sign_bulletin(
        replace(peek_bulletin(s.order("members", body)), expires_at=c.clock.now + life), [c.operator.identity]
    )
