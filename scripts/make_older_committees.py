"""Writes ``tests/data/older_committees/data.tar.xz``: custodians that have served under the protocol of release 0.2.

Today's code cannot run that protocol, so release 0.5 does. Usage: python scripts/make_older_committees.py
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

WRITE = """
import sys
from pathlib import Path
from keyquorum_coordinator.ledger.signing_key import encode_log_key
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.job.data_notice import POSTPONE, REGISTER, DataNotice
from keyquorum_core.legacy.signed_notices import sign_notice
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.bed.clock import Clock
from tests.support.ceremonies import Destroy, Make
from tests.support.custodian import THREE, build_committee
from tests.support.logs.documents import Cluster
from tests.support.scenes.promises import FIVE
from tests.support.vendor import bulletin

DAY = 86400

def generate(committee):
    committee.generate()

def generate_with_schedule(committee):
    committee.generate(policy=KeyPolicy(retain_seconds=7 * DAY))

def rotate(committee):
    Make.rotate(committee, "key-1").activate()

def erase_at_ch_1(committee):
    Destroy(committee, "key-1", 1).approve().propose().erase_one("ch-1")

def notify(committee, names, change, files=(), until=0):
    notice = DataNotice("demo", "key-1", 1, "alice", committee.clock.now * 1000, change, files, until)
    for name in names:
        committee.nodes[name].data_notices.keep(sign_notice(notice, committee.owner.identity))

def register(committee):
    notify(committee, committee.ids, REGISTER, ("ab" * 32,))

def register_at_ch_1(committee):
    notify(committee, ["ch-1"], REGISTER, ("ab" * 32,))

def postpone(committee):
    notify(committee, committee.ids, POSTPONE, until=committee.clock.now + 40 * DAY)

def rotate_without_ch_1(committee):
    Make.rotate(committee, "key-1", present=committee.ids[1:]).activate()

def activate_at_three(committee):
    make = Make.rotate(committee, "key-1").confirm()
    for name in committee.ids[2:]:
        make.activate_one(name)

def revoke_at_ch_1(committee):
    revocations = bulletin("revocations", Cluster.body_revoking("a" * 64))
    committee.nodes["ch-1"].bulletins.accept(sign_bulletin(revocations, [committee.operator.identity]))

for name, steps in {
    "three-without-a-key": (),
    "three": (generate,),
    "three-revoked": (generate, revoke_at_ch_1),
    "three-rotated": (generate_with_schedule, rotate),
    "three-erased-at-one": (generate, rotate, erase_at_ch_1),
    "three-registered": (generate_with_schedule, register),
    "three-registered-at-one": (generate_with_schedule, register_at_ch_1),
    "three-postponed": (generate_with_schedule, postpone),
    "five": (generate,),
    "five-stale": (generate, rotate_without_ch_1),
    "five-half-activated": (generate, activate_at_three),
}.items():
    members, threshold = (THREE, 2) if name.startswith("three") else (FIVE, 3)
    committee = build_committee(Path(sys.argv[1], name), members, {"at_least": threshold}, clock=Clock())
    committee.open_all()
    for step in steps:
        step(committee)
    committee.close()
    (committee.folder / "log-key.json").touch(0o600)
    (committee.folder / "log-key.json").write_bytes(encode_log_key(committee.log))
"""


def main() -> None:
    sys.path.insert(0, str(ROOT))
    releases = import_module("tests.support.releases")
    with tempfile.TemporaryDirectory() as temporary:
        source, data = releases.extract(releases.FIFTH, Path(temporary, "source")), Path(temporary, "data")
        environment = {**os.environ, "PYTHONPATH": releases.python_path(source)}
        subprocess.run([sys.executable, "-P", "-c", WRITE, data], env=environment, check=True)
        with tarfile.open(ROOT / "tests/data/older_committees/data.tar.xz", "w:xz") as archive:
            for folder in sorted(data.iterdir()):
                archive.add(folder, folder.name)


if __name__ == "__main__":
    main()
