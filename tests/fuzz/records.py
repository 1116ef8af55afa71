"""What a coordinator reads from its store and from its backup."""

from keyquorum_coordinator.backup.file import parse_entry
from keyquorum_coordinator.storage import things
from keyquorum_runtime.blocks.records import Record
from tests.fuzz.target import Target

_MAILBOX = Record("ab" * 32, {"mailboxes": [{"owner": "alice", "envelope": b"{}"}]})
_ENTRIES = (
    b'{"cluster":"demo","name":"main","made_at":1,"origin":"demo/ledger"}',
    b'{"path":"bulletins/policy.json","is_tile":false,"content":{"base64":"e30="}}',
    b'{"member":"database","revision":"0026"}',
    b'{"table":"clocks","row":{"name":"backup","highest":1}}',
)


def _record(data):
    things.check_rows(things.Thing(things.MAILBOX, "alice"), Record.parse(data).tables)


RECORDS = (
    Target("record", _record, lambda: [_MAILBOX.encode()]),
    Target("coordinator-backup-entry", parse_entry, lambda: list(_ENTRIES)),
)
