"""The members of what commands print with ``--json``, found by running them on a local cluster.

``python -m tests.support.json_members`` prints them for a cluster that it starts; a release's are in ``tests/data``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

__all__ = ["LINES", "collect", "write_job"]

LINES = """
keyquorum version
keyquorum quorum explain {folder}/quorum.json
keyquorum identity create bob --role owner --out {folder}
keyquorum roster show {coordinator}/roster.json
keyquorum operator show {custodian}/bulletins/inventory.json
keyquorum policy controls list
keyquorum key create members
keyquorum key rotate members
keyquorum key show members
keyquorum key list
keyquorum key ceremonies members
keyquorum job submit {folder}/job --key members --region eu --wait --out {folder}/out
keyquorum job list
keyquorum job status {job}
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
keyquorum-custodian bulletin list --dir {custodian}
keyquorum-custodian ledger alarms --dir {custodian}
keyquorum-custodian quarantine list --dir {custodian}
keyquorum-custodian backup keygen {folder}/vault
keyquorum-custodian backup --dir {custodian} --to {folder}/vault.pub --out {folder}/backup
keyquorum-custodian backup verify {folder}/backup
keyquorum-coordinator status --dir {coordinator}
keyquorum-coordinator ledger status --dir {coordinator}
keyquorum-coordinator worker list --dir {coordinator}
""".strip().splitlines()
"""The order matters: some commands need what earlier ones created."""
_CUSTODIAN = re.compile(r"[a-z]{2}-[0-9]")
JOB = {
    "main.py": "import os, pathlib\n(pathlib.Path(os.environ['KEYQUORUM_OUTPUT']) / 'out.txt').write_text('done')\n",
    "job.toml": 'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
    "[resources]\ncpus = 1\nmemory_mib = 512\ngpus = 0\nwall_seconds = 120\noutput_mib = 8\n",
}


def write_job(folder: Path) -> Path:
    """A small job, which leaves a file ``out.txt``."""
    folder.mkdir()
    for name, text in JOB.items():
        (folder / name).write_text(text)
    return folder


def collect(ask: Callable[[list[str]], object], root: Path, folder: Path) -> dict[str, list[str]]:
    """Return the JSON members that each command line prints.

    ``ask`` runs a command line and returns its output. ``root`` is the folder of a running local cluster. Files are
    written to ``folder``, which must be empty.
    """
    write_job(folder / "job")
    custodians = [{"id": name, "jurisdiction": "CH"} for name in ("a", "b", "c")]
    (folder / "quorum.json").write_text(json.dumps({"custodians": custodians, "quorum": {"at_least": 2}}))
    places = {
        "folder": folder,
        "coordinator": root / "coordinator",
        "custodian": root / "custodians" / "ch-1",
        "job": "",
    }
    found = {}
    for line in LINES:
        answer = ask([*line.format(**places).split(), "--json"])
        found[line] = sorted({*_members(answer)})
        if "job submit" in line:
            assert isinstance(answer, dict)
            places["job"] = answer["job_id"]
    return found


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
    from keyquorum_local.layout import create, program

    with tempfile.TemporaryDirectory(prefix="keyquorum-members-") as scratch:
        layout = create(Path(scratch, "cluster"))
        passphrase = layout.owner_passphrase.read_text()
        environment = {
            **os.environ,
            "KEYQUORUM_PROFILE": str(layout.profile),
            "KEYQUORUM_PASSPHRASE": passphrase,
            "KEYQUORUM_RECIPIENT_PASSPHRASE": passphrase,
        }

        def ask(command: list[str]) -> object:
            done = subprocess.run(
                [*program(command[0]), *command[1:]], env=environment, stdout=subprocess.PIPE, text=True, check=False
            )
            if done.returncode:
                sys.exit(f"{' '.join(command)}: {done.stdout}")
            return json.loads(done.stdout)

        files = Path(scratch, "files")
        files.mkdir()
        with Cluster(layout):
            print(json.dumps(collect(ask, layout.root, files), indent=1))


if __name__ == "__main__":
    _main()
