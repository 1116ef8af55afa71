"""Tests the TLS identity of a running process: replaced files, expiring certificates, and the messages about them."""

from __future__ import annotations

from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_runtime.tls.certificates import CertificateAuthority, self_signed
from keyquorum_runtime.tls.expiry import expired_peer, expiry_of, warnings
from keyquorum_runtime.tls.pairs import DAY, TlsIdentity, dates_of
from keyquorum_runtime.tls.tls_files import TlsFiles

NOW = 1_800_000_000


class Folder:
    """A folder with a certificate and a key, and a clock that can be set."""

    def __init__(self, path: Path, trusted: list[str] | None = None) -> None:
        self.path = path
        self.now = NOW
        self.said: list[str] = []
        (path / "next").mkdir()
        pairs = [(place / "cert.pem", place / "key.pem") for place in (path, path / "next")]
        self.files = TlsFiles(pairs, "ch-1", trusted, clock=lambda: self.now, report=self.said.append)

    def put(self, identity: TlsIdentity, place: str = ".") -> None:
        (self.path / place / "cert.pem").write_bytes(identity.certificate)
        (self.path / place / "key.pem").write_bytes(identity.key)

    def current(self) -> TlsIdentity:
        self.files.look()
        return self.files.current()


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


def issued(days: int = 365) -> TlsIdentity:
    return CertificateAuthority.create("demo", now=NOW).issue("demo", "owner", "alice", now=NOW, days=days)


def test_replaced_files_are_used_and_incomplete_ones_are_not(folder: Folder) -> None:
    first, second = issued(), issued()
    folder.put(first)
    assert folder.current() == first
    for bad in (
        TlsIdentity(second.certificate, first.key),
        TlsIdentity(second.certificate[:300], second.key),
        TlsIdentity(second.certificate, b""),
    ):
        folder.put(bad)
        assert folder.current() == folder.current() == first
        assert folder.files.problem == folder.said[-1]
    (folder.path / "key.pem").unlink()
    assert folder.current() == first
    assert "missing" in folder.files.problem
    assert len(folder.said) == 4
    folder.put(second)
    assert (folder.current(), folder.files.problem) == (second, "")


def test_the_first_use_says_what_is_wrong(folder: Folder) -> None:
    with pytest.raises(KeyquorumError) as caught:
        folder.files.current()
    assert caught.value.reason is Reason.NOT_FOUND
    folder.put(TlsIdentity(issued().certificate, issued().key))
    with pytest.raises(KeyquorumError, match="belong together"):
        folder.files.current()


def test_a_node_replaces_its_own_certificate_after_60_days(folder: Folder) -> None:
    folder.put(self_signed("demo", "custodian", "ch-1", now=NOW))
    used = [folder.current()]
    for day in range(1, 1000):
        folder.now = NOW + day * DAY
        present = folder.current()
        start, end = dates_of(present.certificate)
        assert start <= folder.now <= end - 30 * DAY
        if present != used[-1]:
            used.append(present)
    assert len(used) == 17
    folder.now = NOW - DAY  # the clock was wrong, and was corrected
    assert dates_of(folder.current().certificate)[0] < folder.now


def test_the_next_certificate_is_used_in_the_last_week(tmp_path: Path) -> None:
    old, new = self_signed("demo", "coordinator", "main", now=NOW, days=100), issued()
    trusted = [old.certificate.decode()]
    folder = Folder(tmp_path, trusted)
    folder.put(old)
    folder.put(new, "next")
    folder.now = NOW + 95 * DAY
    assert folder.files.certificate == old.certificate  # the roster does not name the next one yet
    assert not folder.said
    trusted.append(new.certificate.decode())
    folder.put(issued(), "next")
    folder.files.look()
    folder.put(new, "next")
    folder.now = NOW + 92 * DAY
    folder.files.look()
    assert folder.files.certificate == old.certificate
    folder.now = NOW + 94 * DAY
    assert folder.files.certificate == new.certificate


def test_a_certificate_that_the_roster_does_not_name_is_not_used(tmp_path: Path) -> None:
    good, other = issued(), issued()
    folder = Folder(tmp_path, [good.certificate.decode()])
    folder.put(other)
    with pytest.raises(KeyquorumError) as caught:
        folder.current()
    assert caught.value.reason is Reason.ROSTER
    folder.put(good)
    assert folder.current() == good
    folder.put(other)
    assert folder.current() == good
    assert "does not name the TLS certificate of ch-1" in folder.files.problem


def test_a_renewed_certificate_is_used_although_the_file_cannot_change(folder: Folder) -> None:
    authority = CertificateAuthority.create("demo", now=NOW)
    old = authority.issue("demo", "owner", "alice", now=NOW, days=30)
    folder.put(old)
    new = authority.renew("demo", "owner", "alice", folder.current().certificate, now=NOW + 25 * DAY)
    folder.files.replace(new)
    assert folder.current() == TlsIdentity(new, old.key)
    with pytest.raises(KeyquorumError, match="belong together"):
        folder.files.replace(issued().certificate)


def test_nothing_is_said_before_the_last_60_days() -> None:
    one = expiry_of(issued(365).certificate, "owner", "your certificate alice-cert.pem", "Renew it.")
    two = expiry_of(issued(310).certificate, "", "the other", "Renew it.")
    assert warnings([one, two], NOW) == []
    assert [text[:9] for text in warnings([one, two], NOW + 306 * DAY)] == ["the other", "your cert"]
    assert warnings([one], NOW + 364 * DAY) == [
        "your certificate alice-cert.pem expires in 1 day, on 2028-01-15. Renew it."
    ]
    assert "EXPIRED on 2028-01-15" in one.says(NOW + 366 * DAY)


def test_an_error_about_dates_names_the_date_of_this_machine() -> None:
    one = expiry_of(issued(10).certificate, "owner", "alice-cert.pem", "Ask for another.")
    one.check(NOW)
    for now, reason, said in (
        (NOW + 11 * DAY, Reason.EXPIRED, "2027-01-26 08:00:00 UTC, by this machine's clock"),
        (NOW - DAY, Reason.NOT_YET_VALID, "2027-01-14 08:00:00 UTC, by this machine's clock"),
    ):
        with pytest.raises(KeyquorumError) as caught:
            one.check(now)
        assert (caught.value.reason, caught.value.actual) == (reason, said)


def test_a_server_is_expired_when_none_of_its_certificates_is_valid() -> None:
    roots = [issued(days).certificate for days in (10, 20)]
    assert expired_peer(roots, "it", "Renew it.", NOW + 15 * DAY) is None
    error = expired_peer(roots, "it", "Renew it.", NOW + 21 * DAY)
    assert error is not None
    assert error.reason is Reason.EXPIRED
