"""The tutorials work as written, and their commands print what the pages show.

They run with only the packages of the extra `local`, which is what the first tutorial installs.
"""

import shutil

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.layout import admit_owner, open_layout
from tests.support.installed.roles import from_wheels
from tests.support.tutorials.reader import Reader
from tests.support.vendors.vectors import VECTORS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def reader(tmp_path_factory, machine):
    """Someone who has done the first tutorial. The others continue with its cluster."""
    offers = {"evidence"} if VECTORS.is_dir() else ()
    with Reader(tmp_path_factory.mktemp("reader"), offers, from_wheels(machine)) as reader:
        reader.follow("first-job")
        yield reader


@pytest.mark.parametrize("name", ["shared-data", "secrets", "real-hardware"])
def test_a_tutorial_that_continues_the_first(reader, name):
    reader.follow(name)


@pytest.mark.parametrize(("name", "reason"), [("alice", "EXISTS"), ("profile", "EXISTS"), ("../eve", "MALFORMED")])
def test_a_new_owner_replaces_no_file(reader, name, reason):
    root = reader.home / "tutorial/cluster"
    before = {each: each.read_bytes() for each in root.glob("*.*")}
    with pytest.raises(KeyquorumError) as refused:
        admit_owner(open_layout(root), name)
    assert refused.value.reason == reason
    assert {each: each.read_bytes() for each in root.glob("*.*")} == before


@pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces")
@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_the_model(reader):
    reader.follow("protected-model")


@pytest.mark.release_check
def test_the_variational_loop(tmp_path):
    with Reader(tmp_path) as reader:
        reader.follow("first-job")
        reader.install("scipy")
        reader.follow("variational-loop")


@pytest.mark.release_check
def test_the_risk_simulation(tmp_path):
    """This tutorial also needs the extra `prepare` and the webhook, so it runs in the development environment."""
    with Reader(tmp_path) as reader:
        reader.follow("risk-simulation")


def test_the_first_cluster(tmp_path, machine):
    with Reader(tmp_path, programs=from_wheels(machine)) as reader:
        reader.follow("first-cluster")
