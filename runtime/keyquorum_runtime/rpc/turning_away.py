"""How a coordinator that is not ready sends a caller elsewhere.

A caller that is willing to try another coordinator numbers its connections, and sends the number with each call. A
coordinator that is not ready ends such a call, and repeats the number. It serves all other calls as well as it can.
"""

from __future__ import annotations

from typing import Final

import grpc.aio

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.rpc.errors import from_status, sent_status

MAY_LEAVE_KEY: Final = "keyquorum-may-leave"
"""The metadata with the number of the caller's connection."""
_CONNECTION: Final = "not_ready_for_connection"


def turning_away(cause: str, connection: str) -> UnavailableError:
    """The error for a call with :data:`MAY_LEAVE_KEY`."""
    return UnavailableError(
        Reason.UNAVAILABLE,
        f"the coordinator is not ready: {cause}",
        next_step="Try again. `keyquorum status` has the details.",
        details={_CONNECTION: connection[:20]},
    )


def turned_away(error: grpc.aio.AioRpcError) -> str:
    """The number of the connection that the caller should leave. Empty if the call failed for another reason."""
    status = sent_status(error)
    return "" if status is None else from_status(status).details.get(_CONNECTION, "")
