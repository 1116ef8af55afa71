"""Today's code takes over a full cluster of release 0.5, whose coordinator's backup omits 16 tables."""

import json
import os
import subprocess

import pytest

from keyquorum_local.layout import program
from tests.support import releases
from tests.support.boards.linked import PASSPHRASE
from tests.support.life import live, needs_programs
from tests.support.processes.release_data import ReleaseData

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_programs]


@pytest.fixture
def data(tmp_path):
    return ReleaseData("release_5", tmp_path / "release")


def test_the_cluster_goes_on(data):
    live(data.folder, "use")


@pytest.mark.release_check
def test_it_gets_versions_of_data_sets_when_its_minimum_version_is_raised(data):
    live(data.folder, "raise_the_minimum_version", "use")


def test_its_backup_restores_completely(data):
    live(data.folder, "restore_the_coordinator", "use")


def test_a_coordinator_that_the_release_has_restored_repairs_itself(data, tmp_path):
    source = releases.extract(releases.FIFTH, tmp_path / "source")
    live(data.folder, "restore_the_coordinator", "miss_the_data_sets", python_path=releases.python_path(source))
    live(data.folder, "use")


def test_a_rehearsal_names_what_the_backup_has_omitted_and_the_store_lacks(data):
    store = data.folder / "main/main/artifacts"
    (record,) = store.glob("records/*/*.request.*")
    record.unlink()
    command = [*program("keyquorum-coordinator"), "backup", "verify", data.folder / "main/main.backup", "--json"]
    environment = os.environ | data.moved_clock() | {"KEYQUORUM_PASSPHRASE": PASSPHRASE}
    done = subprocess.run([*command, "--store", store], env=environment, capture_output=True, check=False)
    verified = json.loads(done.stdout)
    request = data.facts["things"]["Request"]
    assert verified["problems"] == [f"request {request}: the backup has omitted it, and the store lacks its record"]
    assert any("attestation evidence too" in text for text in verified["not_covered"])
    assert done.returncode == 1
