"""The ``DataNoticeKeeper`` service: stores owners' notices about data files that depend on an epoch."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import asdict
from typing import Any

from keyquorum_core.changes.owners import Notice
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.trust.data_notices import dependents, unregistered
from keyquorum_protos.v1 import data_notices_pb2 as pb
from keyquorum_protos.v1 import data_notices_pb2_grpc as rpc

_Context = Any


class DataNoticeStoreService(rpc.DataNoticeKeeperServicer):
    """The calls of coordinators."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node

    async def Keep(self, request: pb.KeepNoticeRequest, context: _Context) -> pb.KeepNoticeResponse:
        return pb.KeepNoticeResponse(receipt=self._node.data_notices.keep(request.notice))

    async def List(self, request: pb.ListDependentsRequest, context: _Context) -> pb.ListDependentsResponse:
        if request.files:
            absent = unregistered(self._node.keystore, request.key_id, request.epoch, request.owner, request.files)
            return pb.ListDependentsResponse(unregistered=absent)
        found = dependents(self._node.keystore, request.key_id)
        rows = [pb.Dependent(**asdict(each)) for each in found]
        releases = self._waiting_releases() if any(row.secrets for row in rows) else {}
        for row in rows:
            ends = releases.get((row.key_id, row.epoch, row.owner), {})
            # An owner can also release a name that it has not registered.
            for file_id in (
                unregistered(self._node.keystore, row.key_id, row.epoch, row.owner, list(ends)) if ends else ()
            ):
                del ends[file_id]
            row.releasing, row.release_at = len(ends), max(ends.values(), default=0)
        return pb.ListDependentsResponse(dependents=rows)

    def _waiting_releases(self) -> dict[tuple[str, int, str], dict[str, int]]:
        """By key, epoch and owner: the ids of the small secrets whose release waits, each with the end of the wait."""
        releases: dict[tuple[str, int, str], dict[str, int]] = defaultdict(dict)
        for change, end in self._node.waiting.changes_of(Notice.KIND):
            # Anyone can sign a release with another owner's name.
            if self._node.data_notices.known_signer(change):
                notice = Notice.read(change).notice
                releases[notice.key_id, notice.epoch, notice.owner] |= dict.fromkeys(notice.slot_files, end)
        return releases
