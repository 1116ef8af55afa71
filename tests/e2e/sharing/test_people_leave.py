"""Owners leave, lose their keys and are revoked, on a real cluster of this module's own. A key changes its suite."""

import hashlib
import json
import os
import shutil
import time
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

import keyquorum
from keyquorum import KeyPolicy, Reason
from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import PublicKeys, read_public_keys
from keyquorum_core.crypto.hpke import RecipientKey, suite_of
from keyquorum_core.crypto.keywrap import MIN_MEMLIMIT, save_keys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.deletion import Deletion
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, program
from keyquorum_runtime.tls.certificates import CertificateAuthority
from keyquorum_runtime.tls.pairs import TlsIdentity
from tests.support import forked
from tests.support.agents import Agent, describe
from tests.support.ceremonies import refused
from tests.support.cluster import KEY, Running, eventually, lay_out
from tests.support.software import write

pytestmark = pytest.mark.slow

THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
STRONGER = "MLKEM1024_P384"


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("leave") / "local", custodians=THREE, quorum={"at_least": 2})
    for name, _ in THREE:
        file = layout.custodian(name) / "custodian.toml"
        file.write_text(file.read_text().replace("waiting_period = 604800", "waiting_period = 2"))
    with Cluster(layout, spawn=forked.Popen) as cluster:
        found = Running(layout, cluster)
        with found.connect() as client:
            client.key_create(KEY)
            client.key_create("kept", policy=KeyPolicy(recoverable=True))
        yield found


class Person:
    """A new identity with this name, which each custodian's admin adds by hand. The profile is an operator's too."""

    def __init__(self, running, name):
        layout, self.name, self.identity = running.layout, name, Identity.generate()
        self.passphrase, self.fingerprint = layout.owner_passphrase.read_text(), self.identity.public.fingerprint
        self._layout, stem, recipient = layout, f"{name}-{self.fingerprint[:8]}", RecipientKey.generate()
        pems = [(layout.coordinator / each).read_bytes() for each in ("clients-ca.pem", "clients-ca-key.pem")]
        tls = CertificateAuthority(TlsIdentity(*pems)).issue(CLUSTER, "owner", name, now=int(time.time()))
        public = PublicKeys(name, "owner", self.identity.public, recipient.public).to_bytes()
        keys = save_keys(self.identity, recipient, self.passphrase, "owner", name, opslimit=1, memlimit=MIN_MEMLIMIT)
        text = layout.profile.read_text().replace('"alice"', f'"{name}"').replace("alice", stem)
        files = {".key.json": keys, ".pub.json": public, "-cert.pem": tls.certificate, "-key.pem": tls.key}
        for suffix, content in {**files, ".toml": text.replace('"state"', f'"state-{stem}"').encode()}.items():
            (layout.root / f"{stem}{suffix}").touch(mode=0o600)
            (layout.root / f"{stem}{suffix}").write_bytes(content)
        self.profile, self.key_file, self.public = (
            layout.root / f"{stem}{each}" for each in (".toml", ".key.json", ".pub.json")
        )
        self.remove()
        for custodian, _ in THREE:
            add_owner(layout.custodian(custodian) / "owners", public)

    def remove(self):
        for custodian, _ in THREE:
            (self._layout.custodian(custodian) / "owners" / f"{self.name}.json").unlink(missing_ok=True)

    @contextmanager
    def connect(self, acts_for=""):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KEYQUORUM_FOR", acts_for)
            profile = keyquorum.load_profile(self.profile)
        with keyquorum.connect(profile, passphrase=self.passphrase) as client:
            yield client

    def push(self, client, folder, name, text, key=KEY):
        folder = folder / os.urandom(4).hex()
        source, owner = (
            write(folder / "plain", {"table": text}),
            {"identity": self.key_file, "passphrase": self.passphrase},
        )
        keyquorum.seal(
            source, folder / "sealed.kqs", to=client.key_export(key), name=name, classification="research", **owner
        )
        return client.data_push(folder / "sealed.kqs")

    def run(self, capfd, *arguments, status=0, as_json=True):
        options = ["--profile", str(self.profile), "--passphrase-file", str(self._layout.owner_passphrase)]
        capfd.readouterr()
        code = run([*map(str, arguments), *options, *["--json"] * as_json])
        said = capfd.readouterr()
        assert code == status, said
        return json.loads(said.out) if as_json else " ".join((said.out + said.err).split())


def read(client, folder, name):
    folder = write(folder / os.urandom(4).hex(), {"empty": ""})
    client.data_pull(name, folder / "sealed.kqs")
    client.decrypt(folder / "sealed.kqs", folder / "plain")
    return (folder / "plain" / "table").read_text()


