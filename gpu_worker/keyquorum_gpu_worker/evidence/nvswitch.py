"""Gets the reports and certificates of NVSwitches from NVIDIA's library NSCQ (``nscq_attestation.h``).

The library answers a query for a path by calling a function once for each switch, before the query returns.
"""

from __future__ import annotations

import ctypes
from typing import Any

from keyquorum_gpu_worker.evidence.source import unavailable

NSCQ = "libnvidia-nscq.so.2"

_MOUNT_DEVICES = 1
_UUID_BYTES = 16
_ADVICE = "Install the libnvidia-nscq of the driver's version, and give this machine all switches of its board."


class _Session(ctypes.Structure):
    _fields_ = (("status", ctypes.c_int8), ("handle", ctypes.c_void_p))


class _Report(ctypes.Structure):
    _fields_ = (("size", ctypes.c_uint32), ("data", ctypes.c_uint8 * 0x2000))


class _Chain(ctypes.Structure):
    _fields_ = (("data", ctypes.c_uint8 * 0x1400), ("size", ctypes.c_uint32))


def read_switches(library: str, nonce: bytes) -> list[tuple[bytes, bytes]]:
    """The report and the chain (PEM) of each switch, always in the same order. Raises :class:`UnavailableError`."""
    try:
        nscq = ctypes.CDLL(library)
        nscq.nscq_session_create.restype = _Session
        nscq.nscq_session_set_input.restype = nscq.nscq_session_path_observe.restype = ctypes.c_int8
    except (OSError, AttributeError) as error:
        raise unavailable(
            "the GPUs are in protected PCIe mode, but the library for their switches cannot be used",
            expected=library,
            actual=str(error)[:200],
            next_step=_ADVICE,
        ) from None
    created = nscq.nscq_session_create(_MOUNT_DEVICES)
    _require(created.status >= 0, "a session", f"status {created.status}")  # a positive status is a warning
    session = ctypes.c_void_p(created.handle)
    try:
        chains = _query(nscq, session, "certificate", _Chain)
        status = nscq.nscq_session_set_input(session, 0, nonce, len(nonce))
        _require(status >= 0, "NSCQ accepts the nonce", f"status {status}")
        reports = _query(nscq, session, "attestation_report", _Report)
    finally:
        nscq.nscq_session_destroy(session)
    _require(
        bool(reports) and reports.keys() == chains.keys(),
        "a report and a chain from each switch",
        f"{len(reports)} reports and {len(chains)} chains",
    )
    return [(reports[uuid], chains[uuid]) for uuid in sorted(reports)]


def _query(nscq: Any, session: ctypes.c_void_p, name: str, layout: type[ctypes.Structure]) -> dict[bytes, bytes]:
    """Each switch's answer, by UUID."""
    found: dict[bytes, bytes] = {}
    failures: list[str] = []

    def take(device: int | None, status: int, value: Any, _: object) -> None:  # it must not raise into C
        if device and status >= 0 and 0 < value.size <= len(value.data):
            found[ctypes.string_at(device, _UUID_BYTES)] = bytes(value.data)[: value.size]
        else:
            failures.append(f"status {status} and {value.size} bytes")

    callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int8, layout, ctypes.c_void_p)(take)
    status = nscq.nscq_session_path_observe(session, b"/{nvswitch}/config/" + name.encode(), callback, None, 0)
    _require(status >= 0 and not failures, f"the {name} of each switch", ", ".join(failures) or f"status {status}")
    return found


def _require(ok: bool, expected: str, actual: str) -> None:
    if not ok:
        raise unavailable("the switches returned no attestation", expected=expected, actual=actual, next_step=_ADVICE)
