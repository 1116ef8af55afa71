"""Measures data sets: sealing and opening against AES-256-GCM, and what one adds to a release at a custodian.

The floor reads the same source and runs OpenSSL's cipher on one thread. All output is discarded. Sealing also hashes
in other threads, so ``seal_over_floor`` depends on free cores, and ``seal_cpu_over_floor`` counts all threads.
"""

# mypy: allow-untyped-calls

from __future__ import annotations

import hashlib
import io
import os
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import decrypt_sealed
from keyquorum.data.sealed.sealing import Sealer
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_custodian.keys.seeds import _sealing_keys
from tests.support.data_sets import Scene

_MIB = 1 << 20
_SIZE = 512 * _MIB


class _Discard:
    def write(self, data: memoryview, /) -> int:
        return len(data)


def _timed(work: Callable[..., object], *arguments: object) -> tuple[float, float]:
    """Returns the wall time and the CPU time of ``work``, in seconds."""
    wall, cpu = time.perf_counter(), time.process_time()
    work(*arguments)
    return time.perf_counter() - wall, time.process_time() - cpu


def _rates(scene: Scene) -> dict[str, float]:
    plain, file = os.urandom(_MIB) * (_SIZE // _MIB), io.BytesIO()
    sealer = Sealer(scene.header.description, scene.to, scene.hospital.identity, silent)
    header = sealer.seal(io.BytesIO(plain), file)
    parts: dict[int, bytes] = {}
    for node in scene.committee.nodes.values():
        parts |= header.open_parts(_sealing_keys(node.epochs.active("key-1", 1), None, keep=True))
    key, sealed = header.unwrap(parts), file.getvalue()

    def floor() -> None:
        cipher, source, piece, out = AESGCM(key), io.BytesIO(plain), bytearray(_MIB), bytearray(_MIB + 16)
        while source.readinto(piece):
            cipher.encrypt_into(bytes(12), piece, None, out)

    works: dict[str, Callable[[], object]] = {
        "floor": floor,
        "sha256": lambda: hashlib.sha256(plain),
        "seal": lambda: sealer.seal(io.BytesIO(plain), _Discard()),
        "open": lambda: decrypt_sealed(key, io.BytesIO(sealed), _Discard(), silent),
    }
    turns = [{name: _timed(work) for name, work in works.items()} for _ in range(5)]
    wall, cpu = ({name: statistics.median(turn[name][which] for turn in turns) for name in works} for which in (0, 1))
    found = {f"{name}_mib_per_second": _SIZE / _MIB / seconds for name, seconds in wall.items()}
    for name in ("seal", "open"):
        found |= {f"{name}_over_floor": wall["floor"] / wall[name], f"{name}_cpu_over_floor": cpu["floor"] / cpu[name]}
    return found


def _release(scene: Scene) -> dict[str, float]:
    """Milliseconds of CPU. ``first`` has a new header and grant; ``again`` is a new job with known ones."""
    release, committee = scene.node.gate.release, scene.committee
    turns = []
    for _ in range(25):
        header = scene.sealed()
        grant = scene.grant(header)
        DataSetHeader.open.cache_clear()
        without = _timed(release, replace(scene.request(job=committee.manifest()), data=()))[1]
        turns.append([_timed(release, scene.request(header, grant))[1] - without for _ in range(2)])
    first, again = (1000 * statistics.median(each) for each in zip(*turns, strict=True))
    return {"header_bytes": len(scene.header.encoded), "added_first_ms": first, "added_again_ms": again}


def measure(scratch: Path) -> dict[str, object]:
    """Takes about half a minute."""
    found: dict[str, object] = {}
    for needed, size in ((2, 3), (3, 5), (5, 9)):
        scene = Scene(scratch / str(size), [(f"ch-{number + 1}", "CH") for number in range(size)], needed)
        found[f"{needed}_of_{size}"] = _release(scene)
        if size == 5:
            found["rates"] = _rates(scene)
        scene.committee.close()
    return found