def copying(job, data):
    """The job returns the table of this data set."""
    (job / "main.py").write_text("import os, shutil; shutil.copy('/data/table', os.environ['KEYQUORUM_OUTPUT'])")
    settings = (job / "job.toml").read_text().partition("[data]")[0]
    (job / "job.toml").write_text(f'{settings}[data]\n"{data}" = "/data"\n')
    return job


def result_of(client, running, job, key=KEY):
    with client.result(client.submit(job, key=key, regions=[running.region]).id, timeout=120) as result:
        return result.files["table"].decode()


def former_owners(running):
    command = [*program("keyquorum-custodian"), "owner", "list", "--dir", running.layout.custodian("ch-1"), "--json"]
    listed = json.loads(forked.run(command, capture_output=True, check=True).stdout)
    former = {each["owner"]: each["reason"] for each in listed["former_owners"]}
    assert listed["checked"]
    assert former.keys().isdisjoint(each["owner"] for each in listed["owners"])
    return former


def test_an_owner_hands_over_data_a_grant_and_a_service_and_is_removed(own, job, tmp_path, capfd):
    erin, bob = Person(own, "erin"), Person(own, "bob")
    with erin.connect() as old, own.connect() as grantee:
        erin.push(old, tmp_path, "cohort", "rows")
        notes = write(tmp_path, {"notes": "her notes"}) / "notes"
        old.encrypt(KEY, notes, tmp_path / "notes.kqd", classification="research", data_key=True)
        grant = old.grant_create("cohort", to="alice", until="1h", unrestricted=True)
        service = old.service_create(describe(tmp_path / "model", "model"), key=KEY, until="1h")
        with bob.connect("erin") as early:
            refused(Reason.UNKNOWN_OWNER, early.data_sets)
        said = erin.run(capfd, "identity", "transfer", "--to", "bob", "--yes", as_json=False)
        assert "bob has NOT ACCEPTED it yet. It WAITS until" in said
        assert "bob runs: keyquorum identity accept erin" in said
        assert "NOT ACCEPTED" in bob.run(capfd, "identity", "show", "erin", as_json=False)
        refused(Reason.NOT_FOUND, grantee.transfer_accept, "erin")
        eventually(
            lambda: any("the new owner must accept it first" in str(each) for each in grantee.status().findings),
            "the custodians have counted",
            60,
        )
        assert old.status().healthy
        assert "bob has accepted it" in bob.run(capfd, "identity", "accept", "erin", "--yes", as_json=False)
        eventually(lambda: grantee.owner("erin").controller == "bob", "the waiting period ends", 60)
        refused(Reason.UNKNOWN_OWNER, old.transfer_cancel)
        eventually(
            lambda: (
                "retired" in erin.run(capfd, "data", "remove", "cohort", "--yes", "--force", status=1, as_json=False)
            ),
            "refused",
        )
        erin.run(capfd, "revoke", "owner", "erin", "--reason", "has left")
        erin.remove()
        assert result_of(grantee, own, copying(job, "erin/cohort")) == "rows"
        with Agent(own.layout, "run", "erin/model") as agent:
            agent.ready()
    with bob.connect("erin") as heir, own.connect() as grantee:
        works = {(each.kind, each.state) for each in heir.status().prospects if each.owner == "erin"}
        assert works == {("data", "works"), ("grant", "works"), ("service", "works")}
        heir.decrypt(tmp_path / "notes.kqd", tmp_path / "read")
        assert (tmp_path / "read").read_text() == "her notes"
        heir.key_rotate(KEY)
        assert heir.data_rewrap("cohort").epoch == heir.key(KEY).epoch
        assert (read(heir, tmp_path, "cohort"), result_of(heir, own, copying(job, "cohort"))) == ("rows", "rows")
        heir.grant_revoke(grant.id)
        refused(Reason.REVOKED, lambda: result_of(grantee, own, copying(job, "erin/cohort")))
        heir.grant_create("cohort", to="alice", until="1h", unrestricted=True)
        assert result_of(grantee, own, job) == "rows"
        newer = heir.service_update(tmp_path / "model")
        assert {each.id: each.state for each in heir.services()} == {service.id: "revoked", newer.id: "active"}
        heir.service_revoke("model")
        heir.data_remove("cohort")
        assert heir.data_sets() == ()
    assert bob.run(capfd, "identity", "show", "erin")["fingerprint"] == bob.fingerprint


