"""Shows a committee's ledger in memory to a custodian that runs as a process."""

from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1.custodian_pb2_grpc import CustodianStub
from tests.support.ledger import update_message


async def show_ledger(committee, channel):
    """Afterwards the custodian behind ``channel`` knows that the whole ledger is committed."""
    stub, log = CustodianStub(channel), committee.ledger
    described = await stub.Describe(pb.DescribeRequest(), timeout=10, wait_for_ready=True)
    updates = log.update(described.ledger_size), log.update(log.size, cosigned=log.cosigned())
    requests = [pb.ReleaseRequest(update=update_message(update)) for update in updates]
    async for answer in stub.Release(iter(requests), timeout=10):
        assert not answer.HasField("refusal"), answer.refusal
    committee.reached[described.custodian] = log.size
