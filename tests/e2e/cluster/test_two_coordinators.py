"""Tests that two coordinators on one PostgreSQL server release keys at the same time, into one ledger."""

from __future__ import annotations

import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

import keyquorum
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log, verify_log
from keyquorum_core.entries.types import parse_ledger_entry
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import eventually, lay_out
from tests.support.processes.aging import THREE
from tests.support.processes.two_coordinators import Door, two_coordinators

pytestmark = pytest.mark.slow

EACH = 20


def released_by(door: Door) -> int:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{door.metrics}/metrics", timeout=30) as page:
        found = re.findall(r'coordinator_release_seconds_count\{recipient="owner"\} (\d+)', page.read().decode())
    return sum(map(int, found))


def test_two_coordinators_share_the_releases_and_one_goes_on_alone(tmp_path):
    layout = lay_out(tmp_path / "cluster", custodians=THREE, quorum={"at_least": 2})
    passphrase = layout.owner_passphrase.read_text()

    def derive(door: Door, count: int = EACH) -> set[bytes]:
        with keyquorum.connect(door.profile, passphrase=passphrase) as client:
            keys = [client.derive_key("data", "it", key="demo", classification="research") for _ in range(count)]
        return {each.key_check for each in keys}

    cluster = Cluster(layout, spawn=forked.Popen)
    with two_coordinators(cluster, tmp_path) as doors:
        with keyquorum.connect(layout.profile, passphrase=passphrase) as client:
            client.key_create("demo")
        with ThreadPoolExecutor(2) as callers:
            first, second = callers.map(derive, doors)
        assert first == second
        assert len(first) == 1
        eventually(lambda: min(map(released_by, doors)) >= EACH, "each has served its own caller")
        logs = [process.log for process in (*cluster.custodians.values(), *(door.process for door in doors))]
        warnings = [line for log in logs for line in log.read_text().splitlines() if '"level": "warning"' in line]
        assert not [line for line in warnings if "LEDGER_CONFLICT" in line], "each shows custodians newer checkpoints"
        doors[0].process.kill()
        assert derive(doors[1], 1) == first

        config = load_config(layout.coordinator)
        size = verify_log(config, lambda done, total: None).checkpoint.size
        log = open_log(config, read_only=True)
        try:
            leaves = [parse_ledger_entry(each) for each in log.segment(0, size, size).leaves]
        finally:
            log.close()
    assert len({each.job_id for each in leaves if isinstance(each, ReleaseEntry)}) == 2 * EACH + 1
