"""The members of what commands print with ``--json``, and the metrics that are served, found on a local cluster.

Run as a script, this prints them for a cluster that it starts; a release's are in ``tests/data``.
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

__all__ = ["LINES", "collect", "write_job"]

LINES = """
keyquorum quorum explain {folder}/quorum.json
keyquorum identity create bob --role owner --out {folder}
keyquorum roster show {coordinator}/roster.json
keyquorum bulletin show {custodian}/bulletins/inventory.json
keyquorum policy controls list
keyquorum key create members
keyquorum key rotate members
keyquorum key show members
keyquorum key list
keyquorum key ceremonies members
keyquorum job submit {folder}/job --key members --region eu --wait --out {folder}/out
keyquorum job list
keyquorum job show {job}
keyquorum job result {job}
keyquorum job logs {job}
keyquorum job telemetry {job}
keyquorum data encrypt {folder}/quorum.json {folder}/data.kqd --key members --classification research
keyquorum data show {folder}/data.kqd
keyquorum data rewrap {folder}/data.kqd
keyquorum data decrypt {folder}/data.kqd {folder}/plain
keyquorum ledger checkpoint
keyquorum ledger verify
keyquorum ledger prove {job} --out {folder}/proofs
keyquorum audit report --out {folder}/report.html
keyquorum revoke list
keyquorum drill list
keyquorum cluster status
keyquorum-custodian status --dir {custodian}
keyquorum-custodian approve --dir {custodian}
keyquorum-custodian owner list --dir {custodian}
keyquorum-custodian documents --dir {custodian}
keyquorum-custodian ledger alarms --dir {custodian}
keyquorum-custodian quarantine list --dir {custodian}
keyquorum-custodian backup keygen {folder}/vault
keyquorum-custodian backup --dir {custodian} --to {folder}/vault.pub --out {folder}/backup
keyquorum-custodian backup verify {folder}/backup
keyquorum-coordinator status --dir {coordinator}
keyquorum-coordinator ledger status --dir {coordinator}
keyquorum-coordinator worker list --dir {coordinator}
keyquorum key export members --out {folder}/members.kqpub
keyquorum seal {folder}/job --to {folder}/members.kqpub --out {folder}/set.kqs --name members --classification research
keyquorum data show {folder}/set.kqs
keyquorum data push {folder}/set.kqs
keyquorum data list
keyquorum data pull members {folder}/pulled.kqs
keyquorum data register {folder}/pulled.kqs
keyquorum data deregister {folder}/pulled.kqs
keyquorum data confirm {folder}/data.kqd
keyquorum data postpone --key members --epoch 1 --expires 1d
keyquorum grant digest {folder}/granted
keyquorum grant create members --to alice --expires 1h --region eu --output out.txt=16
keyquorum grant list
keyquorum grant revoke {grant}
keyquorum service create {folder}/service --key members --expires 1h
keyquorum service scale members 2
keyquorum service list
keyquorum service revoke members
keyquorum data remove members --yes
keyquorum job submit {folder}/job --key members --region eu --evidence tdx
keyquorum job cancel {job}
keyquorum job delete {job}
keyquorum job pack {folder}/job --to {folder}/members.kqpub --region eu --out {folder}/job.kqj
keyquorum job verify {folder}/job.kqj --owner {root}/alice.pub.json
keyquorum job submit {folder}/job.kqj
keyquorum job fetch {job} --out {folder}/result.kqr
keyquorum job unpack {folder}/job.kqj {folder}/result.kqr --to {folder}/members.kqpub --out {folder}/unpacked
keyquorum job submit {folder}/job --key members --region eu --array 0-1 --wait --out {folder}/array
keyquorum worker show
keyquorum ledger export {folder}/ledger
keyquorum audit watch --state {folder}/watch --once
keyquorum identity request bob --out {folder}
keyquorum witness create witness.example --dir {folder}/witness
keyquorum roster change {coordinator}/roster.json --operator-key {root}/ops.key.json --out {folder}/next.json
keyquorum roster merge {folder}/next.json {folder}/next.json --out {folder}/merged.json
keyquorum roster follow {folder}/next.json --from {coordinator}/roster.json
keyquorum policy check research-open
keyquorum policy test research-open
keyquorum policy controls compile research-open --out {folder}/compiled
keyquorum-custodian backup find {folder} --dir {custodian}
keyquorum-custodian operators show --dir {custodian}
keyquorum-coordinator ledger verify --dir {coordinator}
keyquorum-worker attest --dir {root}/worker
""".strip().splitlines()
"""The order matters: some commands need what earlier ones created."""
_CUSTODIAN = re.compile(r"[a-z]{2}-[0-9]")
JOB = {
    "main.py": "import os, pathlib\n(pathlib.Path(os.environ['KEYQUORUM_OUTPUT']) / 'out.txt').write_text('done')\n",
    "job.toml": 'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
    "[resources]\ncpus = 1\nmemory_mib = 512\ngpus = 0\nwall_seconds = 120\noutput_mib = 8\n",
}
_SERVICE = """
name = "members"
shared = true
classification = "research"
regions = ["eu"]
data = ["members"]
machines = [{sev-snp.image = "development platform"}]
"""


def write_job(folder: Path) -> Path:
    """A small job, which leaves a file ``out.txt``."""
    folder.mkdir()
    for name, text in JOB.items():
        (folder / name).write_text(text)
    return folder


def collect(ask: Callable[[list[str]], object], root: Path, folder: Path) -> dict[str, list[str]]:
    """Return the JSON members that each command line prints, and the metrics that two roles serve afterwards.

    ``ask`` runs a command line and returns its output. ``root`` is the folder of a running local cluster. Files are
    written to ``folder``, which must be empty.
    """
    write_job(folder / "job")
    (folder / "job" / "job.toml").write_text("private = false\n" + JOB["job.toml"])  # `job verify` then lists its files
    (write_job(folder / "granted") / "job.toml").write_text(JOB["job.toml"] + '[data]\nmembers = "/data/members"\n')
    (folder / "service").mkdir()
    (folder / "service" / "service.toml").write_text(_SERVICE)
    custodians = [{"id": name, "jurisdiction": "CH"} for name in ("a", "b", "c")]
    (folder / "quorum.json").write_text(json.dumps({"custodians": custodians, "quorum": {"at_least": 2}}))
    places = {
        "folder": folder,
        "coordinator": root / "coordinator",
        "custodian": root / "custodians" / "ch-1",
        "root": root,
    }
    found = {}
    for line in LINES:
        answer = ask([*line.format(**places).split(), "--json"])
        found[line] = sorted({*_members(answer)})
        if "job submit" in line and "--array" not in line:
            assert isinstance(answer, dict)
            places["job"] = answer["job_id"]
        if "grant create" in line:
            assert isinstance(answer, dict)
            places["grant"] = answer["id"]
    for role in ("coordinator", "custodian"):
        found[f"metrics of the {role}"] = sorted({*_metrics(places[role] / f"{role}.toml")})
    return found


def _metrics(configuration: Path) -> Iterator[str]:
    """Some metrics exist only in a running process, where ``interfaces.py`` does not see them."""
    with closing(HTTPConnection(tomllib.loads(configuration.read_text())["metrics_listen"], timeout=30)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    yield from re.findall(r"^# TYPE (keyquorum\w+(?<!_created) \w+)$", text, re.MULTILINE)


def _members(value: object, where: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for member, each in value.items():
            name = _CUSTODIAN.sub("*", member)
            yield f"{where}{name}"
            yield from _members(each, f"{where}{name}.")
    elif isinstance(value, list):
        for each in value:
            yield from _members(each, f"{where}[].")


def _main() -> None:
    from keyquorum_local.cluster import Cluster
    from keyquorum_local.layout import program
    from tests.support import forked
    from tests.support.cluster import lay_out

    with tempfile.TemporaryDirectory(prefix="keyquorum-members-") as scratch:
        layout = lay_out(Path(scratch, "cluster"))
        passphrase = layout.owner_passphrase.read_text()
        environment = {
            **os.environ,
            "KEYQUORUM_PROFILE": str(layout.profile),
            "KEYQUORUM_PASSPHRASE": passphrase,
            "KEYQUORUM_RECIPIENT_PASSPHRASE": passphrase,
        }

        def ask(command: list[str]) -> object:
            done = forked.run([*program(command[0]), *command[1:]], env=environment, capture_output=True, text=True)
            if done.returncode:
                sys.exit(f"{' '.join(command)}: {done.stdout}{done.stderr}")
            return json.loads(done.stdout)

        files = Path(scratch, "files")
        files.mkdir()
        with Cluster(layout, spawn=forked.Popen):
            print(json.dumps(collect(ask, layout.root, files), indent=1))


if __name__ == "__main__":
    _main()
