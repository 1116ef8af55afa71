"""Promise: a certificate that is not decided does not use up the time in which owners can rewrap their data."""

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason, StateError
from tests.support.ceremonies import Destroy, Make, approve, certificate_of
from tests.support.keys.epochs import committee
from tests.support.logs.continuations import continue_with
from tests.support.scenes.changes import enter, show
from tests.support.scenes.transitions import knowing_decided, serving, vouch

__all__ = ["committee"]
pytestmark = pytest.mark.slow

RETAIN = 6 * 3600


def states_after_scheduled_erasure(committee):
    try:
        destroy = Destroy(committee, "short", 1, ordered_by=OrderedBy.POLICY).propose()
    except StateError as error:
        if error.reason is not Reason.STATE:
            raise
    else:
        enter(committee, merge(list(destroy.consents.values())))
    return {node.keystore.epoch("short", 1).state for node in committee.nodes.values()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fate", ["decided late", "left out"])
def test_retention_counts_from_the_decision_of_the_next_epoch(committee, fate):
    c = committee
    enter(c, Make(c, c.plan("short", policy=KeyPolicy(retain_seconds=RETAIN))).confirm().certificate)
    changes, first = dict(c.ledger.contents), certificate_of(c, "short", 1)[1]
    c.ledger.enter(certificate := Make.rotate(c, "short").confirm().certificate)
    for name in c.ids:  # each reads the certificate, but gets no cosignature of another
        vouch(c, [name])
    assert not knowing_decided(c, certificate)
    if fate == "left out":
        continue_with(c, changes)
    c.clock.now += RETAIN
    assert serving(c) == set(c.ids)
    show(c)
    if fate == "left out":
        make = Make.rotate(c, "short", kind=CeremonyKind.GENERATE, epoch=3, certificate=first.digest)
        for name in c.ids:
            approve(c, name, make.envelope)
        enter(c, make.confirm().certificate)

    assert states_after_scheduled_erasure(c) == {"retired"}
    c.clock.now += RETAIN
    show(c)
    assert states_after_scheduled_erasure(c) == {"destroyed"}
