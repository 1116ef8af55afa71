"""Fuzz targets for the parsers of data sets and grants. Their vectors are the seeds."""

import base64
import io
import json
from functools import cache

from keyquorum.data.sealed.file import read_sealed
from keyquorum.jobs.folders.attachments import target
from keyquorum.jobs.folders.attachments.pins import parse_pins
from keyquorum.jobs.packed.sections import framed, read_sections
from keyquorum_coordinator.backup.file import parse_entry
from keyquorum_coordinator.storage.block_listener import read_head
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_coordinator.storage.versions.azure import parse_blobs
from keyquorum_coordinator.storage.versions.bucket import parse_refusal
from keyquorum_coordinator.storage.versions.s3 import parse_page
from keyquorum_core.datasets.body import MAGIC, trailer
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.listing import read_listing
from keyquorum_core.datasets.outputs import UnsignedHeader
from keyquorum_core.datasets.parts import DataInput, DataSetParts, inputs_digest
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.job.attachments import StoredPart, read_parts, write_parts
from keyquorum_runtime.blocks.records import StoreRecord
from tests.fuzz.target import Target
from tests.support.samples.signed_vectors import load


@cache
def _seeds(kind, file="data-set"):
    return [each["envelope"] for each in load(file)["vectors"] if each["kind"] == kind]


def _payloads(kind):
    return [base64.b64decode(json.loads(each)["payload"]) for each in _seeds(kind, "grant-v2")]


def _parts(data):
    inputs = [DataInput(_seeds("header")[0])]
    return DataSetParts(inputs).add(inputs_digest(inputs) + data)


DATA_SETS = (
    Target("sealing-key", SealingKey.open, lambda: _seeds("key"), 1 << 17),
    Target("data-set-header", DataSetHeader.open, lambda: _seeds("header")),
    Target(
        "data-set-file",
        lambda data: read_sealed(io.BytesIO(data)),
        lambda: [MAGIC + bytes(64) + trailer(_seeds("header")[0], 64)],
    ),
    Target("data-set-listing", lambda data: list(read_listing(io.BytesIO(data))), lambda: _seeds("listing")),
    Target(
        "block-request",
        read_head,
        lambda: [b"PUT /data/a/0/b?until=1&signature=%s HTTP/1.1\r\nContent-Length: 1\r\n\r\n" % (b"0" * 64)],
    ),
    Target(
        "stored-parts",
        lambda data: read_parts(data, ["inputs"]),
        lambda: [write_parts({"inputs": StoredPart(bytes(32), 1)})],
    ),
    Target("output-header", UnsignedHeader.parse, lambda: [load("output-header")["vectors"][0]["payload"]]),
    Target("data-set-parts", _parts, lambda: [bytes(68)]),
    Target(
        "packed-sections",
        lambda data: [each.read() for each in read_sections(io.BytesIO(data), b"m", 2, "")],
        lambda: [b"m" + framed(b"a") * 2],
    ),
    Target("grant", Grant.peek, lambda: _seeds("grant") + _seeds("grant", "grant-v2")),
    Target(
        "pinned-requirements",
        lambda data: parse_pins(data, "requirements.txt", target.Target()),
        lambda: [b'--no-index\na.b[c]==1.0 ; python_version >= "3" \\\n --hash=sha256:' + b"0" * 64 + b" # via d\n"],
    ),
    Target("grant-payload", Grant.parse, lambda: _payloads("grant")),
)


_MAILBOX = StoreRecord("ab" * 32, {"mailboxes": [{"owner": "alice", "envelope": b"{}"}]})
_ENTRIES = (
    b'{"cluster":"demo","name":"main","made_at":1,"origin":"demo/ledger"}',
    b'{"path":"bulletins/policy.json","is_tile":false,"content":{"base64":"e30="}}',
    b'{"member":"database","revision":"0026"}',
    b'{"table":"clocks","row":{"name":"backup","highest":1}}',
)
_VERSIONS = (
    b"<ListVersionsResult><IsTruncated>true</IsTruncated><NextKeyMarker>a</NextKeyMarker>"
    b"<Version><Key>a</Key><VersionId>1</VersionId><IsLatest>false</IsLatest></Version></ListVersionsResult>"
)
_BLOBS = (
    b"<EnumerationResults><Blobs><Blob><Name>a</Name><VersionId>1</VersionId></Blob></Blobs>"
    b"<NextMarker>a</NextMarker></EnumerationResults>"
)
_REFUSAL = b"<DeleteResult><Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error></DeleteResult>"


def _record(data):
    durable_objects.check_rows(durable_objects.Thing(durable_objects.MAILBOX, "alice"), StoreRecord.parse(data).tables)


RECORDS = (
    Target("record", _record, lambda: [_MAILBOX.encode()]),
    Target("coordinator-backup-entry", parse_entry, lambda: list(_ENTRIES)),
    Target("s3-versions", parse_page, lambda: [_VERSIONS]),
    Target("azure-versions", parse_blobs, lambda: [_BLOBS]),
    Target("store-refusal", parse_refusal, lambda: [_REFUSAL]),
)
