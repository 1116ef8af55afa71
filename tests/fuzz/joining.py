"""The parsers of links, words, items on a board, added owners, cluster.yaml, and recovery copies."""

from keyquorum.admin.proposals.declaration import read_declaration
from keyquorum_core.crypto.recovery_copy import RecoveryCopy, parse_copied_files, parse_recovery_code
from keyquorum_core.joining.documents import Document
from keyquorum_core.joining.fingerprint_phrase import parse_phrase
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.joining.request import JoinRequest
from keyquorum_custodian.trust.added_owners import read_added
from keyquorum_runtime.joining.roster_reports import RosterReport
from tests.fuzz.target import Target
from tests.support.samples.signed_vectors import load

_WORDS = b"acorn " * 16
_ADDED = b'{"dora": {"fingerprint": "%b", "until": 1, "history": "%b"}}' % (b"ab" * 32, b"cd" * 32)
_CLUSTER = b"""cluster: demo
coordinator: %b
operators: {olga: null}
custodians: {ch-1: null, de-1: null}
quorum: 2
classifications: {research: {maximum_lifetime: 7d}}
regions: [eu]
evidence: development
workers: {gpu-1: {region: eu}}
"""


def _seeds(*names):
    return lambda: [each["envelope"] for each in load("joining")["vectors"] if each["name"] in names]


JOINING = (
    Target("link", lambda data: BoardLink.parse(data.decode("latin-1")), lambda: [load("joining")["link"].encode()]),
    Target("words", lambda data: parse_phrase(data.decode("latin-1"), "someone"), lambda: [_WORDS]),
    Target("join-request", JoinRequest.parse, _seeds("request")),
    Target("board-document", Document.peek, _seeds("members", "refusal")),
    Target("roster-report", RosterReport.parse, lambda: [RosterReport(bytes(16), "ch-1", "ab" * 32, 3, b"s").encode()]),
    Target("added-owners", read_added, lambda: [_ADDED]),
    Target("cluster-yaml", read_declaration, lambda: [_CLUSTER % _WORDS]),
    Target("recovery-copy", RecoveryCopy.parse, lambda: [load("recovery-copy")["vectors"][0]["sealed"]]),
    Target("copied-files", parse_copied_files, lambda: [b'{"profile.toml":"YQ==","rosters/1.json":""}']),
    Target("recovery-code", lambda data: parse_recovery_code(data.decode("latin-1")), lambda: [b"AB27-" * 8]),
)
