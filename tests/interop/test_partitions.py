"""Tests that "3 of 5" with two coordinators, PostgreSQL and MinIO keeps its promises while nodes are killed, frozen and
partitioned. ``KEYQUORUM_SEED`` repeats the faults of a run, but not the timing of the calls."""

import math
import os
import secrets
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.cluster import eventually
from tests.support.partitions.journal import Journal, Kind
from tests.support.partitions.schedule import Round, schedule
from tests.support.partitions.site import Site

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
]

PATIENCE = 60
PAUSE = 1.5
LEAST_SERVED = 3


class Outages:
    """Causes the faults, and remembers when they were in effect."""

    def __init__(self, site: Site, journal: Journal) -> None:
        self._site = site
        self._journal = journal
        self._times: list[tuple[float, float]] = []

    @contextmanager
    def during(self, current: Round):
        """Begins the block when the round has lasted long enough, and ends the faults after it."""
        time.sleep(PAUSE)
        assert not self._site.ended()
        with ExitStack() as active:
            for fault in current.faults:
                active.enter_context(fault.on(self._site))
            began = time.monotonic()
            self._times.append((began, math.inf))
            print(f"{began:.1f}: {current}")
            time.sleep(current.seconds)
            if current.tolerable:
                eventually(lambda: self._served(began) >= LEAST_SERVED, f"callers are served in {current}", PATIENCE)
            yield
            self._times[-1] = began, time.monotonic()
            print(f"{time.monotonic():.1f}: {self._served(began)} calls were served")

    def _served(self, since: float) -> int:
        return len(self._journal.served_since(since))

    def acknowledged(self) -> Counter[str]:
        """The number of operations of each kind that were acknowledged while a fault was in effect."""
        return Counter(
            operation.kind
            for operation in self._journal.acknowledged()
            if any(began <= operation.ended <= ended for began, ended in self._times)
        )


def test_nothing_is_lost_nothing_revoked_works_and_the_cluster_heals(tmp_path):
    seed = int(os.environ.get("KEYQUORUM_SEED") or secrets.randbelow(10**6))
    rounds = schedule(seed)
    print(f"KEYQUORUM_SEED={seed}, with the journal and the logs in {tmp_path / 'cluster'}", *rounds, sep="\n")

    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        journal = Journal(site.layout.root)
        outages = Outages(site, journal)
        load = site.call("load")
        assert load.stdout.readline() == "ready\n", site.log_of("load")
        eventually(lambda: journal.acknowledged(Kind.DECRYPT_SECRET), "the callers have begun", PATIENCE)

        for current in rounds:
            with outages.during(current):
                if current is rounds[-1]:
                    eventually(lambda: set(outages.acknowledged()) == set(Kind), "each kind of operation", PATIENCE)
                    print(f"acknowledged during the faults: {outages.acknowledged()}")
        load.stdin.close()
        assert load.wait(2 * PATIENCE) == 0, site.log_of("load")
        assert not journal.used_after_revocation()

        print(f"{time.monotonic():.1f}: the audit begins")
        audit = site.call("audit")
        violations = audit.stdout.read()
        assert audit.wait() == 0, site.log_of("audit")
        assert not violations, violations
        assert not site.ended()
