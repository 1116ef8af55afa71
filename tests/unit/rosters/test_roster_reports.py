"""What a custodian tells a new coordinator's board about its roster."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_coordinator.custodians.roster_reports import keep_report, reported_conflict, retained_reports
from keyquorum_core.errors import MalformedError, RefusedError
from keyquorum_core.joining.link import BoardLink
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.roster_reports import RosterReport, is_report
from keyquorum_runtime.tls.certificates import self_signed
from tests.support.samples.signed_vectors import load

PIN = bytes(range(16))
TLS = self_signed("demo", "custodian", "ch-1", now=1_800_000_000)
ROSTER = SimpleNamespace(
    version=3, digest="ab" * 32, custodians=[SimpleNamespace(id="ch-1", tls_certificate=TLS.certificate.decode())]
)
REPORT = RosterReport(PIN, "ch-1", ROSTER.digest, 3)


def test_the_format_is_pinned():
    vector = load("joining")["roster_report"]
    report = RosterReport.parse(vector["item"].encode())
    assert report == replace(REPORT, signature=b"signature")
    assert report.message.hex() == vector["message"]
    assert is_report(report.encode())


@pytest.mark.parametrize(("old", "new"), [(b"{", b"{ "), (b":3", b":0"), (b"ch-1", b"../x"), (b"abab", b"")])
def test_a_malformed_report_is_refused(old, new):
    with pytest.raises(MalformedError):
        RosterReport.parse(REPORT.signed(TLS.key).encode().replace(old, new, 1))


def test_the_signature_covers_every_field_and_needs_the_custodians_key():
    signed = REPORT.signed(TLS.key)
    assert signed.is_valid(PIN, ROSTER)
    assert not signed.is_valid(bytes(16), ROSTER)
    for change in ({"board": bytes(16)}, {"custodian": "de-1"}, {"roster": "cd" * 32}, {"version": 2}):
        changed = replace(signed, **change)
        assert not changed.is_valid(changed.board, ROSTER)
    stranger = self_signed("demo", "custodian", "ch-1", now=1_800_000_000)
    assert not REPORT.signed(stranger.key).is_valid(PIN, ROSTER)


def test_the_board_keeps_the_newest_report_and_the_status_names_a_conflict(tmp_path):
    memory = JoiningStore(tmp_path)
    memory.note(link=BoardLink("127.0.0.1:7444", "demo", PIN, bytes(20)).encode().encode())
    with pytest.raises(RefusedError):
        keep_report(memory, [ROSTER], replace(REPORT, signature=b"false").encode())
    newest = REPORT.signed(TLS.key).encode()
    for item in (newest, replace(REPORT, version=2, roster="cd" * 32).signed(TLS.key).encode()):
        keep_report(memory, [ROSTER], item)
    assert retained_reports(memory) == [newest]
    assert reported_conflict(memory, ROSTER) == ""

    said = reported_conflict(memory, SimpleNamespace(version=3, digest="ef" * 32))
    assert said.startswith("two rosters of version 3 were signed: the coordinator has efef")
    assert "ch-1 has abab" in said
    assert "docs/guides/problems/changes.md" in said
