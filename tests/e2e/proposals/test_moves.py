"""The cluster of docs/guides/setup/new-cluster.md, with one custodian that has no port. Then the coordinator and a
custodian move.
"""

import json
import re
import secrets
import sys
import time
from pathlib import Path

import pytest

from keyquorum_custodian.cli.unattended import set_members
from keyquorum_runtime.joining.moving import with_member
from scripts import rehearse_install
from scripts.rehearse_install import Party, Rehearsal, read_steps

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.release_check,
]


def test_everyone_follows_by_the_steps_of_the_manual(tmp_path, monkeypatch):
    steps = read_steps()
    steps["is-1"] = [re.sub(r"--address \S+", "--address none", steps["is-1"][0])]
    monkeypatch.setattr(rehearse_install, "read_steps", lambda: steps)
    parties = {name: Party(tmp_path / name, Path(sys.executable).parent) for name in steps}
    cluster = Rehearsal(parties, f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.")

    def serving():
        deadline = time.monotonic() + 120
        while True:
            shown = cluster.run("olga", "sh -c 'keyquorum status --json 2>/dev/null; true'")
            found = json.loads(shown[shown.index("{") :])
            if sum(each["serving"] for each in found.get("custodians", ())) == 3:
                return
            assert time.monotonic() < deadline, found
            time.sleep(2)

    try:
        cluster.play()
        for name in ("gpu-1", "ch-1", "de-1", "is-1", "main"):
            parties[name].processes[0].terminate()
            assert parties[name].processes[0].wait() == 0

        file = tmp_path / "main/main/coordinator.toml"
        text = with_member(file.read_text(), "listen", cluster.filled("192.0.2.11:7553"))
        file.write_text(with_member(text, "ledger_listen", cluster.filled("192.0.2.11:7480")))
        moved = "--address 192.0.2.11:7553 --board-listen 192.0.2.11:7554"
        link = re.findall(r"keyquorum://\S+", cluster.run("main", f"keyquorum-coordinator link --dir ~/main {moved}"))[
            0
        ]
        cluster.start("main", "keyquorum-coordinator serve --dir ~/main")
        cluster.hear("main", r"(?s)board\.serving.*board\.serving")
        set_members(tmp_path / "de-1/de-1", listen=cluster.filled("192.0.2.13:7443"))
        for name in ("gpu-1", "ch-1", "de-1", "is-1"):
            cluster.start(name, steps[name][0].replace("LINK", link))
        for name in ("olga", "per", "alice"):
            cluster.run(name, steps[name][0].replace("LINK", link))

        with (tmp_path / "olga/cluster.yaml").open("a") as declared:
            declared.write(cluster.filled("addresses: {de-1: '192.0.2.13:7443'}\nlog_url: http://192.0.2.11:7480\n"))
        cluster.run("olga", "keyquorum cluster apply")
        cluster.run("per", "keyquorum sign")
        cluster.run("olga", "keyquorum cluster apply --wait")
        serving()
        cluster.run("alice", "keyquorum job submit hello --key demo --region eu --wait --out second")
        cluster.run("alice", "keyquorum ledger verify")
    finally:
        cluster.close()
        for party in parties.values():
            (party.home / "screen.txt").write_text(party.screen)
