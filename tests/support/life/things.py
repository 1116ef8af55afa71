"""One of everything that users keep in a cluster.

Each thing has ``make``, which returns what its owner would note, and ``use``, which gets that back. A use may spend the
thing, because each event has a copy of the cluster. A thing that expires within a year also has ``renew``.
"""

import asyncio
import io
import json
import shutil
import subprocess
import time
import traceback
from contextlib import closing

import httpx
from cryptography.hazmat.primitives.asymmetric import ec

import keyquorum
from keyquorum import Reason
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_gpu_worker.config import load_config, load_tls
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LABELS, PASSPHRASE, WORKER
from tests.support.cluster import eventually
from tests.support.fakes.fake_issuer import SUBJECT, Issuer
from tests.support.life.census import has_written_all_records
from tests.support.life.site import DAY, REVOKED_WORKER
from tests.support.software import wheel, write

KEY = "demo"
RESEARCH = {"classification": "research"}
COHORT = "patient,age\np1,30\np2,50\n"
TERM = "360d"
ISSUER = Issuer(key=ec.derive_private_key(4711, ec.SECP256R1()))
_WORD = r"(?m)^(\S+)\n"
"""A line with only one word: what a command prints for scripts, among its notes."""
_HEAD = "import os, pathlib, sys, time\nOUT = pathlib.Path(os.environ['KEYQUORUM_OUTPUT'])\n"
_COPY = "(OUT / 'out').write_text(open('/data/cohort').read())"


def job_folder(site, person, name, code, settings=""):
    settings = f'entrypoint = "python main.py"\nclassification = "research"\nregions = ["eu"]\n{settings}'
    return write(site.home(person) / name, {"main.py": _HEAD + code, "job.toml": settings})


def submit(site, person, name, code, settings="", **options):
    folder = job_folder(site, person, name, code, settings)
    return site.client(person).submit(folder, key=KEY, **options).id


def output(site, person, job, name="out"):
    with site.client(person).result(job, timeout=90) as result:
        return result.files[name].decode()


def expect(actual, wanted):
    assert actual == wanted, f"{actual!r} instead of {wanted!r}"