def test_operators_who_name_an_owner_never_reach_its_heir(own, tmp_path, capfd, caplog):
    """The coordinator chooses when a transfer ends, so it can let one end just before the operators' command."""
    jon, kim, lea = (Person(own, name) for name in ("jon", "kim", "lea"))
    jon.run(capfd, "identity", "transfer", "--to", "kim", "--yes")
    kim.run(capfd, "identity", "accept", "jon", "--yes")
    with kim.connect() as heir:
        eventually(lambda: heir.owner("jon").fingerprint == kim.fingerprint, "the waiting period ends", 60)
        waits = heir.transfer("alice")
        for line in (("cancel",), ("transfer", "--to", "lea", "--yes")):
            for more in ((), ("--old-identity", kim.fingerprint)):
                said = lea.run(capfd, "identity", *line, "--owner", "jon", *more, status=1, as_json=False)
                assert ("another owner" if more else "retired") in said
        assert [each.digest for each in heir.owner().transfers] == [waits.digest]
        assert heir.subjects("owner", "jon") == (jon.fingerprint,)
    # An identity has one name. The command says so before it signs.
    copied = tmp_path / "lea.pub.json"
    copied.write_bytes(replace(read_public_keys(kim.public), name="lea").to_bytes())
    said = lea.run(capfd, "identity", "transfer", "--to", "lea", "--identity", copied, "--yes", status=1, as_json=False)
    assert "has inherited as kim" in said
    assert f"is retired. Its grants and services go on, because kim ({kim.fingerprint[:16]})" in caplog.text


def test_a_revoked_owner_changes_nothing(own, tmp_path, capfd):
    frank = Person(own, "frank")
    with frank.connect() as client:
        frank.push(client, tmp_path, "scans", "the only copy")
        grant = client.grant_create("scans", to="alice", until="1h", unrestricted=True)
        service = client.service_create(describe(tmp_path / "model", "model"), key=KEY, until="1h")
        in_ledger = hashlib.sha256(frank.identity.public.to_bytes()).hexdigest()
        assert frank.run(capfd, "revoke", "owner", in_ledger, "--reason", "has left")["changes"] == [
            f"revoke owner {frank.fingerprint}: has left"
        ]
        assert "REVOKED" in frank.run(capfd, "data", "remove", "scans", "--yes", "--force", status=1, as_json=False)
        for change in (
            lambda: client.grant_revoke(grant.id),
            lambda: client.service_revoke("model"),
            lambda: client.service_scale(service.id, 0),
            lambda: client.transfer("alice"),
            lambda: frank.push(client, tmp_path, "more", "x"),
        ):
            refused(Reason.REVOKED, change)
        assert "revoked" in former_owners(own)["frank"]
        frank.run(capfd, "revoke", "owner", frank.fingerprint[:16], "--reason", "a mistake", "--lift")
        assert "frank" not in former_owners(own)
        assert [each.state for each in (*client.grants(), *client.services())] == ["active", "active"]
        assert read(client, tmp_path, "scans") == "the only copy"


def test_deleting_needs_the_owners_signature(own, job, tmp_path, monkeypatch):
    gina, thief = Person(own, "gina"), Identity.generate()
    with gina.connect() as client:
        stored = gina.push(client, tmp_path, "scans", "the only copy")
        done = client.submit(job, key=KEY, regions=["ch"]).id
        client.cancel(done)
        monkeypatch.setattr("keyquorum.data.ledger_changes.DataSetChanges.remove", AsyncMock())
        sign = Deletion.sign
        for forged, reason in (
            (lambda order, _: b"", Reason.SIGNATURE_MISSING),
            (lambda order, _: sign(replace(order, signer=thief.public), thief), Reason.UNKNOWN_OWNER),
        ):
            monkeypatch.setattr(Deletion, "sign", forged)
            refused(reason, client.data_remove, "scans")
            refused(reason, client.delete, done)
        monkeypatch.undo()
        assert (client.data_sets(), client.delete(done)) == ((stored,), True)


