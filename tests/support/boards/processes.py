"""A cluster of real processes that people join."""

import secrets
import sys
import time
from pathlib import Path

import pytest

import keyquorum
from keyquorum_local.cluster import Cluster
from scripts.rehearse_install import MAX_COMMANDS, Party, Rehearsal, read_steps
from tests.support import forked
from tests.support.cluster import KEY, Running, deciding, lay_out, operator_of
from tests.support.custodian import THREE
from tests.support.processes.two_owners import add_hospital


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    names = [*read_steps(), "jp-1", "is-2", "ueli"]
    parties = {name: Party(tmp_path_factory.mktemp(name), Path(sys.executable).parent) for name in names}
    rehearsal = Rehearsal(parties, f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.")
    try:
        assert rehearsal.play() <= MAX_COMMANDS
        yield rehearsal
    finally:
        rehearsal.close()
        for party in parties.values():
            (party.home / "screen.txt").write_text(party.screen)


def opened(cluster, name, how=keyquorum.connect):
    party = cluster.parties[name]
    return how(party.home / ".config/keyquorum/profile.toml", passphrase=party.passphrase)


def until(condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


RULE = """@id("four-eyes") forbid (principal, action == Action::"release", resource)
unless { context.approvals.by.containsAny(["alice", "hospital"]) };
"""


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """alice's releases need the hospital's approval."""
    layout = lay_out(tmp_path_factory.mktemp("approvals") / "cluster", custodians=THREE, quorum={"at_least": 2})
    approver = add_hospital(layout)
    with Cluster(layout, spawn=forked.Popen) as cluster:
        running = Running(layout, cluster)
        with running.connect() as alice:
            alice.key_create(KEY)
        with deciding(running, operator_of(running), RULE, *(name for name, _ in THREE)):
            yield running, approver


def derive(client, classification="research"):
    return client.derive_key("tokenize", "patients", key=KEY, classification=classification)
