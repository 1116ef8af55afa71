"""Fuzz targets for changes and statements. Their vectors are the seeds."""

import json
from pathlib import Path

from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.owners import KINDS
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import STATEMENT_TYPE, LedgerStatement
from keyquorum_core.changes.transfers import Acceptance, OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import peek_payload, peek_type
from keyquorum_core.datasets.deletion import DELETION_TYPE, Deletion
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.ledger.entry_index import EntryIndex, IndexStatement
from keyquorum_core.migration.epoch_lists import OldEpochs
from keyquorum_core.migration.revocation_lists import RevocationList
from keyquorum_core.operators.bulletin import CHANGE_TYPE, Bulletin
from keyquorum_runtime.readiness.verdicts import ReleaseDryRun
from tests.fuzz.target import Target
from tests.support.samples.signed_vectors import load

_INDEX_STATEMENT = IndexStatement(cluster_id="1" * 64, custodian="ch-1", size=9, root="2" * 64, index_sha256="3" * 64)


def _envelopes(*types):
    return [each["envelope"] for each in load("changes")["vectors"] if peek_type(each["envelope"], "vector") in types]


def _payloads(payload_type):
    return [peek_payload(each, payload_type, "vector") for each in _envelopes(payload_type)]


def _outlooks():
    return json.loads((Path(__file__).parents[2] / "docs/spec/vectors/outlook.json").read_text())["vectors"]


def _body(data):
    change = Bulletin.parse(data)
    return KINDS.get(change.kind, RevocationList).read(change)


def _epoch_lists():
    envelopes = (each["envelope"] for each in load("epochs")["vectors"] if "list" in each["name"])
    return [peek_payload(each, CHANGE_TYPE, "vector") for each in envelopes]


def _of_transfers(payload_type):
    envelopes = [each["envelope"] for each in load("transfers")["vectors"]]
    return [
        peek_payload(each, payload_type, "vector") for each in envelopes if peek_type(each, "vector") == payload_type
    ]


def _transfer(data):
    change = Bulletin.parse(data)
    return {"waited": Waited, "acceptance": Acceptance}.get(change.kind, OwnerTransfer).read(change)


def _decisions():
    payloads = (each["envelope"] for each in load("change-rules")["vectors"] if "says" in each["name"])
    return [peek_payload(each, CHANGE_TYPE, "vector") for each in payloads]


def _versions():
    envelopes = (each["envelope"] for each in load("change-rules")["vectors"] if "adds a version" in each["name"])
    return [peek_payload(each, CHANGE_TYPE, "vector") for each in envelopes]


CHANGES = (
    Target("data-set-versions", _body, _versions, 1 << 15),
    Target("data-reference", lambda data: DataReference.parse(data.decode("latin-1")), lambda: [b"model@12"]),
    Target("decided", lambda data: CommitDeclaration.read(Bulletin.parse(data)), _decisions, 1 << 13),
    Target("transfer", _transfer, lambda: _of_transfers(CHANGE_TYPE), 1 << 15),
    Target("deletion", Deletion.parse, lambda: _of_transfers(DELETION_TYPE), 1 << 13),
    Target("change", name_of, lambda: _envelopes(CHANGE_TYPE), 1 << 15),
    Target(
        "change-body", _body, lambda: [each for each in _payloads(CHANGE_TYPE) if b'"body":{}' not in each], 1 << 15
    ),
    Target("old-epochs", lambda data: OldEpochs.read(Bulletin.parse(data)), _epoch_lists, 1 << 15),
    Target("statement", LedgerStatement.parse, lambda: _payloads(STATEMENT_TYPE)),
    Target("index-statement", IndexStatement.parse, lambda: [_INDEX_STATEMENT.payload()]),
    Target("entry-index", lambda data: EntryIndex.parse(1 << 40, data), lambda: [EntryIndex(9, [0, 5, 8]).packed()]),
    Target("outlook", ReleaseDryRun.parse, lambda: [bytes.fromhex(each["outlook_hex"]) for each in _outlooks()]),
)
