"""``keyquorum-custodian rekey`` on a real process: while it serves, while it is sealed, and while it is stopped."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.encoding.names import read_aloud
from keyquorum_core.operators.enrolment import open_card
from tests.support.bed.committee import found_committee
from tests.support.custodian import PASSPHRASE, custodian_command, start_custodian_process

pytestmark = pytest.mark.slow

ME = "ch-1"


def command(*arguments: str, status: int = 0, **environment: str) -> str:
    done = custodian_command(*arguments, **environment)
    assert done.returncode == status, (done.stdout, done.stderr)
    return done.stdout


@pytest.mark.timeout(600)
def test_the_same_card_comes_out_of_a_running_and_a_stopped_custodian(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "all")
    where = ["--dir", str(committee.directory(ME))]

    def renew(*options: str, status: int = 0, **environment: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(command("rekey", *where, *options, "--json", status=status, **environment))
        return found

    offline = {"KEYQUORUM_PASSPHRASE": PASSPHRASE}
    never = renew("--offline", status=1, **offline)["error"]
    assert (never["reason"], "never had a roster" in never["message"]) == ("NOT_FOUND", True)
    process = start_custodian_process(committee.directory(ME))
    sent = tmp_path / "card.json"
    made = renew("--out", str(sent))
    card = open_card(sent.read_bytes(), cluster=committee.cluster).custodian
    assert (made["made"], made["fingerprint"]) == (True, card.identity.fingerprint)
    assert Path(renew()["card"]).read_bytes() == sent.read_bytes()
    busy = renew("--offline", status=1, **offline)["error"]
    assert (busy["reason"], "in use" in busy["message"]) == ("STATE", True)
    command("lock", *where)
    assert renew(status=1)["error"]["reason"] == "SEALED"
    assert process.stop() == 0
    assert renew("--offline", **offline) == {
        **made,
        "card": str(committee.directory(ME) / "next/card.json"),
        "made": False,
    }
    shown = command("rekey", *where, "--offline", **offline)
    assert read_aloud(card.identity.fingerprint) in shown
    assert "keyquorum rekey card.json" in shown
    other = renew("--offline", "--again", "--address", "ch-1.example:7443", **offline)
    assert (other["made"], other["address"], other["fingerprint"] != made["fingerprint"]) == (
        True,
        "ch-1.example:7443",
        True,
    )
