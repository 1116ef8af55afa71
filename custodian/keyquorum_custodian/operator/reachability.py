"""The part of ``status`` that says whether coordinators reach this custodian."""

from __future__ import annotations

from typing import Any, Final

from keyquorum_core.times import span
from keyquorum_protos.v1.custodian_pb2 import StatusResponse

_SILENT_SECONDS: Final = 30  # coordinators call every 10 s


def reach_of(found: StatusResponse) -> dict[str, Any] | None:
    """None if the status has no such part."""
    if not found.HasField("reach"):
        return None
    reach = found.reach
    tunnels = [
        {"address": each.address, "coordinators": each.coordinators, "problem": each.problem} for each in reach.tunnels
    ]
    return {"address": reach.address, "listen": reach.listen, "called_at": reach.called_at, "tunnels": tunnels}


def show_reach(reach: dict[str, Any] | None, now: int) -> list[str]:
    if reach is None:
        return []
    address, listen, tunnels = reach["address"], reach["listen"], reach["tunnels"]
    lines = [f"  address        {address or 'none'} in the roster; listens at {listen or 'no port'}"]
    for each in tunnels:
        count = each["coordinators"]
        state = f"{count} coordinator{'s' * (count != 1)}" if count else f"NOT CONNECTED: {each['problem']}"
        lines.append(f"  connects to    {each['address']}: {state}")
    silence = now - reach["called_at"]
    if silence <= _SILENT_SECONDS:
        return [*lines, f"  last call      {span(silence)} ago, by a coordinator"]
    if address:
        advice = f"They call {address}. If this custodian has moved, see docs/guides/setup/networks.md"
    elif tunnels:
        advice = "Their roster, too, must say that this custodian has no port"
    else:
        advice = "Set `connect_to` in custodian.toml, and restart"
    since = f"for {span(silence)}" if reach["called_at"] else "since the start"
    return [*lines, f"  NOT REACHED    no coordinator has called {since}. {advice}"]
