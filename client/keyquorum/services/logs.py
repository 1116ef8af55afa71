"""Reads the encrypted output of a service's agents (docs/spec/service.md, "Logs").

Only a holder of the service's key can make a piece. The coordinator can withhold pieces, and misname their agents. A
gap within a log is marked, and a piece that comes twice or out of order is refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from keyquorum.cluster.progress import silent
from keyquorum.cluster.session import Session
from keyquorum.data.sealed.key_release import open_header
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import Reason, RefusedError, printable
from keyquorum_core.job.live_artifacts import open_piece
from keyquorum_core.job.manifest import peek_manifest
from keyquorum_core.release.key_request import peek_request
from keyquorum_protos.v1 import services_pb2 as pb
from keyquorum_protos.v1.services_pb2_grpc import ServicesStub
from keyquorum_runtime.rpc.unverified import to_verify

_LOOK_SECONDS: Final = 1.0


class ServiceLogReader:
    """Decrypts the pieces of one version, and says where the output of another agent begins."""

    def __init__(self, key: bytes, service_id: str) -> None:
        self._key = key
        self._service_id = service_id
        self._sizes: dict[str, int] = {}
        self._present = ""
        self._is_within_line = False

    def take(self, stored: pb.ServiceLogPiece) -> bytes:
        """The text of the next piece. Raises :class:`RefusedError` (``ARTIFACT``) and :class:`MalformedError`."""
        piece = stored.piece
        text = open_piece(self._key, self._service_id, piece.signer, piece.offset, piece.content)
        missing = piece.offset - self._sizes.get(piece.signer, 0)
        if missing < 0:
            raise RefusedError(Reason.ARTIFACT, "a piece of the service's log is repeated or out of order")
        notes = (
            [] if piece.signer == self._present else [f"output of {' '.join(printable(stored.agent[:160]).split())}"]
        )
        notes += [f"{missing} bytes are missing here"] if missing else []
        marker = "\n" * (self._is_within_line and bool(notes)) + "".join(f"[keyquorum: {note}]\n" for note in notes)
        self._sizes[piece.signer] = piece.offset + len(text)
        self._present, self._is_within_line = piece.signer, not text.endswith(b"\n")
        return marker.encode() + text


async def read_service_log(session: Session, envelope: bytes, *, follow: bool) -> AsyncGenerator[bytes]:
    """The output of the version with this verified manifest. With ``follow``, it goes on until that has ended."""
    binding, connection = peek_request(envelope).binding(), session.connection("owner")
    reader, after = None, 0
    while True:
        request = pb.ReadServiceLogRequest(service_id=binding.job_id, after=after)
        page = to_verify(await connection.unary(ServicesStub(connection.channel).ReadLog, request))
        for stored in page.pieces:
            if reader is None:
                header = DataSetHeader.open(peek_manifest(envelope).options.sealed_key)
                root = await open_header(session, header, silent, of_job=True)
                reader = ServiceLogReader(binding.key_from(root).purpose_key("telemetry"), binding.job_id)
            after = stored.number
            yield reader.take(stored)
        if not page.pieces:
            if page.ended or not follow:
                return
            await asyncio.sleep(_LOOK_SECONDS)
