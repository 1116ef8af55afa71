"""Tests the *firmware* drill: it passes on sound custodians, fails on careless ones, and gives a coordinator
nothing.
"""

import pytest

from keyquorum_core.attestation.sev_snp import appraisal
from keyquorum_core.drill_report import DrillOutcome
from keyquorum_core.errors import Reason
from keyquorum_custodian.decide.release import leases
from keyquorum_protos.v1.firmware_drill_pb2 import JudgeWorkerRequest
from keyquorum_protos.v1.firmware_drill_pb2_grpc import FirmwareDrillStub
from tests.support.scenes.coordinator import refusal
from tests.support.scenes.drilling import REAL, open_drills

pytestmark = pytest.mark.slow


async def test_the_firmware_drill(tmp_path, monkeypatch):
    async with open_drills(tmp_path) as scene:
        report = await scene.drill("firmware")
        assert report.outcome is DrillOutcome.PASSED, report
        said = " ".join(each.actual for each in report.parts[0].checks)
        for cause in ("TCB is below the minimum in microcode", "not in the allowlist", "ASK certificate is revoked"):
            assert said.count(cause) == 5
        # Nothing stays, and the gate does not trust the same vendor afterwards.
        assert not any(node.quarantine.entries() or node.leases.all(0) for node in scene.committee.nodes.values())
        assert (await scene.drill("forged-evidence")).outcome is DrillOutcome.PASSED
        stub = FirmwareDrillStub(scene.running.server.fanout.links["ch-1"].channel)
        assert (await refusal(stub.Judge(JudgeWorkerRequest(key_id=REAL)))).reason is Reason.CANARY

        monkeypatch.setattr(appraisal, "_tcb", lambda *_: ())
        monkeypatch.setattr(leases, "SUSPECT", leases.SUSPECT - {Reason.REVOKED})
        report = await scene.drill("firmware")
        assert [each.what for each in report.parts[0].checks if not each.passed] == [
            "every custodian refuses outdated firmware, and names the cause",
            "every custodian keeps the worker in quarantine after outdated firmware",
            "every custodian keeps the worker in quarantine after a revoked vendor key",
        ]