def test_an_earlier_identity_blocks_nothing_and_operators_pass_on_recoverable_keys(own, job, tmp_path, capfd):
    lost = Person(own, "hana")
    with lost.connect() as client:
        first = lost.push(client, tmp_path, "cohort", "under the old identity")
        lost.push(client, tmp_path, "scans", "recoverable", "kept")
        lost.push(client, tmp_path, "notes", "not recoverable")
        client.service_create(describe(tmp_path / "model", "model"), key=KEY, until="1h")
        client.cancel(client.submit(job, key=KEY, regions=["ch"]).id)
    hana = Person(own, "hana")
    with hana.connect() as client:
        assert ([each.state for each in client.services()], client.jobs()) == (["of an earlier identity"], ())
        hana.push(client, tmp_path, "cohort", "sealed again")
        assert read(client, tmp_path, "cohort") == "sealed again"
        assert f"keyquorum data remove {first.digest}" in hana.run(capfd, "data", "list", as_json=False)
        hana.run(capfd, "data", "remove", first.digest, "--yes")
        assert {each.name: each.earlier_identity for each in client.data_sets()} == {
            "cohort": "",
            "notes": lost.fingerprint,
            "scans": lost.fingerprint,
        }
        order = "identity", "transfer", "--owner", "hana", "--to", "hana", "--yes"
        assert lost.fingerprint in hana.run(capfd, *order, status=1, as_json=False)
        hana.run(capfd, *order, "--old-identity", lost.fingerprint, "--out", tmp_path / "order.json")
        sign = ["sign", str(tmp_path / "order.json"), "--operator-key", str(own.layout.root / "ops.key.json"), "--yes"]
        assert run([*sign, "--passphrase-file", str(own.layout.owner_passphrase)]) == 0
        assert hana.run(capfd, "identity", "send", tmp_path / "order.json")["state"] == "waiting"
        assert "--old-identity" in hana.run(capfd, "identity", "accept", "hana", "--yes", status=1, as_json=False)
        assert hana.run(capfd, "identity", "accept", "hana", "--old-identity", lost.fingerprint, "--yes")["accepted"]
        eventually(lambda: [each.state for each in client.owner().transfers] == ["done"], "the period ends", 60)
        assert read(client, tmp_path, "scans") == "recoverable"
        with pytest.raises(keyquorum.KeyquorumError, match="was not passed on"):
            read(client, tmp_path, "notes")


def test_an_heir_learns_what_was_not_passed_on_and_signs_it_again(own, job, tmp_path, capfd):
    lost, nora, piet = (Person(own, name) for name in ("mia", "nora", "piet"))
    with lost.connect() as client:
        lost.push(client, tmp_path, "scans", "old", "kept")
        client.service_create(describe(tmp_path / "model", "model"), key="kept", until="1h")
    mia = Person(own, "mia")
    with mia.connect() as client:
        stored = mia.push(client, tmp_path, "scans", "new")
        for name in ("notes", "drafts"):
            mia.push(client, tmp_path, name, "hers")
        grant = client.grant_create("scans", to="alice", until="1h", unrestricted=True)
        service = client.service_create(tmp_path / "model", key=KEY, until="1h")
        client.transfer("nora")
    said = nora.run(capfd, "identity", "accept", "mia", "--yes", as_json=False)
    assert "KEYQUORUM_FOR=mia keyquorum status" in said
    assert "not passed on. Create again" in said
    with nora.connect() as client:
        for name in ("notes", "drafts"):
            nora.push(client, tmp_path, name, "the heir's own")
        eventually(lambda: client.owner("mia").fingerprint == nora.fingerprint, "the waiting period ends", 60)
    with nora.connect("mia") as heir, own.connect() as grantee:

        def are(state, *rights):
            found = {each.id: each.state for each in heir.status().prospects}
            return all(found.get(each.id) == state for each in rights)

        eventually(lambda: are("works", grant, service), "the rights go on", 60)
        assert {each.state for each in (*heir.grants(), *heir.services()) if each.id in (grant.id, service.id)} == {
            "active"
        }
        heir.data_remove("drafts")
        heir.team_add("piet", until="1h")
        with piet.connect("mia") as member:
            assert member.data_set("notes").name == "notes"
        old = "--old-identity", lost.fingerprint, "--yes"
        nora.run(capfd, "identity", "transfer", "--owner", "mia", "--to", "nora", *old)
        nora.run(capfd, "identity", "accept", "mia", *old)
        eventually(lambda: are("fails", grant, service), "the second transfer stops them", 60)
        said = str(heir.status().findings)
        for name in ("scans", "model"):
            assert f"was not passed on: another identity of mia used the name {name}" in said
        assert "create it again" in said
        assert "mia" in former_owners(own)
        for listed, right in (heir.grants(), grant), (grantee.grants(), grant), (heir.services(), service):
            assert [each.state for each in listed if each.id == right.id] == ["not passed on"]
        assert read(heir, tmp_path, "notes") == "hers"
        refused(Reason.DIGEST, lambda: heir.grant_create("scans", to="alice", until="1h", unrestricted=True))
        again = (
            heir.grant_create(stored.digest, to="alice", until="1h", unrestricted=True),
            heir.service_update(tmp_path / "model"),
        )
        eventually(lambda: are("works", *again), "the heir's own rights count", 60)
        assert result_of(grantee, own, copying(job, "mia/scans")) == "new"
        heir.data_pull(stored.digest, tmp_path / "scans.kqs")
        heir.data_push(tmp_path / "scans.kqs")
        assert read(heir, tmp_path, "scans") == "new"
        with piet.connect("mia") as member:
            assert member.data_set("scans").digest == stored.digest
            assert member.data_set("notes").digest == heir.data_set("notes").digest


