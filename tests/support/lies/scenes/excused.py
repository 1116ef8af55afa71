"""The methods and commands that make no RPC. A test runs each of them to be sure."""

from __future__ import annotations

from tests.support.lies.scenes.common import Scene, job_folder, printed
from tests.support.lies.scenes.jobs import fetch_packed, pack, run_job, run_packed, unpack
from tests.support.lies.scenes.operators import next_roster
from tests.support.lies.stage import Person


def _fetched(me: Person) -> None:
    run_packed(me)
    fetch_packed(me)


def _job_with_data(me: Person) -> None:
    me.facts.job = job_folder(me, '[data]\n"bob/cohort" = "/data/set"')


_LOCAL = [
    Scene(
        prepare=_job_with_data,
        ways={
            "grant_digest": lambda me: me.client.grant_digest(me.facts.job),
            "grant digest": printed("grant digest {job}"),
        },
    ),
    Scene(
        ways={
            "age identity": printed("age identity"),
            "close": lambda me: me.client.close(),
            "identity backup": printed("identity backup {out}"),
            "prepare budget": printed("prepare budget {name} --set 1"),
            "recover": printed("recover --derived demo:1:data:files --dir {out}"),
            "roster show": lambda me: me.read(f"roster show {me.stage.layout.root}/roster.json"),
            "unlock": printed("unlock --list"),
        },
    ),
    Scene(
        prepare=next_roster,
        ways={"roster follow": printed("roster follow {next} --from {root}/roster.json --out {out}")},
    ),
    Scene(prepare=pack, ways={"job pack": printed("job pack {job} --to {to} --out {out} --job-key {out}.key")}),
    Scene(prepare=_fetched, ways={"job unpack": unpack}),
]

_AUDITS = [
    Scene(
        ways={
            "audit watch": printed("audit watch --state {out} --once"),
            "ledger checkpoint": printed("ledger checkpoint"),
            "ledger export": printed("ledger export {out}"),
            "ledger verify": printed("ledger verify"),
        }
    ),
    Scene(prepare=run_job, ways={"ledger prove": printed("ledger prove {id} --out {out} --timeout 120")}),
]
"""These read the ledger's files over HTTP, from any server. ``test_lying_log.py`` lies to them there."""

NO_SCENE = {name: scene for scene in (*_LOCAL, *_AUDITS) for name in scene.ways}
