"""Statements that custodians forge after they have left."""

from keyquorum.cluster.connection import Connection
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum_protos.v1.data_store_pb2 import StoredDataSet
from tests.support.keys.earlier_quorums import on_wire


async def forge(alice, signer, folder):
    to, me = await alice.key_export("key-1"), await alice._session.unlocked("owner")  # only public parts are used
    (folder / "false").write_text("forged")
    return Sealer(describe(to, me, "d", "personal", ""), to, signer, silent).seal(folder / "false", folder / "f.kqs")


def everywhere(patch, header, complete=True):
    def edit(request, answer):
        if type(request).__name__ == "FindDataRequest":
            answer.header = header.encoded
        for each in getattr(answer, "data_sets", [answer]):
            if type(each).__name__ == "StoredDataSet":
                each.header, each.complete = header.encoded, complete

    on_wire(patch, edit)
    inner = Connection.unary

    async def unary(self, method, request, **options):
        kind = type(request).__name__
        if kind in ("DataSetName", "FindDataRequest"):
            return StoredDataSet(header=header.encoded, complete=complete)
        return None if kind == "AddGrantRequest" else await inner(self, method, request, **options)

    patch.setattr(Connection, "unary", unary)
