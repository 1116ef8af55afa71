"""Promise: neither the coordinator nor a minority hides an end from the status and the calendar."""

import hashlib
import secrets
from dataclasses import replace

import pytest

from keyquorum.admin.status.custodian_statements import StatusStatements
from keyquorum.admin.status.expiries import calendar_of
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.statement import Question
from keyquorum_custodian.server.calls.description import CustodianDescriber
from keyquorum_custodian.server.calls.statements import state
from keyquorum_protos.v1 import changes_pb2, custodian_pb2
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.ceremonies import Make
from tests.support.keys.epochs import DAY, five
from tests.support.scenes.changes import enter

__all__ = ["five"]
pytestmark = pytest.mark.slow


def stated(committee, names, liars=()):
    question, envelopes, attached = Question(secrets.token_hex(16), status=True), {}, {}
    for name in names:
        node = committee.nodes[name]
        described, _, listed = CustodianDescriber(node).attachments()
        if name in liars:
            message = changes_pb2.EpochList.FromString(listed)
            message.epochs[0].retired_at += 300 * DAY
            listed = message.SerializeToString()
        one, two = (hashlib.sha256(each).hexdigest() for each in (described, listed))
        attached |= {one: described, two: listed}
        envelopes[name] = replace(state(node, question), description=one, epochs=two).sign(node.keystore.identity())
    return StatusStatements(
        committee.roster.quorum_of(), LedgerStatements(committee.roster, question, envelopes, {}), attached, {}
    )


def test_two_liars_cannot_postpone_the_date_of_an_erasure(five):
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    told = stated(five, ["ch-1", "is-1", "jp-1"], liars=["is-1", "jp-1"]).epochs()["key-1", 1]
    assert (told.verified, told.record.retired_at) == (True, five.clock.now)


def test_the_calendar_has_no_end_that_only_the_coordinator_reports(five):
    end = custodian_pb2.End(kind="document", what="policy, version 1", at=five.clock.now, remedy="forged")
    said = pb.CustodianStatus(described=custodian_pb2.DescribeResponse(ends=[end]), described_at=five.clock.now)
    health = [stated(five, []).health(each, said, five.clock.now) for each in five.roster.custodians]
    assert {each.kind for each in calendar_of(five.roster, health, [])} == {"roster", "certificate"}
