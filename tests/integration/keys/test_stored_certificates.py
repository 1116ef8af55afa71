"""After a start, the coordinator reads the certificates of all epochs in pages, and pauses for its callers."""

import pytest
from sqlalchemy import insert

from keyquorum_coordinator.admin.keys.quorums import CertifiedEpochs
from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import fails, running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_certificates_are_read_once_and_a_damaged_one_stops_no_other(scene):
    server = scene.running.server
    real = await server.ceremonies.certificate("key-1", 1)
    envelopes = {"damaged": b"damaged"} | {f"copy-{number}": real for number in range(39)}
    rows = [
        {"key_id": key_id, "epoch": 1, "state": "active", "certificate": envelope, "ceremony_id": key_id}
        for key_id, envelope in envelopes.items()
    ]
    columns = {"created_at": 1, "certificate_sha256": ""}
    await server.database.write(lambda session: session.execute(insert(KeyRow), [row | columns for row in rows]))
    pauses = []

    async def pause(seconds):
        pauses.append(seconds)

    pacer = Pacer(clock=lambda: 0.0, sleep=pause)
    pacer.note_call()
    certified, epochs = CertifiedEpochs(server.database), [(key_id, 1) for key_id in envelopes]
    await certified.read_ahead(epochs, pacer)
    assert len(pauses) == 3
    await certified.read_ahead(epochs[1:], pacer)
    assert len(pauses) == 3
    assert await certified.of("copy-38", 1) == await server.certified.of("key-1", 1)
    assert await certified.of("copy-38", 2) is None
    await fails(Reason.MALFORMED, certified.of("damaged", 1))
