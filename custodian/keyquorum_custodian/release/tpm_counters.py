"""Remembers the counters in the last accepted quote of each TPM attestation key.

A quote says how often its TPM was reset and how long it has run. Both values only grow. With them, a custodian notices
a machine that was restarted during a lease, and an old quote that is sent again.
"""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum_core.attestation.tpm_counters import QuoteState
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_custodian.keystore.store import Keystore

_WHAT = "saved TPM state"


class Tpms:
    """Implements :class:`~keyquorum_core.attestation.evidence_type.TpmRecords` on a keystore."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore
        self._unsaved: dict[str, QuoteState] = {}

    def last(self, ak: str) -> QuoteState | None:
        if ak in self._unsaved:
            return self._unsaved[ak]
        row = self._keystore.tpm_state(ak)
        return None if row is None else decode_state(loads(row, _WHAT))

    def remember(self, states: Iterable[QuoteState]) -> None:
        """Store the states of accepted quotes. They are written to the disk together with the appraisals."""
        for each in states:
            self._unsaved[each.ak] = each

    def unsaved(self) -> list[tuple[str, bytes]]:
        return [(ak, jcs.dumps({**encode_state(each)})) for ak, each in self._unsaved.items()]

    def saved(self) -> None:
        self._unsaved.clear()


def encode_state(state: QuoteState) -> dict[str, str | int]:
    """JSON members of a state. The two 64-bit numbers are in hex."""
    return {
        "ak": state.ak,
        "reset_count": state.reset_count,
        "restart_count": state.restart_count,
        "clock": f"{state.clock:016x}",
        "firmware_version": f"{state.firmware_version:016x}",
    }


def decode_state(value: object) -> QuoteState:
    """Raises :class:`MalformedError`."""
    fields = Fields(value, _WHAT)
    state = QuoteState(
        ak=fields.text("ak"),
        reset_count=fields.integer("reset_count"),
        restart_count=fields.integer("restart_count"),
        clock=int.from_bytes(fields.hex("clock", 8), "big"),
        firmware_version=int.from_bytes(fields.hex("firmware_version", 8), "big"),
    )
    fields.done()
    return state
