"""A second coordinator follows the first one's policy, and its older roster stops no rotation."""

import subprocess

import pytest

import keyquorum
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, eventually, lay_out, sign_again
from tests.support.keys.tokens import ME, token
from tests.support.processes.aging import THREE, Aging
from tests.support.processes.two_coordinators import two_coordinators

__all__ = ["token"]
pytestmark = pytest.mark.slow


class Pair:
    def __init__(self, cluster, doors):
        self.cluster, self.layout, self.doors = cluster, cluster.layout, doors

    def connect(self, door):
        return keyquorum.connect(self.doors[door].profile, passphrase=self.layout.owner_passphrase.read_text())


@pytest.fixture
def pair(tmp_path):
    cluster = Cluster(lay_out(tmp_path / "cluster", custodians=THREE, quorum={"at_least": 2}), spawn=forked.Popen)
    with two_coordinators(cluster, tmp_path) as doors:
        made = Pair(cluster, doors)
        with made.connect(0) as client:
            client.key_create("demo")
        yield made


def derive(client, **more):
    return client.derive_key("data", "it", key="demo", classification="research", **more)


def failures(count, call):
    found = []
    for _ in range(count):
        try:
            call()
        except KeyquorumError as error:
            found.append(str(error))
    return found


def test_a_coordinator_obeys_the_policy_that_the_other_has_accepted(pair):
    file = pair.layout.coordinator / "bulletins" / "policy.json"
    body = PolicyBundle.make(
        "coordinator", (), {"no.cedar": '@id("no") @reason("no") forbid(principal, action, resource);'}
    ).body()
    with pair.connect(0) as first, pair.connect(1) as second:
        derive(second)
        sign_again(
            Running(pair.layout, pair.cluster), [file], body=body, replaces=peek_bulletin(file.read_bytes()).digest
        )
        eventually(lambda: "POLICY" in str(failures(1, lambda: derive(first))), "the first refuses", 5)
        eventually(lambda: "POLICY" in str(failures(1, lambda: derive(second))), "the second refuses", 5)


@pytest.mark.release_check
def test_a_custodian_with_a_token_gets_new_keys_while_a_coordinator_keeps_the_old_roster(pair, token):
    admins = Aging(pair.layout)
    admins.cluster, mine = pair.cluster, pair.cluster.custodians[ME]
    mine.stop()
    mine.spawn = subprocess.Popen
    admins.move_into_token(ME, token.label)
    admins.change_roster("--card", admins.custodian(ME, "rekey", "--offline")["card"])
    admins.restart(*pair.cluster.custodians.values(), pair.doors[0].process)
    admins.settle()
    with pair.connect(0) as client:
        assert client.key_rotate("demo").epoch == 2