def refused(reasons, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except keyquorum.KeyquorumError as error:
        if error.reason not in reasons:
            raise
    else:
        raise AssertionError("it was not refused")


def decrypted(client, file):
    plain = io.BytesIO()
    client.decrypt(file, plain)
    return plain.getvalue().decode()


def push(site, person, name):
    file = site.scratch / f"{person}-{name}.kqs"
    plain = write(site.scratch, {"cohort.csv": COHORT}) / "cohort.csv"
    site.client(person).encrypt(KEY, plain, file, name=name, **RESEARCH)
    site.client(person).data_push(file)
    file.unlink()


def pulled(site, client, name):
    file = site.scratch / "pulled.kqs"
    client.data_pull(name, file)
    try:
        client.decrypt(file, site.scratch / "pulled")
        return (site.scratch / "pulled").read_text()
    finally:
        file.unlink()
        (site.scratch / "pulled").unlink(missing_ok=True)


def reading(name):
    return f'[data]\n"alice/{name}" = "/data/cohort"\n'


class Thing:
    def __init__(self, site):
        self.site = site
        self.home = site.home("alice")

    @property
    def alice(self):
        return self.site.client("alice")

    @property
    def bob(self):
        return self.site.client("bob")

    def renew(self, noted):
        return noted


# -- names and their owners. The transfer comes first, because it waits for a week


class TransferredName(Thing):
    def make(self):
        push(self.site, "carol", "legacy")
        self.site.run("carol", "keyquorum identity transfer --to bob --yes")
        self.site.run("bob", "keyquorum identity accept carol --yes")
        self.site.until("bob", "keyquorum identity show carol --json", r'"earliest": [1-9]')
        self.site.stop_all()
        self.site.let_pass(8)
        self.site.serve_all()
        self.site.until("bob", "keyquorum identity show carol --json", r'"controller": "bob"')
        self.site.serve_worker()

    def use(self, _):
        with self.site.acting_for("carol", "bob") as bob:
            expect(pulled(self.site, bob, "legacy"), COHORT)


# -- data


class DataSet(Thing):
    def make(self):
        push(self.site, "alice", "cohort")

    def use(self, _):
        expect(pulled(self.site, self.alice, "cohort"), COHORT)


class VersionsOfADataSet(Thing):
    """Bob has a grant for the first of two versions. The third was removed."""

    def make(self):
        self._push("first")
        self.renew(None)
        self._push("second")
        self.alice.data_remove(self._push("third").reference)

    def use(self, _):
        expect(pulled(self.site, self.alice, "weights"), "second")
        expect(pulled(self.site, self.bob, "alice/weights@1"), "first")
        expect(self._push("second").version, 2)
        newest = self._push("fourth")
        assert newest.version > 3, newest
        self.alice.data_remove(newest.reference)

    def renew(self, _):
        self.alice.grant_create("weights@1", to="bob", until=TERM, decrypt=True)

    def _push(self, content):
        file = write(self.site.scratch, {"weights": content}) / "weights"
        return self.alice.data_push(file, name="weights", key=KEY, new_version=True, **RESEARCH)


class PreparedDataSet(Thing):
    def make(self):
        pipeline = 'name = "ages"\ncolumns = { patient = { do = "drop" }, age = { do = "keep" } }\n'
        write(self.home, {"ages.toml": pipeline, "patients.csv": COHORT})
        self.site.run("alice", "keyquorum prepare run ages.toml patients.csv ages.csv")
        self.site.run("alice", f"keyquorum data push ages.csv --name ages --key {KEY} --classification research")

    def use(self, _):
        assert self.alice.data_set("ages").prepared
        expect(pulled(self.site, self.alice, "ages"), (self.home / "ages.csv").read_text())


class RemovedDataSet(Thing):
    def make(self):
        push(self.site, "alice", "removed")
        self.alice.data_remove("removed")

    def use(self, _):
        assert "removed" not in [each.name for each in self.alice.data_sets()]


class SealedFile(Thing):
    def make(self):
        write(self.home, {"cohort.csv": COHORT})
        self.site.run("alice", f"keyquorum key export {KEY} --out demo.kqpub")
        labels = "--name sealed --classification research"
        self.site.run("alice", f"keyquorum seal cohort.csv --to demo.kqpub --out sealed.kqs {labels}")

    def use(self, _):
        expect(decrypted(self.alice, self.home / "sealed.kqs"), COHORT)


class FileUnderADataKey(Thing):
    def make(self):
        with self.alice.data_key(KEY, name="archive", **RESEARCH) as key:
            key.encrypt(self.home / "cohort.csv", self.home / "archive.kqd")

    def use(self, _):
        expect(decrypted(self.alice, self.home / "archive.kqd"), COHORT)


class SmallSecret(Thing):
    def make(self):
        return self.alice.cipher(KEY, **RESEARCH).encrypt(b"hunter2").hex()

    def use(self, ciphertext):
        expect(self.alice.cipher(KEY, **RESEARCH).decrypt(bytes.fromhex(ciphertext)), b"hunter2")


class OldestEpochOfACipher(Thing):
    """It also leaves a destroyed epoch."""

    def make(self):
        self.site.run("olga", "keyquorum key create spent")
        ciphertext = self.alice.cipher("spent", **RESEARCH).encrypt(b"hunter2").hex()
        self.site.run("olga", "keyquorum key rotate spent")
        self.site.run("alice", "keyquorum secret oldest 2 --key spent")
        return ciphertext

    def use(self, ciphertext):
        refused(
            {Reason.REVOKED, Reason.EPOCH}, self.alice.cipher("spent", **RESEARCH).decrypt, bytes.fromhex(ciphertext)
        )


class GatewayCiphertext(Thing):
    def make(self):
        token = self.site.start("alice", f"keyquorum gateway allow app {LABELS} --config gateway.toml").hear(_WORD)
        return [token, self._call(token, "encrypt", plaintext="aHVudGVyMg==")["ciphertext"]]

    def use(self, noted):
        token, ciphertext = noted
        expect(self._call(token, "decrypt", ciphertext=ciphertext)["plaintext"], "aHVudGVyMg==")

    def _call(self, token, route, **body):
        gateway = self.site.start("alice", "keyquorum gateway serve --config gateway.toml --listen 127.0.0.1:0")
        url = gateway.hear(r'"transit": "([^"]+)"')
        with httpx.Client(trust_env=False, timeout=60, headers={"X-Vault-Token": token}) as http:
            answer = http.put(f"{url}/v1/transit/{route}/{KEY}", json=body)
        gateway.stop()
        return answer.raise_for_status().json()["data"]


class AgeFile(Thing):
    def make(self):
        recipient = self.site.start("alice", f"keyquorum age recipient {LABELS}").hear(_WORD)
        self._age("-r", recipient, "-o", "cohort.age", "cohort.csv")

    def use(self, _):
        # The identity names the profile's path, which differs in each copy of the cluster.
        (self.home / "identity.txt").write_text(self.site.start("alice", "keyquorum age identity").hear(_WORD))
        expect(self._age("-d", "-i", "identity.txt", "cohort.age"), COHORT)

    def _age(self, *arguments):
        command = ["age", *arguments]
        environment = self.site.environment_of("alice")
        return subprocess.run(
            command, cwd=self.home, env=environment, stdout=subprocess.PIPE, text=True, check=True
        ).stdout


class DerivedKey(Thing):
    def make(self):
        return self._check()

    def use(self, check):
        expect(self._check(), check)

    def _check(self):
        return self.alice.derive_key("data", "disk", key=KEY, epoch=1, **RESEARCH).key_check.hex()


class TokenMapping(Thing):
    def make(self):
        pipeline = f'name = "cohort"\n[keys]\nkey = "{KEY}"\nclassification = "research"\n'
        pipeline += '[columns.patient]\ndo = "tokenize"\n[columns.age]\ndo = "keep"\n'
        write(self.home, {"pipeline.toml": pipeline})
        self.site.run("alice", "keyquorum prepare run pipeline.toml cohort.csv tokens.csv --mapping cohort.mapping")
        assert "p1" not in (self.home / "tokens.csv").read_text().split(",")

    def use(self, _):
        options = "--mapping cohort.mapping --column patient"
        self.site.run("alice", f"keyquorum prepare detokenize tokens.csv restored.csv {options}")
        expect((self.home / "restored.csv").read_text().replace('"', ""), COHORT)
        (self.home / "restored.csv").unlink()


# -- jobs


class StoredResult(Thing):
    def make(self):
        job = submit(self.site, "alice", "stored", "print('a log'); (OUT / 'out').write_text('weights')")
        expect(self.alice.wait(job, timeout=90), "completed")
        return job

    def use(self, job):
        spare = self.site.scratch / "spare"  # another machine, which has not cached the job's key
        shutil.copytree(self.site.folder("alice"), spare, ignore=shutil.ignore_patterns("state"))
        with keyquorum.connect(spare / "profile.toml", passphrase=PASSPHRASE) as alice, alice.result(job) as result:
            expect(result.files["out"], b"weights")
            expect(b"".join(alice.logs(job)), b"a log\n")


class JobOutputs(Thing):
    """One output has become a data set, and its job is deleted. The other still waits for its owner's signature."""

    def make(self):
        named, waiting = (
            submit(self.site, "alice", name, f"open('table', 'w').write({COHORT!r})", outputs={name: "table"})
            for name in ("made-abroad", "not-named-yet")
        )
        expect(self.alice.wait(named, timeout=90), "completed")
        self.alice.delete(named)
        eventually(lambda: self.alice.job(waiting).final, "the job ends", 90)
        return waiting

    def use(self, waiting):
        self.alice.result(waiting).close()
        for name in ("made-abroad", "not-named-yet"):
            expect(pulled(self.site, self.alice, name), COHORT)


class RecoveryCopy(Thing):
    """``join`` has written it, long before the event."""

    def make(self):
        shutil.move(self.home / "alice-demo.kqrecovery", self.site.home("new-laptop"))

    def use(self, _):
        job = self.site.facts["things"]["StoredResult"]
        self.site.run("new-laptop", "keyquorum identity restore alice-demo.kqrecovery")
        self.site.run("new-laptop", f"keyquorum job result {job} --out result")
        expect((self.site.home("new-laptop") / "result/out").read_text(), "weights")


class CheckpointOfAFailedJob(Thing):
    _CODE = """
step = pathlib.Path(os.environ["KEYQUORUM_CHECKPOINT"], "step")
if not step.exists():
    step.write_text("step 9000")
    sys.exit(1)
(OUT / "out").write_text(step.read_text())
"""

    def make(self):
        job = submit(self.site, "alice", "failing", self._CODE)
        expect(self.alice.wait(job, timeout=90), "failed")
        return job

    def use(self, job):
        expect(output(self.site, "alice", submit(self.site, "alice", "failing", self._CODE, resume=job)), "step 9000")


class ResultOfRanks(Thing):
    def make(self):
        self.site.serve_worker(REVOKED_WORKER)
        job = submit(self.site, "alice", "ranks", "(OUT / 'out').write_text('a rank')", nodes=2)
        expect(self.alice.wait(job, timeout=90), "completed")
        self.site.stop(REVOKED_WORKER)
        return job

    def use(self, job):
        with self.alice.result(job) as result:
            expect((len(result.ranks), sorted(result.files.values())), (2, [b"a rank"] * 2))


class GpuHours(Thing):
    """No machine here has a GPU, so a connection with the worker's certificate only claims the job."""

    def make(self):
        async def claim():
            config = load_config(self.site.folder(WORKER))
            link = CoordinatorLink(config, self.alice.profile.roster, load_tls(config))
            machine = pb.Machine(gpus=1, evidence_types=["sev-snp"], features=sorted(needs))
            await link.unary(link.workers.Claim, pb.ClaimRequest(job_id=job, machine=machine))
            await link.close()

        self.site.interrupt_worker()
        job = submit(self.site, "alice", "on-a-gpu", "", resources={"gpus": 1})
        needs = self.alice.job(job).manifest.needs | ALWAYS
        asyncio.run(claim())
        self.alice.cancel(job)
        self.site.serve_worker()
        self.alice.delete(job)
        return [row.as_dict() for row in self.alice.gpu_hours(by="day")]

    def use(self, noted):
        expect([row["owner"] for row in noted[:1]], ["alice"])
        expect([row.as_dict() for row in self.alice.gpu_hours(by="day")], noted)


class CancelledJob(Thing):
    def make(self):
        job = submit(self.site, "alice", "cancelled", "", not_before=int(time.time()) + 3600)
        self.alice.cancel(job)
        return job

    def use(self, job):
        expect(self.alice.job(job).state, "cancelled")


# -- sharing


class GrantWithRuns(Thing):
    """One of its two runs is left."""

    def make(self, name="counted"):
        push(self.site, "alice", name)
        self.alice.grant_create(name, to="bob", until=TERM, outputs={"out": 99}, runs=2)
        expect(output(self.site, "bob", self._submit(name)), COHORT)
        return name

    def use(self, name):
        expect(output(self.site, "bob", self._submit(name)), COHORT)
        reasons = {Reason.GRANT, Reason.QUOTA, Reason.JOB_FAILED}
        refused(reasons, lambda: output(self.site, "bob", self._submit(name)))

    def renew(self, name):
        return self.make(f"{name}-again")

    def _submit(self, name):
        return submit(self.site, "bob", name, _COPY, reading(name))


class Request(Thing):
    def make(self):
        folder = job_folder(self.site, "bob", "requested", _COPY, reading("cohort"))
        self.alice.grant_reviews()  # this opens her mailbox
        return self.bob.grant_request("alice/cohort", folder, outputs={"out": 99}, until=TERM).id

    def use(self, request):
        with self.alice.grant_review(request) as review:
            assert _COPY.encode() in review.files["main.py"]
            self.alice.grant_approve(review.id, review.digest)

    def renew(self, _):
        return self.make()


class HeldResult(Thing):
    def make(self):
        push(self.site, "alice", "reviewed")
        self.alice.grant_create("reviewed", to="bob", until=TERM, outputs={"out": 99}, review_outputs=True)
        job = submit(self.site, "bob", "held", _COPY, reading("reviewed"))
        expect(self.bob.wait(job, timeout=90), "completed")
        return job

    def use(self, job):
        refused({Reason.APPROVAL}, self.bob.result, job)
        with self.alice.grant_review(job) as review:
            self.alice.grant_approve(review.id, review.digest)
        expect(output(self.site, "bob", job), COHORT)


class Approval(Thing):
    def make(self):
        refused({Reason.APPROVAL}, self._check)
        asked = self.alice.approval_ask(["bob"], "an audit", key=KEY, classification="payroll", until="20d")
        self.bob.approve(asked.digest)
        return self._check()

    def use(self, check):
        expect(self._check(), check)

    def renew(self, check):
        self.make()
        return check

    def _check(self):
        return self.alice.derive_key("data", "pay", key=KEY, epoch=1, classification="payroll").key_check.hex()


class Service(Thing):
    """It uses a data set that is rewrapped afterwards, so the coordinator retains the earlier header for it."""

    def make(self):
        self.site.run("olga", "keyquorum key create served")
        file = self.site.scratch / "model.kqs"
        self.alice.encrypt("served", self.home / "cohort.csv", file, name="model", **RESEARCH)
        self.alice.data_push(file)
        self._create("model")
        self.site.run("olga", "keyquorum key rotate served")
        self.alice.data_rewrap("model")
        self.use("model")
        return "model"

    def use(self, name):
        agent = self.site.start(WORKER, f"keyquorum-worker agent exec --dir DIR --service alice/{name}")
        agent.hear(f"serving with a token and {len(COHORT)} bytes")
        agent.process.kill()  # as a machine that loses power
        agent.process.wait()

    def renew(self, name):
        self._create(f"{name}-again")
        return f"{name}-again"

    def _create(self, name):
        settings = f"""
            name = "{name}"
            entrypoint = "python main.py"
            classification = "research"
            regions = ["eu"]
            logs = true
            data = ["model"]
            secrets.TOKEN.file = "token"
            [[machines]]
            sev-snp.image = "development platform"
        """
        code = """import os, pathlib, time
token = pathlib.Path(os.environ["KEYQUORUM_SECRETS"], "TOKEN").read_text()
model = pathlib.Path(os.environ["KEYQUORUM_DATA"], "model").read_text()
print("serving with", token, "and", len(model), "bytes", flush=True)
time.sleep(60)
"""
        folder = write(self.home / name, {"service.toml": settings, "token": "a token", "main.py": code})
        self.alice.service_create(folder, key="served", until=TERM)


class LogOfCrashedService(Thing):
    def make(self):
        settings = """
            name = "crashed"
            entrypoint = "python -c 'import no_such_model'"
            classification = "research"
            regions = ["eu"]
            [[machines]]
            sev-snp.image = "development platform"
        """
        made = self.alice.service_create(write(self.home / "crashed", {"service.toml": settings}), key=KEY, until=TERM)
        agent = self.site.start(WORKER, "keyquorum-worker agent exec --dir DIR --service alice/crashed")
        expect(agent.process.wait(90), 1)
        self.alice.service_revoke(made.id)
        return made.id

    def use(self, service):
        assert b"No module named 'no_such_model'" in b"".join(self.alice.service_logs(service))


class StoredSoftware(Thing):
    """A job and a service keep a wheel's blocks. Another machine's job finds them, and uploads nothing."""

    def make(self):
        folder = job_folder(self.site, "alice", "packaged", "import ballast\n(OUT / 'out').write_text(ballast.TEXT)")
        wheel(folder / "wheels", "ballast", {"ballast.py": "TEXT = 'installed'", "ballast.bin": bytes(1 << 20)})
        settings = 'name = "packaged"\nentrypoint = "true"\nclassification = "research"\nregions = ["eu"]\n'
        write(folder, {"service.toml": f'{settings}[[machines]]\nsev-snp.image = "development platform"'})
        self.alice.cancel(self.alice.submit(folder, key=KEY, evidence="tdx"))
        return self.renew(None)

    def renew(self, _):
        self.alice.service_create(self.home / "packaged", key=KEY, until=TERM)
        return "packaged"

    def use(self, name):
        shutil.rmtree(self.alice.profile.state_dir / "software", ignore_errors=True)
        reports = []
        job = self.alice.submit(self.home / name, key=KEY, progress=reports.append)
        assert "software: stored already" in [report.detail for report in reports]
        expect(output(self.site, "alice", job), "installed")


class TeamMember(Thing):
    def make(self):
        self.alice.team_add("bob", until=TERM, actions="decrypt")

    def use(self, _):
        with self.site.acting_for("alice", "bob") as bob:
            expect(decrypted(bob, self.home / "sealed.kqs"), COHORT)

    def renew(self, _):
        self.make()


class WorkloadLogin(Thing):
    def make(self):
        self.alice.team_add("ci", until=TERM, actions="decrypt", issuer="ci", claims={"sub": SUBJECT})

    def use(self, _):
        folder = self.site.scratch / f"workload-{time.monotonic_ns()}"
        line = f"keyquorum team profile ci --source files --login {self.site.host}:7446 --out {folder}"
        audiences = self.site.json("alice", line)["audiences"]
        write(folder, {name: ISSUER.token(audience, time.time()) for name, audience in audiences.items()})
        profile = folder / "profile.toml"
        profile.write_text(f'{profile.read_text()}folder = "{folder}"\n')
        with keyquorum.connect(profile) as workload:
            expect(decrypted(workload, self.home / "sealed.kqs"), COHORT)

    def renew(self, _):
        self.make()


# -- the operators' things


class DestroyedEpoch(Thing):
    """The first attempt to destroy it is cancelled."""

    def make(self):
        self.site.run("olga", "keyquorum key create destroyed")
        self.site.run("olga", "keyquorum key rotate destroyed")
        line = "keyquorum key destroy destroyed --epoch 1 --yes"
        cancelled = self.site.start("olga", line)
        eventually(lambda: self.site.approve_all(CUSTODIANS[0]), "the first admin is asked")
        ceremony = self.site.json("olga", "keyquorum key ceremonies destroyed")["ceremonies"][0]["ceremony_id"]
        self.site.run("olga", f"keyquorum key cancel {ceremony}")
        cancelled.finish(1)
        self.site.with_approvals(line)

    def use(self, _):
        expect([each.state for each in self.alice.key_epochs("destroyed")][-1], "destroyed")
        reasons = {Reason.KEY_STATE, Reason.EPOCH}
        refused(reasons, self.alice.derive_key, "data", "disk", key="destroyed", epoch=1, **RESEARCH)


class Drill(Thing):
    """Only a backup has the results of drills (docs/guides/recover.md)."""

    def make(self):
        self.site.run("olga", "keyquorum key create canary --canary")
        return self.site.json("olga", "keyquorum drill run forged-evidence")["report"]["drill_id"]

    def use(self, drill):
        self.site.run("olga", f"keyquorum drill show {drill}", status=int("rebuilt" in self.site.facts))


class OperatorsLists(Thing):
    """The documents that cluster.yaml does not describe."""

    _KINDS = ("export-list", "sanctions-list", "collateral-signer")

    def make(self):
        olga = self.site.folder("olga")
        write(self.site.home("olga"), {"list.json": json.dumps({"entries": []})})
        signing = f"--cluster demo --version 1 --expires 500d --operator-key {olga}/olga.key.json"
        for kind, body in zip(self._KINDS, ("list.json", "list.json", olga / "olga.pub.json"), strict=True):
            self.site.run("olga", f"keyquorum bulletin create {kind} {body} {signing} --out {kind}.json")
            self.site.run("olga", f"keyquorum sign --add {kind}.json")

    def use(self, _):
        in_force = r"(?s)export-list +version 1,.*sanctions-list +version 1,"
        self.site.until(CUSTODIANS[-1], "keyquorum-custodian documents --dir DIR", in_force)
        assert "collateral-signer, version 1" in self.site.run("olga", "keyquorum sign --all")


# -- what must stay refused


class RevokedGrant(Thing):
    def make(self):
        push(self.site, "alice", "withdrawn")
        grant = self.alice.grant_create("withdrawn", to="bob", until="365d", outputs={"out": 99})
        self.alice.grant_revoke(grant.id)

    def use(self, _):
        reasons = {Reason.GRANT, Reason.REVOKED}
        refused(reasons, submit, self.site, "bob", "withdrawn", _COPY, reading("withdrawn"))


class RevokedMember(Thing):
    def make(self):
        push(self.site, "bob", "notes")
        self.bob.team_add("alice", until="365d", actions="decrypt,use-data,store")
        expect(self._pull(), COHORT)
        self.bob.team_remove("alice")

    def use(self, _):
        refused({Reason.DELEGATION, Reason.REVOKED}, self._pull)

    def _pull(self):
        with self.site.acting_for("bob", "alice") as alice:
            return pulled(self.site, alice, "notes")


class RevokedOwner(Thing):
    def make(self):
        self._derive()
        self.site.run("olga", "keyquorum revoke owner mallory --reason left")

    def use(self, _):
        refused({Reason.REVOKED}, self._derive)

    def _derive(self):
        with self.site.connect("mallory") as mallory:
            mallory.derive_key("data", "disk", key=KEY, **RESEARCH)


class RevokedWorker(Thing):
    """Its agent asks the custodians for a service's key. The coordinator also keeps jobs away from it."""

    def make(self):
        self.site.run("olga", f"keyquorum revoke hardware {REVOKED_WORKER} --reason stolen")
        self.site.run(
            COORDINATOR, f"keyquorum-coordinator worker quarantine {REVOKED_WORKER} --reason stolen --dir DIR"
        )
        entry = self.site.json(COORDINATOR, "keyquorum-coordinator worker list --dir DIR", 1)["entries"][0]["number"]
        self.site.run(COORDINATOR, f"keyquorum-coordinator worker lift {entry} --reason revoked --dir DIR")

    def use(self, _):
        service = self.site.facts["things"]["Service"]
        agent = self.site.start(REVOKED_WORKER, f"keyquorum-worker agent exec --dir DIR --service alice/{service}")
        agent.hear("REVOKED|was revoked")
        agent.stop()
        assert "serving with" not in agent.output


# -- what waits for a worker. These come last, because the worker stops


class Checkpoint(Thing):
    """The job's worker stops after the job has saved a step."""

    _CODE = """
step = pathlib.Path(os.environ["KEYQUORUM_CHECKPOINT"], "step")
if step.exists():
    (OUT / "out").write_text(step.read_text())
else:
    step.write_text("step 9000")
    print("saved", flush=True)
    time.sleep(600)
"""

    def make(self):
        job = submit(self.site, "alice", "long", self._CODE, not_after=int(time.time()) + 20 * DAY)
        with closing(self.alice.watch(job)) as events:
            next(each for each in events if "checkpoint 1 saved" in each.detail)
        self.site.interrupt_worker()
        return job

    def use(self, job):
        expect(output(self.site, "alice", job), "step 9000")


class QueuedJob(Thing):
    def make(self):
        code = "(OUT / 'out').write_text('at last')"
        return submit(self.site, "alice", "queued", code, not_after=int(time.time()) + 20 * DAY)

    def use(self, job):
        expect(output(self.site, "alice", job), "at last")


THINGS = {each.__name__: each for each in Thing.__subclasses__()}
_SINCE_RELEASE_6 = {"VersionsOfADataSet", "PreparedDataSet", "StoredSoftware", "RecoveryCopy", "CheckpointOfAFailedJob"}


def fill(site):
    site.found(issuers={"ci": ISSUER.entry()})
    site.renew_a_custodians_keys()
    site.run("olga", f"keyquorum key create {KEY}")
    site.run(COORDINATOR, "keyquorum-coordinator backup --dir DIR --out early.backup")  # the store then has its folder
    site.facts["things"] = {}
    is_release_5 = keyquorum.__version__.startswith("0.5.")
    names = [name for name in THINGS if not (is_release_5 and name in _SINCE_RELEASE_6)]
    _each(site, names, lambda thing, noted: thing.make())
    eventually(lambda: has_written_all_records(site.root), "the store has the checkpoint's record")


def use_all(site):
    """Uses the things that this cluster has. One of an earlier release lacks the later ones."""
    site.serve_all()
    if WORKER not in site.servers:
        site.serve_worker()
    _each(site, site.facts["things"], lambda thing, noted: thing.use(noted) or noted)
    site.require_healthy()
    site.until(COORDINATOR, "keyquorum-coordinator status --dir DIR", "everything can be released")


def renew_all(site):
    _each(site, site.facts["things"], lambda thing, noted: thing.renew(noted))


def _each(site, names, step):
    """One thing's failure does not hide those of the others."""
    noted, failed = site.facts["things"], []
    for name in list(names):
        began = time.monotonic()
        try:
            noted[name] = step(THINGS[name](site), noted.get(name))
        except Exception:
            traceback.print_exc()
            failed.append(name)
        print(f"  {name}: {time.monotonic() - began:.1f} s", flush=True)
    assert not failed, failed
