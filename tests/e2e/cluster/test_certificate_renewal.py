"""Tests TLS certificates of real processes: renewal, replacement, expiry warnings, and errors that name expired
ones.
"""

from __future__ import annotations

import shutil
import signal
import urllib.request

import pytest

from keyquorum_runtime.tls.pairs import dates_of
from tests.support.cluster import eventually
from tests.support.processes.aging import aging

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def site(tmp_path):
    with aging(tmp_path, without_port={"de-1"}) as made:
        yield made


@pytest.mark.release_check
def test_certificates_renew_and_ends_are_announced_without_a_restart(site):
    coordinator, custodian = site.cluster.coordinator, site.cluster.custodians["is-1"]
    alice = site.layout.root / "alice-cert.pem"
    first = alice.read_bytes()
    site.coordinator("renew-authority")
    site.go_to(320)  # the first certificates of the services ended on day 90
    shutil.copy(site.layout.custodian("de-1") / "tls-key.pem", site.layout.custodian("is-1"))
    for process in site.cluster.processes:
        process.popen.send_signal(signal.SIGHUP)

    assert "expires in 44 days" in site.findings("roster")
    site.client("job", "list")
    assert dates_of(alice.read_bytes())[1] > dates_of(first)[1]
    assert "the roster expires in 44 days" in str(site.coordinator("status")["warnings"])
    warnings = str(site.custodian("is-1", "status")["warnings"])
    assert "the roster expires in 44 days" in warnings
    assert "do not belong together" in warnings
    coordinator.popen.send_signal(signal.SIGHUP)  # at the first signal, no quorum had confirmed the new date
    eventually(lambda: "the roster expires in 44 days" in coordinator.log.read_text(), "the coordinator's warning")
    for process in (coordinator, custodian):
        with urllib.request.urlopen(f"http://{process.ready['metrics']}/metrics") as answer:
            assert b'_certificate_expires{certificate="is-1"}' in answer.read()
    site.client("job", "list")  # with a certificate from the new authority
    assert all(process.alive for process in site.cluster.processes)

    site.coordinator("issue-cert", "--role", "owner", "--name", "alice", "--replace", "--out", site.new_path())
    assert site.client("job", "list", status=1)["error"]["reason"] == "REVOKED"


@pytest.mark.release_check
def test_both_ends_name_a_callers_expired_certificate(site):
    site.change_roster("--expires", 800)
    site.restart(site.cluster.coordinator)
    site.run_job()
    site.cluster.worker.stop()
    site.go_to(370)
    site.cluster.coordinator.popen.send_signal(signal.SIGHUP)
    assert "alice-cert.pem of owner alice has expired" in site.client("job", "list", status=1)["error"]["message"]
    status = site.coordinator("status", status=1)  # the policy has expired too
    assert "owner alice EXPIRED" in str(status["warnings"])
    site.cluster.worker.launch()
    eventually(lambda: "of worker gpu-1 has expired" in site.cluster.worker.log.read_text(), "the worker says why", 90)
    site.issue_certificate("owner", "alice")
    site.client("job", "list")


@pytest.mark.release_check
def test_the_certificates_in_the_roster_are_renewed_every_ten_years(site):
    file = site.encrypt()
    site.cluster.stop()
    services = site.cluster.coordinator, *site.cluster.custodians.values()
    pinned = [site.layout.coordinator / "tls-cert.pem", *site.layout.root.glob("custodians/*/*-cert.pem")]

    def resume(day, *, documents=True):
        site.cluster.stop()
        site.go_to(day)
        site.coordinator("renew-authority")
        site.issue_certificate("owner", "alice")
        site.issue_certificate("operator", "ops")
        site.change_roster()
        if documents:
            site.renew_bulletins()
        site.restart(*services)

    for day in (3600, 7200):
        before = {each.read_bytes() for each in pinned}
        resume(day)
        site.settle()
        assert "its TLS certificate expires in 49 days" in site.findings("is-1")
        site.change_roster("--certificates")
        for process in services:
            site.restart(process)
            site.settle()
        resume(day + 100)
        site.settle()
        assert not before & {each.read_bytes() for each in pinned}

    # The third time, the operators are too late.
    resume(10_900, documents=False)
    assert "has expired" in site.client("job", "list", status=1)["error"]["message"]
    assert "is-1 EXPIRED" in str(site.coordinator("status", status=1))
    assert "next/card.json" in site.custodian("is-1", "status", status=1)["error"]["next_step"]
    cards = [f"--card={card}" for card in site.layout.root.glob("custodians/*/next/card.json")]
    site.change_roster(*cards, "--coordinator-cert", site.layout.coordinator / "next" / "tls-cert.pem")
    site.renew_bulletins()
    site.restart(*services)
    site.settle()
    site.read(file)
