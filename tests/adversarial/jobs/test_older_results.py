"""Whose receipts count for a packed job, after custodians were replaced between its run and `job fetch`."""

import asyncio
import json
from dataclasses import replace

import pytest

from keyquorum.cli import run
from keyquorum.cli.commands.jobs import packed
from keyquorum.cluster.progress import silent
from keyquorum.jobs.packed import packing
from keyquorum.jobs.packed.committee import _question, open_committee
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.ceremonies import refused
from tests.support.custodian import PASSPHRASE
from tests.support.jobs.older_results import Site
from tests.support.scenes.changes import signed_statements

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    made = Site(tmp_path_factory.mktemp("site"))
    yield made
    made.committee.close()


@pytest.fixture
def unpack(site, tmp_path, monkeypatch, capsys):
    """Fetches and unpacks the result. Returns the command's JSON and its warnings."""
    committee, fetched = site.committee, tmp_path / "result.kqr"
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.setattr(packed, "offline", lambda *_, **__: (site.profile, committee.folder / "alice.key.json"))
    monkeypatch.setattr(packing, "download", lambda _, job, kind, write, *more: write(site.artifacts[kind]))

    def both(receipts=None, cosigners=None, answering=None, **members):
        path, checkpoint = committee.ledger.inclusion(site.index).proof, committee.ledger.cosigned(by=cosigners)
        proof = TlogProof(index=site.index, proof=path, checkpoint=checkpoint.encode()).encode()
        outcome = pb.Outcome(
            **site.outcome, **members, leaf_proof=proof, receipts=receipts or site.receipts[0].values()
        )
        connection = site.connection(answering)
        fetched.unlink(missing_ok=True)
        asyncio.run(packing.fetch_packed(connection, site.profile, site.job.job_id, outcome, fetched, silent))
        capsys.readouterr()
        files = f"{site.folder}/job.kqj {fetched} --job-key {site.folder}/job.key --to demo.kqpub --out {tmp_path}/out"
        run(f"job unpack {files} --json".split())
        printed = capsys.readouterr()
        return json.loads(printed.out), printed.err

    return both


def test_the_receipts_of_the_epochs_custodians_count(site, unpack, tmp_path):
    said, warnings = unpack()
    assert (said["custodians"], said["ledger_decided"]) == (list(site.committee.ids), True)
    assert (tmp_path / "out/job.log").read_text() == "done"
    assert "second history" not in warnings


def test_an_undecided_release_has_a_warning(unpack):
    said, warnings = unpack(cosigners=["ch-1", "is-1"])
    assert said["ledger_decided"] is False
    assert "second history" in warnings


def test_the_present_custodians_must_have_cosigned(unpack):
    assert "not cosigned" in unpack(cosigners=["ch-1"])[0]["error"]["message"]


def test_the_keys_of_one_roster_in_between_count_with_a_warning(site, unpack, caplog, tmp_path):
    said, _ = unpack([site.receipts[1][name] for name in ("ch-1", "is-1")])
    assert said["custodians"] == ["ch-1", "is-1"]
    assert (tmp_path / "out/job.log").read_text() == "done"
    assert "since been replaced" in caplog.text


def test_without_statements_only_present_keys_count(site, unpack, caplog):
    assert "`job fetch`" in unpack(answering=["ch-1"])[0]["error"]["next_step"]
    assert "fetch it again" in caplog.text
    assert unpack(site.receipts[2].values(), answering=[])[0]["custodians"] == ["ch-1", "no-1"]


def test_an_earlier_quorum_cannot_invent_the_certificate(site, unpack):
    proof, question = site.proof(), _question(site.job, peek_certificate(site.invented).digest)
    proof.certificate = site.invented
    proof.statements.update(signed_statements(site.committee, question))
    error = unpack(answering=[], committee=proof)[0]["error"]
    assert error["actual"] == "valid receipts of ch-1"
    assert "no quorum of custodians confirms epoch 2" in error["next_step"]


def test_the_proof_is_for_one_epoch_and_job(site):
    proof, present = site.proof(), site.committee.roster
    assert open_committee(proof, site.job, present).roster == site.then
    for other in (replace(site.job, epoch=3), replace(site.job, key_id="key-2")):
        assert "job's epoch" in refused(Reason.EPOCH, open_committee, proof, other, present).message
    with pytest.raises(KeyquorumError, match="no quorum"):
        open_committee(proof, replace(site.job, subject=bytes(32)), present)


def test_the_present_roster_must_lead_back_to_the_epochs(site):
    proof, present = site.proof(), site.committee.roster
    proof.rosters.remove(site.earlier[present.previous].payload())
    refused(Reason.ROSTER, open_committee, proof, site.job, present)


def test_statements_of_replaced_keys_prove_nothing(site):
    proof, old = site.proof(), site.committee.roster
    others = tuple(replace(each, identity=Identity.generate().public) for each in old.custodians)
    renewed = replace(old, version=old.version + 1, previous=old.digest)
    with pytest.raises(KeyquorumError, match="no quorum"):
        open_committee(proof, site.job, replace(renewed, custodians=others))
    assert open_committee(proof, site.job, renewed).roster == site.then
