"""A hospital that shares a data set with alice's laboratory, on a local cluster.

Release 0.2 runs this file too, with its own ``tests.support``. So it uses only what that release has.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import time
from contextlib import closing
from importlib import import_module
from pathlib import Path

import keyquorum
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_local.layout import CLUSTER, Layout, open_layout
from tests.support.agents import describe
from tests.support.custodian import PASSPHRASE, save_keys
from tests.support.json_members import JOB
from tests.support.software import write

__all__ = ["COHORT", "KEY", "add_hospital", "forget_revocations", "share"]

KEY = "demo"
COHORT = "Ada,30\nBo,50\n"
_ANALYSIS = """\
import os, pathlib
ages = [int(line.split(",")[1]) for line in open("/data/cohort")]
pathlib.Path(os.environ["KEYQUORUM_OUTPUT"], "mean").write_text(str(sum(ages) / len(ages)))
"""


def add_hospital(layout: Layout, owner: str = "hospital") -> Path:
    """Add a second owner, and return its profile."""
    root = layout.root
    save_keys(root, owner, "owner")
    for name, _ in layout.custodians:
        add_owner(layout.custodian(name) / "owners", (root / f"{owner}.pub.json").read_bytes())
    pems = [(layout.coordinator / name).read_bytes() for name in ("clients-ca.pem", "clients-ca-key.pem")]
    is_release_2 = keyquorum.__version__.startswith("0.2.")
    certificates = import_module(f"keyquorum_{'protos.wire' if is_release_2 else 'runtime.tls'}.certificates")
    authority = certificates.CertificateAuthority(certificates.TlsIdentity(*pems))
    tls = authority.issue(CLUSTER, "owner", owner, now=int(time.time()))
    for kind, data in (("cert", tls.certificate), ("key", tls.key)):
        (root / f"{owner}-{kind}.pem").touch(mode=0o600)
        (root / f"{owner}-{kind}.pem").write_bytes(data)
    path = root / f"{owner}.toml"
    path.write_text(layout.profile.read_text().partition("[operator]")[0].replace("alice", owner))
    return path


def share(layout: Layout, folder: Path) -> dict[str, str]:
    """The hospital seals a cohort to epoch 1 of the key, which is then rotated. Returns the ids of what it signs next.

    It grants the cohort to the jobs in ``folder/granted`` and ``folder/revoked``, and creates the services ``kept`` and
    ``ended``. Then it revokes the second of each.
    """
    write(folder, {"cohort.csv": COHORT})
    with (
        keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as operator,
        keyquorum.connect(add_hospital(layout), passphrase=PASSPHRASE) as hospital,
    ):
        operator.key_create(KEY, policy=keyquorum.KeyPolicy(reattest_seconds=2))
        hospital.encrypt(KEY, folder / "cohort.csv", folder / "cohort.kqs", classification="research", name="cohort")
        hospital.data_push(folder / "cohort.kqs")
        operator.key_rotate(KEY)
        ids = {}
        for name in ("granted", "revoked"):
            settings = JOB["job.toml"] + '[data]\n"hospital/cohort" = "/data/cohort"\n'
            job = write(folder / name, {"main.py": f"{_ANALYSIS}# {name}\n", "job.toml": settings})
            limits = {"entrypoint_sha256": hospital.grant_digest(job), "outputs": {"mean": 16}}
            ids[name] = hospital.grant_create("cohort", to="alice", until="10d", **limits).id
        for name in ("kept", "ended"):
            service = describe(folder / name, name, 'shared = true\ndata = ["cohort"]')
            ids[name] = hospital.service_create(service, key=KEY, until="10d").id
        with closing(sqlite3.connect(layout.coordinator / "coordinator.db")) as database:
            ((bundle,),) = database.execute("SELECT bundle FROM services WHERE name = 'ended'")
        (folder / "ended.bundle").write_bytes(bundle)
        hospital.grant_revoke(ids["revoked"])
        hospital.service_revoke("ended")
    return ids


def forget_revocations(layout: Layout, folder: Path) -> None:
    """Make the coordinator offer all grants and the service ``ended`` again. Only custodians can refuse them now."""
    bundle = (folder / "ended.bundle").read_bytes()
    with closing(sqlite3.connect(layout.coordinator / "coordinator.db", timeout=30)) as database, database:
        database.execute("UPDATE grants SET revoked = 0")
        database.execute("UPDATE services SET revoked = 0, bundle = ? WHERE name = 'ended'", [bundle])


if __name__ == "__main__":
    print(json.dumps(share(open_layout(Path(sys.argv[1])), Path(sys.argv[2]))))
