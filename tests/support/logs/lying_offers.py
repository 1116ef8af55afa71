"""A coordinator whose custodians offer false changes."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.ledger import contents as stored
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database
from keyquorum_coordinator.storage.engine import make_engine
from keyquorum_coordinator.storage.index.tables import RecordRow
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_protos.v1 import ledger_copies_pb2 as copies
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster

QUOTA = 100_000


class Scene:
    """The coordinator's own code and database. The custodian ``liar`` answers what the test sets."""

    def __init__(self, folder):
        self.committee = found_committee(folder / "cluster")
        self.first = self.committee.roster_envelope
        new_roster(self.committee)
        self.roster, self.offers, self.statement = self.committee.roster, [], b""
        self.leaves, self.fetched, self.places = [], [], {}
        self.database = Database(make_engine(f"sqlite:///{folder}/db"))
        ChangeRow.__table__.create(self.database.engine)
        RecordRow.__table__.create(self.database.engine)
        link = SimpleNamespace(id="liar", connected=True, ledger_copies=self, heard=lambda: None)
        self.fanout = SimpleNamespace(roster=self.roster, quorum=self.roster.quorum_of(), links={"liar": link})
        self.contents = stored.ChangeContents(self.database, self.fanout, self.clock)
        self.changes = ChangeRecorder(self, AsyncMock(), self.fanout, self.contents, self.clock)

    def clock(self):
        return 1_800_000_000

    async def append(self, leaf, request_id):
        self.places.setdefault(request_id, (len(self.leaves), leaf))
        self.leaves.append(leaf)

    async def find(self, request_id):
        return self.places.get(request_id)

    async def Newest(self, _request, **_):
        return copies.NewestResponse(offers=self.offers)

    async def State(self, _request, **_):
        return copies.SignedStatement(statement=self.statement)

    async def Read(self, request, **_):
        self.fetched.append(request.content)
        return copies.ReadResponse()

    def withdrawal(self):
        signer = Identity.generate()
        body = Withdrawal(owner="hospital", identity=signer.public, ends=("ab" * 16,)).body()
        return sign_bulletin(Bulletin("demo", "withdrawal", 1, 1, 2, body, cluster_id=self.roster.cluster_id), [signer])


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(stored, "_DAILY", QUOTA)
    made = Scene(tmp_path)
    yield made
    made.database.close()
