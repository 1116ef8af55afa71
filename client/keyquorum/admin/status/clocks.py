"""Names the machine whose clock is wrong. A quorum of custodians says what is right."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from keyquorum.admin.status.health import CustodianHealth
from keyquorum.cluster.key_release import CLOCK_SKEW
from keyquorum.data.key_requests import REQUEST_LIFETIME
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.clocks import compared, wrong_clocks
from keyquorum_runtime.readiness.findings import Finding, Layer

_WHOLE_SECONDS = 2
"""The coordinator reports its time in whole seconds."""


def clock_findings(
    custodians: Sequence[CustodianHealth], quorum: Quorum, coordinator_skew_ms: int, max_skew: float
) -> Iterator[Finding]:
    """``coordinator_skew_ms`` is the coordinator's reported time minus this machine's. ``max_skew`` is in seconds."""
    skews = {each.custodian: each.clock_skew_ms / 1000 for each in custodians if each.described_at}
    coordinator_error, errors = wrong_clocks(skews, quorum, max_skew)
    if coordinator_error:
        yield _wrong_clock("coordinator", f"{compared(coordinator_error)} the custodians'", "Its admin corrects it")
    for name, error in errors.items():
        then = ". If it still does not serve then, its status says how to run `forget-time`" if error > 0 else ""
        yield _wrong_clock(name, f"{compared(error)} the others'", f"Its admin corrects it{then}")
    own_error = -coordinator_skew_ms / 1000
    tolerance = max(max_skew, _WHOLE_SECONDS)
    # A coordinator reports the custodians' time in place of its own, unless it is nearly right or of an old release.
    if abs(own_error) <= tolerance or abs(own_error + coordinator_error) <= tolerance:
        return
    if quorum.is_qualified(skews):
        # Custodians refuse a request that is dated in the future, or that has expired.
        is_refused = not -REQUEST_LIFETIME < own_error <= CLOCK_SKEW
        yield _wrong_clock("this machine", f"{compared(own_error)} the cluster's", "Correct it", critical=is_refused)
    else:
        yield _wrong_clock("coordinator", f"{compared(-own_error)} this machine's", "Correct the one that is wrong")


def _wrong_clock(machine: str, difference: str, remedy: str, *, critical: bool = False) -> Finding:
    summary = f"the clock of {'the coordinator' if machine == 'coordinator' else machine} is {difference}"
    text = f"its clock is {difference}. {remedy}"
    return Finding(critical, machine, text, degrades=True, summary=summary, layer=Layer.CLOCKS)
