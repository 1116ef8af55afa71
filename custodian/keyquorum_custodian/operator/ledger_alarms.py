"""Shows and clears a custodian's ledger alarms for its admin. The custodian may be running or stopped.

The evidence is never deleted. The time and the reason of the clearing are stored with it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from keyquorum_core.times import iso
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore, open_keystore
from keyquorum_custodian.ledger.store import LedgerStore
from keyquorum_custodian.operator.client import admin_stub
from keyquorum_protos.v1 import custodian_pb2 as pb

_TIMEOUT = 5.0


async def fetch(directory: Path) -> list[dict[str, Any]]:
    """The alarms of the running custodian of ``directory``, oldest first. Raises ``UNAVAILABLE`` if it does not
    answer."""
    async with admin_stub(directory) as stub:
        return await _all(stub, await stub.ListLedgerAlarms(pb.ListLedgerAlarmsRequest(), timeout=_TIMEOUT))


async def clear(directory: Path, number: int, why: str) -> list[dict[str, Any]]:
    """Clear an alarm in the running custodian. Raises ``NOT_FOUND``, ``MALFORMED`` and ``UNAVAILABLE``."""
    async with admin_stub(directory) as stub:
        request = pb.ClearLedgerAlarmRequest(number=max(0, number), why=why)
        return await _all(stub, await stub.ClearLedgerAlarm(request, timeout=_TIMEOUT))


async def _all(stub: Any, answer: pb.ListLedgerAlarmsResponse) -> list[dict[str, Any]]:
    """The alarms of this answer, and those that did not fit into it."""
    alarms = _told(answer)
    while answer.more:
        answer = await stub.ListLedgerAlarms(
            pb.ListLedgerAlarmsRequest(after=answer.alarms[-1].number), timeout=_TIMEOUT
        )
        alarms += _told(answer)
    return alarms


def read_offline(directory: Path, passphrase: str) -> list[dict[str, Any]]:
    """The alarms of a stopped custodian, from its keystore. Raises the errors of :meth:`Keystore.open`."""
    keystore = open_keystore(load_config(directory), passphrase)
    try:
        return _stored(keystore)
    finally:
        keystore.close()


def clear_offline(directory: Path, passphrase: str, number: int, why: str, now: int) -> list[dict[str, Any]]:
    """Clear an alarm in the keystore of a stopped custodian."""
    keystore = open_keystore(load_config(directory), passphrase)
    try:
        LedgerStore(keystore).clear_alarm(number, why, now)
        return _stored(keystore)
    finally:
        keystore.close()


def _stored(keystore: Keystore) -> list[dict[str, Any]]:
    return [
        _alarm(each.number, each.kind, each.known, each.shown, each.raised_at, each.cleared_at or 0, each.why or "")
        for each in LedgerStore(keystore).alarms()
    ]


def _told(answer: pb.ListLedgerAlarmsResponse) -> list[dict[str, Any]]:
    return [
        _alarm(each.number, each.kind, each.known, each.shown, each.raised_at, each.cleared_at, each.why)
        for each in answer.alarms
    ]


def _alarm(
    number: int, kind: str, known: bytes, shown: bytes, raised_at: int, cleared_at: int, why: str
) -> dict[str, Any]:
    return {
        "number": number,
        "kind": kind,
        "known": known.decode("utf-8", "replace"),
        "shown": shown.decode("utf-8", "replace"),
        "raised_at": raised_at,
        "cleared_at": cleared_at,
        "why": why,
    }


def show(alarms: list[dict[str, Any]]) -> str:
    """Text for the operator that names the two contradicting trees of each alarm. The signed notes are only in the JSON
    output."""
    if not alarms:
        return "no ledger alarms"
    lines = []
    for each in alarms:
        state = f"cleared {iso(each['cleared_at'])}: {each['why']}" if each["cleared_at"] else "OPEN"
        lines.append(f"alarm {each['number']}: {each['kind']}, raised {iso(each['raised_at'])}, {state}")
        lines += [f"  {label:<6} {_tree(each[label])}" for label in ("known", "shown")]
    return "\n".join(lines)


def _tree(note: str) -> str:
    lines = note.split("\n")
    return f"{lines[0]}, {lines[1]} entries, root {lines[2]}" if len(lines) > 3 else "nothing"
