"""Which coordinators a custodian refuses after a takeover, and for how long it remembers the term."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.errors import MalformedError, UnavailableError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_custodian.keystore.fencing_term import stored_term
from keyquorum_custodian.server.calls.coordinators import CoordinatorFence
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_status
from keyquorum_runtime.rpc.fencing import CoordinatorClaim, FencingTerm
from tests.support.bed.committee import found_committee
from tests.support.data_sets import service_of
from tests.support.scenes.restoring import wreck_and_restore

TERM = FencingTerm(7, "b" * 16, 1_800_000_000, "new-host", "0" * 32)
KEEP = "/keyquorum.v1.LedgerCopies/Keep"


@pytest.fixture
def committee(tmp_path):
    committee = found_committee(tmp_path)
    committee.open_all()
    yield committee
    committee.close()


def call(term, restore_id=""):
    return SimpleNamespace(invocation_metadata=CoordinatorClaim(term, restore_id).metadata)


def test_release_0_5_is_served_until_a_takeover_and_then_every_lower_term_is_refused(committee):
    fence = CoordinatorFence(committee.nodes["ch-1"])
    for context in (call(None), call(None, "restored"), call(FencingTerm()), call(TERM), call(TERM)):
        fence.screen(KEEP, context)

    restarted = CoordinatorFence(committee.nodes["ch-1"])
    for lower in (None, FencingTerm(), replace(TERM, number=6), replace(TERM, id="a" * 16)):
        for method in (KEEP, "/keyquorum.v1.Ceremonies/Erase"):
            with pytest.raises(UnavailableError, match="new-host took over at 2027-01-15"):
                restarted.screen(method, call(lower))
        restarted.screen("/keyquorum.v1.LedgerCopies/Newest", call(lower))
    assert restarted.serves_other_than("", call(None)), "that is how release 0.5 learns to stand by"
    with pytest.raises(MalformedError):
        restarted.screen(KEEP, call(replace(TERM, number=10**15)))


async def test_an_open_stream_is_refused_before_its_checkpoint_is_read(committee):
    service = service_of(committee.nodes["ch-1"])

    async def requests():
        request = pb.ReleaseRequest(request_id="a", update=pb.CheckpointUpdate(checkpoint=b"not a checkpoint"))
        yield request
        service.fence.screen(KEEP, call(TERM))
        yield pb.ReleaseRequest(group=[request, request])

    before, after = [answer async for answer in service.Release(requests(), call(FencingTerm()))]
    assert isinstance(from_status(before.refusal), MalformedError)
    assert [from_status(answer.refusal).details["term"] for answer in after.group] == [TERM.encode()] * 2


def test_a_term_ends_with_the_coordinators_identity(committee):
    node = committee.nodes["ch-1"]
    absurd = replace(TERM, number=10**15 - 1)
    CoordinatorFence(node).screen(KEEP, call(absurd))
    roster, other = node.roster, node.roster.custodians[0].tls_certificate
    assert stored_term(node.keystore, replace(roster, coordinator_tls=(*roster.coordinator_tls, other))) == absurd
    for change in ({"coordinator_tls": (other,)}, {"log_key": LogSigner.generate("demo/next").keys}):
        assert stored_term(node.keystore, replace(roster, **change)) == FencingTerm()


def test_a_restored_custodian_has_the_term_of_its_backup(committee):
    CoordinatorFence(committee.nodes["ch-1"]).screen(KEEP, call(TERM))
    wreck_and_restore(committee, "ch-1")
    assert CoordinatorFence(committee.open_all()["ch-1"]).term == TERM
