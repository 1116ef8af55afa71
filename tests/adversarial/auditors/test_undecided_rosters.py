"""A reader with an undecided roster can miss releases. Its previous roster and the custodians show that."""

import json
import time

from keyquorum.cli import run
from tests.adversarial.ledger.test_roster_decisions import CORRUPT, DECEIVED, later, split
from tests.support.custodian import build_committee
from tests.support.scenes.changes import ask, let_ledger_decide
from tests.support.scenes.ledger_world import TestLog, World
from tests.support.scenes.transitions import DAY, FIVE, Clock
from tests.support.two_faced import TwoFaced


def test_only_the_previous_roster_shows_that_a_new_witness_cosigns_a_fork(tmp_path, capsys):
    clock = Clock()
    clock.now = int(time.time()) - 3 * (DAY + 1)
    committee = build_committee(tmp_path, FIVE, {"at_least": 3}, clock=clock)
    try:
        committee.open_all()
        committee.generate()
        let_ledger_decide(committee)
        previous, public = committee.roster_envelope, committee.ledger
        hidden, coordinator = split(committee), TwoFaced(committee, CORRUPT)
        for _ in range(3):
            later(committee, hidden, public)
            assert coordinator.release(hidden, *DECEIVED) == dict.fromkeys(DECEIVED)
            signed = coordinator.vouch(public, "no-1")
        assert not ask(committee, names=(*DECEIVED, "no-1")).current
    finally:
        committee.close()
    served = TestLog(World(), public._leaves)
    witnessed = public.witnesses["w1"].cosign(signed.checkpoint, clock.now)
    served.files["checkpoint"] = signed.with_signatures(*witnessed).encode()
    files = ["--log", str(served.write(tmp_path / "log")), "--operators", str(tmp_path / "operators.json")]

    def is_the_only_history(roster):
        (tmp_path / "pinned.json").write_bytes(roster)
        capsys.readouterr()
        assert run(["ledger", "verify", "--json", "--roster", str(tmp_path / "pinned.json"), *files]) == 0
        return json.loads(capsys.readouterr().out)["decided"]

    assert is_the_only_history(committee.roster_envelope)
    assert not is_the_only_history(previous)
