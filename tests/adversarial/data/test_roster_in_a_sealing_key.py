"""A profile's roster counts in place of the one in a sealing key's file."""

import json
from base64 import b64encode

import pytest

from keyquorum.cli import run
from keyquorum.jobs.packed import packing
from keyquorum_core.encoding import jcs
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.roster import peek_roster
from keyquorum_protos.v1 import coordinator_pb2 as cpb
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import Make
from tests.support.custodian import PASSPHRASE
from tests.support.data_sets import sealing_key_of
from tests.support.jobs.older_results import Site
from tests.support.scenes import transitions as t
from tests.support.scenes.changes import enter

pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", ["witness", "log"])
def test_the_courier_does_not_choose_the_roster_of_unpack(tmp_path, monkeypatch, capsys, change):
    site = Site.__new__(Site)
    site.folder, site.committee = tmp_path, (c := committee_with_key(tmp_path / "c"))
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    file = json.loads(sealing_key_of(c, epoch=2).encoded)
    site._run()
    receipts, log = [site._receipt(n) for n in c.ids], c.ledger
    if change == "witness":
        t.next_roster(c, witnesses=(t.add_witness(c),))
    old = c.roster_envelope
    signed = log.cosigned(by=["ch-1", "is-1", "w1"] if change == "witness" else None)
    proof = TlogProof(site.index, log.inclusion(site.index).proof, signed.encode()).encode()
    if change == "witness":
        t.next_roster(c, witnesses=(t.add_witness(c, "w2"),))
    else:
        t.continue_log(c, log.checkpoint().checkpoint, list(log.contents))
    (c.folder / "rosters").mkdir(exist_ok=True)
    (c.folder / f"rosters/{c.roster.version - 1}.json").write_bytes(old)
    (c.folder / "p.toml").write_text(
        f'cluster="demo"\ncoordinator="127.0.0.1:1"\ncoordinator_name="main"\nroster="roster.json"\n'
        f'roster_sha256="{c.roster.digest}"\noperators="operators.json"\nstate_dir="state"\n[owner]\nname="alice"\n'
        'key="alice.key.json"\ntls_certificate="coordinator-cert.pem"\ntls_key="coordinator-key.pem"\n'
    )
    (c.folder / "coordinator-key.pem").chmod(0o600)
    outcome = cpb.Outcome(**site.outcome, leaf_proof=proof, receipts=receipts)
    parts = outcome.SerializeToString(), site.artifacts["log"], site.artifacts["result"]
    (tmp_path / "r.kqr").write_bytes(packing._RESULT_MAGIC + b"".join(map(packing.framed, parts)))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    said = {}
    for which, envelope in (("present", c.roster_envelope), ("earlier", old)):
        (tmp_path / "k").write_bytes(jcs.dumps(file | {"roster": b64encode(envelope).decode()}))
        capsys.readouterr()
        d = tmp_path
        command = f"job unpack {d}/job.kqj {d}/r.kqr --job-key {d}/job.key --to {d}/k"
        run(f"{command} --out {d}/{which} --profile {c.folder}/p.toml --json".split())
        out = capsys.readouterr()
        said[which] = json.loads(out.out), out.err
    run(f"{command} --out {d}/pinned --profile {c.folder}/p.toml --fingerprint {peek_roster(old).digest}".split())
    assert f"that fingerprint is of roster {c.roster.version - 1}" in capsys.readouterr().err
    c.close()
    assert not any(shown.get("ledger_decided") for shown, _ in said.values())
    assert ("second history" if change == "witness" else "LEDGER_ORIGIN") in str(said["earlier"])
