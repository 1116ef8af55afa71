"""The operator Olga and the owner Alice, who use the real client against a cluster on a real platform."""

import json
import re
import shutil

from tests.platform.machine import prepared, run
from tests.support.outside.deployment import ROOT
from tests.support.outside.programs import until
from tests.support.software import docker_archive, shell_layer, write

PASSPHRASE = "correct horse battery"
CUSTODIANS = "ch-1", "de-1", "is-1"
_EVERY_KIND = """
import multiprocessing, os, pathlib, socket
with multiprocessing.Pool(2) as pool:
    total = sum(pool.map(int, pathlib.Path("/data/numbers").read_text().split()))
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as caller:
    caller.sendall(b"%d" % total)
    pathlib.Path(os.environ["KEYQUORUM_OUTPUT"], "sum").write_bytes(server.accept()[0].recv(9))
"""


def words_in(text):
    found = re.search(r"^  ([a-z]+(?: [a-z]+){15})$", text, re.MULTILINE)
    return found and found[1]


class People:
    def __init__(self, folder, invitation):
        """``invitation`` is the output of `keyquorum-coordinator link --json`."""
        self.folder, self._coordinator, self.link = folder, invitation["words"], invitation["link"]
        self.words = words_in(
            self.client("olga", "join", self.link, "--role=operator", "--name=olga", "--first").stderr
        )
        self._alice = words_in(self.client("alice", "join", self.link, "--name=alice", check=False).stderr)

    def client(self, person, *arguments, check=True):
        variables = {
            "HOME": str(self.folder / person),
            "KEYQUORUM_PASSPHRASE": PASSPHRASE,
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(prepared("wheels")),
        }
        return run("keyquorum", *arguments, check=check, env=variables)

    def apply(self, custodians, workers):
        declared = {
            "cluster": "demo",
            "coordinator": self._coordinator,
            "operators": {"olga": self.words},
            "custodians": custodians,
            "quorum": 2,
            "classifications": {"research": {"data_sets": True}},
            "regions": ["eu"],
            "evidence": "development",
            "workers": workers,
            "owners": {"alice": self._alice},
        }
        (self.folder / "cluster.yaml").write_text(json.dumps(declared))
        self.client("olga", "cluster", "apply", self.folder / "cluster.yaml", "--yes")

    def create_key(self):
        self.client("olga", "cluster", "apply", self.folder / "cluster.yaml", "--yes", "--wait")
        self.client("alice", "join", self.link, "--name=alice", "--words", self.words)
        self.client("olga", "key", "create", "demo")

    def result_of(self, job):
        """The folder with the job's result, which the client has verified."""
        out = job.with_suffix(".result")
        submit = "job", "submit", job, "--key=demo", "--region=eu", "--wait", "--out", out
        done = self.client("alice", *submit, check=False)
        log = "".join(each.read_text() for each in out.glob("job.log"))  # a silent job has none
        assert not done.returncode, done.stderr + log
        assert "sitecustomize" not in log
        return out

    def check_the_example(self):
        job = shutil.copytree(ROOT / "examples/pennylane_vqe", self.folder / "vqe")
        settings = job / "job.toml"
        settings.write_text('evidence = ["sev-snp"]\npython = "3.13"\n' + settings.read_text())
        (result,) = self.result_of(job).rglob("result.json")
        assert abs(json.loads(result.read_text())["energy_hartree"] + 1.137) < 0.002  # the ground state of H2

    def check_an_image(self):
        settings = 'image = "image.tar"\nentrypoint = "sh run.sh"\nclassification = "research"\nevidence = ["sev-snp"]'
        files = {"image.tar": docker_archive([shell_layer()]), "job.toml": settings, "run.sh": "echo /bin/*"}
        assert (self.result_of(write(self.folder / "image", files)) / "job.log").read_text() == "/bin/cat /bin/sh\n"

    def check_a_sealed_data_set(self):
        job, data, public = (self.folder / name for name in ("sum", "numbers", "demo.kqpub"))
        data.write_text("20 22")
        until(lambda: not self.client("alice", "key", "export", "demo", "--out", public, check=False).returncode, "key")
        about = "--name=numbers", "--classification=research", "--regions=eu"
        self.client("alice", "seal", data, "--to", public, *about, "--out", f"{data}.kqs")
        self.client("alice", "data", "push", f"{data}.kqs")
        job.mkdir()
        (job / "main.py").write_text(_EVERY_KIND)
        (job / "job.toml").write_text(
            'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
            '[data]\nnumbers = "/data/numbers"\n'
        )
        (result,) = self.result_of(job).rglob("sum")
        assert result.read_text() == "42"
