"""The readers of manifests and leaves must not be able to test guesses against digests that keyquorum adds."""

import asyncio
import hashlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

import keyquorum
from keyquorum.addons.prepare.api import TOOL
from keyquorum.addons.prepare.budget import PrivacyLedger
from keyquorum.addons.prepare.pipeline import parse_pipeline
from keyquorum.addons.prepare.running import run
from keyquorum.jobs.folders.folder import read_folder
from keyquorum_core.policy.facts import DataFacts, JobFacts, WorkerFacts
from tests.support import policies
from tests.support.jobs.manifests import MANIFEST
from tests.support.rights.key_requests import REQUEST
from tests.support.samples.preparing import NOW, owner, write

pytestmark = pytest.mark.slow

SUM = b"""name = "ages"
dataset = "clinic"
[[aggregate]]
name = "s"
what = "sum"
column = "age"
bounds = [0, 100]
epsilon = 0.1
"""


class Subjects:
    """A client that returns the subjects of the manifest instead of a job."""

    profile = SimpleNamespace(roster=SimpleNamespace(cluster_id="any"), owner=None, operator=None, state_dir=None)
    _run = staticmethod(asyncio.run)

    @property
    def _async(self):
        return self

    async def submit(self, folder, **options):
        return read_folder(folder).subjects()


def risk(age):
    return age / 100


def test_a_manifest_confirms_no_guess_of_the_arguments_of_a_function():
    remote = keyquorum.job(client=Subjects(), key="demo", classification="personal")(risk)
    seen = remote.submit(47)
    assert [age for age in range(40, 50) if remote.submit(age) == seen] == []


def test_a_manifest_confirms_no_guess_of_a_row_behind_a_private_aggregate(tmp_path):
    ledger = PrivacyLedger(tmp_path / "state" / "privacy.sqlite")
    ledger.set_budget("clinic", 1_000_000)

    def table(age):
        return write(tmp_path / f"{age}.parquet", {"age": [20] * 999 + [age]})

    def statement(age):
        out = tmp_path / f"out-{age}.csv"
        return run(parse_pipeline(SUM), table(age), out, owner=owner(), now=NOW, tool=TOOL, ledger=ledger).statement

    real = statement(47)
    # The coordinator knows the other rows and the pipeline. The manifest has the output's digest.
    own = replace(statement(0), output_sha256=real.output_sha256)

    def entry(age):
        return replace(own, inputs=(hashlib.sha256(table(age).read_bytes()).hexdigest(),)).entry("out.csv")

    assert [age for age in range(100) if entry(age) == real.entry("out.csv")] == []


@pytest.mark.quick
@pytest.mark.parametrize("signed", [MANIFEST, REQUEST], ids=["job", "key request"])
def test_a_decision_confirms_no_guess_without_the_nonce(signed):
    engine, here = policies.engine(policies.ALLOW_ALL), policies.situation()
    worker, data = WorkerFacts("tdx:01", "eu", "acme", ("tdx",)), DataFacts("cohort", "alice", "research")

    def digests(nonce):
        job = JobFacts.of(replace(signed, nonce=nonce), "a" * 26)
        asked = here.submit(job), here.release(job, None, logged=True), here.egress(job, "qpu.example.com:443")
        return {engine.decide(each).digest for each in (*asked, here.open(data, job, worker))}

    assert len(digests("0" * 32) | digests("0" * 32) | digests("1" * 32)) == 8
