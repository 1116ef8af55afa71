"""``keyquorum-coordinator status``: asks the running coordinator for its status and that of its custodians."""

from __future__ import annotations

import time
from pathlib import Path

import grpc.aio

from keyquorum_coordinator.api.certificate_watch import expiries
from keyquorum_coordinator.api.certificates import Callers
from keyquorum_coordinator.config import load_config, load_tls
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.release.clocks import TOLERANCE, compared, wrong_clocks
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.coordinator_pb2_grpc import ClusterStub
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.readiness.findings import Finding
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls.connections import dns_name, open_channel
from keyquorum_runtime.tls.expiry import warnings


async def fetch_status(directory: Path, timeout: float = 45.0) -> dict[str, object]:
    """The status as JSON values. Raises ``UNAVAILABLE`` if the coordinator can't be reached."""
    config = load_config(directory)
    roster = peek_roster(read_bytes(config.path(config.roster), "the roster"))
    identity = load_tls(config, roster)
    name = dns_name(config.cluster, "coordinator", config.name)
    channel = open_channel(config.listen, identity, identity.certificates, name, direct=True)
    callers = Callers(config, time.time)
    ending = warnings(expiries(config, roster, callers), int(time.time()))
    try:
        found = await ClusterStub(channel).Describe(pb.DescribeClusterRequest(findings=True), timeout=timeout)
    except grpc.aio.AioRpcError as error:
        failed = from_rpc_error(error, f"the coordinator at {config.listen}")
        failed.details |= {f"warning {number}": text for number, text in enumerate(ending, 1)}
        raise failed from None
    finally:
        await channel.close()
    skews = {each.custodian: each.clock_skew_ms / 1000 for each in found.custodians if each.reachable}
    if ahead := wrong_clocks(skews, roster.quorum_of(), TOLERANCE)[0]:
        ending.insert(
            0,
            f"this machine's clock is {compared(ahead)} the custodians'. Correct it. Until then, the coordinator uses"
            " their time, and no job or epoch expires",
        )
    return {
        "name": config.name,
        "cluster": config.cluster,
        "address": config.listen,
        "version": found.version,
        "state": found.state,
        "cause": found.cause,
        "findings": [
            Finding(finding.critical, finding.about, finding.text, degrades=finding.degrades).as_dict()
            for finding in found.findings
        ],
        "warnings": [*ending, *([identity.problem] if identity.problem else []), *found.collateral_warnings],
        "ledger": {"state": found.ledger.state, "size": found.ledger.size, "problem": found.ledger.problem},
        "custodians": [
            {
                "custodian": each.custodian,
                "jurisdiction": each.jurisdiction,
                "reachable": each.reachable,
                "circuit": each.circuit,
                "latency_ms": round(each.latency_ms, 3),
                "latency_p95_ms": round(each.latency_p95_ms, 3),
                "clock_skew_ms": each.clock_skew_ms,
                "last_error": each.last_error,
            }
            for each in found.custodians
        ],
    }
