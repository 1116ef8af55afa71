"""Changes that are costly to judge."""

import hashlib
import json
from base64 import b64decode
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

from keyquorum_coordinator.ledger.restoring.lost_log import enter_lost_changes
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.encoding.jcs import dumps
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_protos.v1.ledger_copies_pb2 import ReadResponse
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import certificate
from scripts.vectors.cluster.make_succession_vectors import custodian
from scripts.vectors.vector_files import NOW, identity

BEGINNING = sign_roster(FIRST, [identity("ann")])


def any_leaf(content):
    return ChangeEntry(kind="key", topic_sha256="0" * 64, content_sha256=hashlib.sha256(content).hexdigest(), time=NOW)


def payload_of(content):
    return json.loads(b64decode(json.loads(content)["payload"]))


def edited(content, member, values, *signers):
    payload = payload_of(content)
    (payload[member] if member else payload).update(values)
    return sign_many(map(identity, signers), json.loads(content)["payloadType"], dumps(payload))


def large_roster(prefix, count, rule, *signers):
    custodians = [write_members(custodian(f"{prefix}-{n:02}", "CH")) for n in range(count)]
    chain = {"version": FIRST.version + 1, "previous": FIRST.digest, "first_roster": FIRST.digest}
    return edited(BEGINNING, "", chain | {"custodians": custodians, "quorum": rule}, *signers)


def large_certificate(prefix, *signers):
    committee = [{"id": f"{prefix}-{n:02}", "jurisdiction": "CH"} for n in range(24)]
    return edited(certificate(2, "a" * 64), "plan", {"custodians": committee, "quorum": {"at_least": 21}}, *signers)


def strangers_transfer(committee):
    stranger = Identity.generate()
    name = "x" + stranger.public.fingerprint[:12]
    change = OwnerTransfer(name, stranger.public, name, "ab" * 32).change(committee.roster, int(committee.clock()))
    return sign_bulletin(change, [stranger])


def leaves_of(contents):
    digests = (hashlib.sha256(each).hexdigest() for each in contents)
    return [ChangeEntry(kind="any", topic_sha256="0" * 64, content_sha256=each, time=1).to_bytes() for each in digests]


async def read(contents, request, **_):
    by_digest = {hashlib.sha256(each).hexdigest(): each for each in contents}
    page = leaves_of(contents)[request.first :][:7]
    return ReadResponse(content=by_digest.get(request.content, b""), leaves=page, decided=len(contents))


async def enter(scene, *reports):
    """The three custodians report these contents."""
    scene.fanout.ready = AsyncMock()
    scene.fanout.links = {
        name: SimpleNamespace(id=name, connected=True, ledger_copies=SimpleNamespace(Read=partial(read, contents)))
        for name, contents in zip(scene.committee.ids, reports, strict=True)
    }
    sequencer = AsyncMock(append=scene.append, **{"leaves.return_value": [b'"type":"continuation"']})
    await enter_lost_changes(sequencer, scene.fanout, scene.contents, scene.clock())