def test_only_the_teams_key_removes_a_data_set_that_it_has_not_inherited(own, tmp_path):
    lost, omar = Person(own, "lab"), Person(own, "omar")
    with lost.connect() as client:
        old = lost.push(client, tmp_path, "scans", "old")
    lab = Person(own, "lab")
    with lab.connect() as team:
        lab.push(team, tmp_path, "notes", "new")
        team.team_add("omar", until="1h", actions=["store"])
        with omar.connect("lab") as member:
            member.data_remove("notes")
            with pytest.raises(keyquorum.KeyquorumError, match="Use the key of lab itself"):
                member.data_remove(old.digest)
        assert [each.digest for each in team.data_sets()] == [old.digest]
        team.data_remove(old.digest)
        assert team.data_sets() == ()


def test_revoke_finds_every_form_of_a_subject_and_refuses_unknown_ones(own, job, tmp_path, capfd):
    ivan = Person(own, "ivan")
    with ivan.connect() as client:
        submitted = client.submit(job, key=KEY, regions=[own.region]).id
        client.wait(submitted, timeout=120)
        for form in ("ivan", f"ivan ({ivan.fingerprint[:16]})", ivan.fingerprint.upper(), str(ivan.public)):
            assert client.subjects("owner", form) == (ivan.fingerprint,)
        roster = client.profile.roster
        assert client.subjects("roster", f"version {roster.version}") == (roster.digest,)
        assert client.subjects("job", submitted) == (submitted,)
        (measurement,) = client.subjects("measurement", "development platform")
        assert client.subjects("measurement", measurement.partition(":")[2][:16]) == (measurement,)
        bulletins = own.layout.custodian("ch-1") / "bulletins"
        (machine,) = peek_bulletin((bulletins / "inventory.json").read_bytes()).body["machines"]
        assert client.subjects("hardware", machine["name"]) == (f"sev-snp:{machine['hardware']['sev-snp'][0]}",)
        policy = peek_bulletin((bulletins / "policy.json").read_bytes()).digest
        assert client.subjects("policy", f"sha256:{policy}") == (policy,)
        with client.result(submitted) as result:
            worker = hashlib.sha256(result._outcome.evidence.hpke_key).hexdigest()
        assert client.subjects("worker", worker[:16]) == (worker,)
        before = client.revocations().revocations
        for target, unknown in {"owner": "5e" * 32, "job": "a" * 26, "worker": "ab" * 32, "hardware": "zrh-9"}.items():
            assert "NOT_FOUND" in ivan.run(capfd, "revoke", target, unknown, "--reason", "x", status=1, as_json=False)
        assert client.revocations().revocations == before
        ivan.run(capfd, "revoke", "owner", "5e" * 32, "--reason", "in advance", "--unknown")


def test_a_key_moves_to_a_stronger_suite_and_its_owner_keeps_the_key_file(own, job, tmp_path, capfd, caplog):
    jana = Person(own, "jana")
    with jana.connect() as client:
        client.key_create("moving")
        jana.push(client, tmp_path, "cohort", "rows", "moving")
        earlier = client.submit(copying(job, "cohort"), key="moving", regions=[own.region]).id
        client.wait(earlier, timeout=120)
        refused(Reason.UNSUPPORTED, lambda: client.key_rotate("moving", suite=f"{STRONGER}+HQC-256"))
        assert jana.run(capfd, "key", "rotate", "moving", "--suite", STRONGER, "--recoverable")["suite"] == STRONGER
        later = client.submit(job, key="moving", regions=[own.region]).id  # its data still has the earlier suite
        client.wait(later, timeout=120)
        assert (client.data_rewrap("cohort").epoch, read(client, tmp_path, "cohort")) == (2, "rows")
        assert "the operators can transfer this data" in caplog.text
        client.service_create(describe(tmp_path / "model", "moved"), key="moving", until="1h")
        with Agent(own.layout, "run", "jana/moved") as agent:
            agent.ready()
    shutil.rmtree(keyquorum.load_profile(jana.profile).state_dir)
    with jana.connect() as client:  # as on another machine
        for each, suite in ((earlier, "MLKEM768_X25519"), (later, STRONGER)):
            with client.result(each) as result:
                assert (result.files["table"], suite_of(result._outcome.evidence.hpke_key)) == (b"rows", suite)
