"""An operator who has left the roster keeps a certificate. It stops nothing, and is not renewed."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_protos.v1 import certificates_pb2, certificates_pb2_grpc, drills_pb2
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.integration import conftest as served
from tests.support.scenes.coordinator import Running, make_folder, refusal, write_roster

pytestmark = pytest.mark.slow

committee = served.committee
CANCEL = pb.CancelCeremonyRequest(ceremony_id="a" * 26)


def renew(caller):
    return certificates_pb2_grpc.CertificatesStub(caller.channel).Renew(certificates_pb2.RenewCertificateRequest())


async def test_a_removed_operator_can_only_read(committee, tmp_path):
    present = committee.roster.operators
    first = replace(committee.roster, operators=(*present, Operator("per", Identity.generate().public)))
    second = replace(first, version=2, previous=first.digest, first_roster=first.cluster_id, operators=present)
    config = make_folder(tmp_path / "coordinator", committee)
    for roster in (first, second):
        committee.roster = roster
        write_roster(config, roster, committee.operator)
        running = await Running.again(config, committee)
        try:
            per = running.caller("operator", "per")
            await per.keys.ListCeremonies(pb.ListCeremoniesRequest())
            others = [running.caller("operator", name) for name in (present[0].name, "fetcher")]
            for caller in [per, *others] if roster is first else others:
                assert (await renew(caller)).certificate
                assert (await refusal(caller.keys.CancelCeremony(CANCEL))).reason is Reason.NOT_FOUND
            if roster is second:
                calls = (
                    renew(per),
                    per.keys.CancelCeremony(CANCEL),
                    per.drills.Cancel(drills_pb2.CancelDrillRequest()),
                    per.drills.Run(drills_pb2.RunDrillRequest()).read(),
                )
                assert [(await refusal(call)).reason for call in calls] == [Reason.UNKNOWN_OPERATOR] * 4
        finally:
            await running.stop()
