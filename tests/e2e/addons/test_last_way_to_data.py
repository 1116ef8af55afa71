"""No command ends the last way to some data without saying so first."""

import json
import re
from dataclasses import replace

import pytest

import keyquorum
from keyquorum_core.crypto.hpke import RecipientKey
from tests.support.boards.linked import PASSPHRASE, linked

__all__ = ["linked"]
pytestmark = [pytest.mark.release_check, pytest.mark.timeout(900)]


def test_commands_refuse_or_warn_first(linked):
    home = linked.home("alice")
    key_file = linked.folder("alice") / "alice.key.json"
    with linked.connect("alice") as client:
        own = client.key_export("demo")
        pilot = replace(own, publics=tuple(RecipientKey.generate().public for _ in own.publics))
        for name, to in (("own", own), ("pilot", pilot)):
            about = {"name": name, "classification": "research", "passphrase": PASSPHRASE}
            keyquorum.seal(b"cohort", home / f"{name}.kqs", to=to, identity=key_file, **about)
        with pytest.raises(keyquorum.KeyquorumError, match=r"UNSEAL.*sealed to another cluster"):
            client.data_push(home / "pilot.kqs")
        assert client.data_sets() == ()
    assert "warning" not in linked.run("alice", "keyquorum data push own.kqs")

    for kept in (key_file, home / "own.kqs"):
        before = kept.read_bytes()
        assert "it was not changed" in linked.run("alice", f"keyquorum key export demo --out {kept}", 1)
        assert kept.read_bytes() == before
    for _ in range(2):
        linked.run("alice", "keyquorum key export demo --out demo.kqpub")

    assert "erased" not in linked.run("alice", "keyquorum data deregister own.kqs")
    linked.run("olga", "keyquorum key rotate demo")
    said = linked.run("alice", "keyquorum data deregister --all --key demo --epoch 1")
    assert re.search(
        r"(?s)epoch 1 can then be erased if the operators order it. That loses your files.*deregistered", said
    )

    olga = linked.folder("olga")
    signer = f"--operator-key {olga}/olga.key.json"
    linked.run("olga", f"keyquorum identity create bob --out {olga}/bob")
    heir = f"--to bob --identity {olga}/bob/bob.pub.json"
    said = linked.run("olga", f"keyquorum identity transfer --owner alice {heir} --out order.json")
    assert "NO ONE can decrypt what alice has under key demo (epoch 1, 2)" in said
    assert "Its delegations end too" in linked.run("olga", "keyquorum bulletin show order.json")

    change = f"keyquorum roster change {olga}/roster.json {signer}"
    assert "WARNING" not in linked.run("olga", f"{change} --out same.json")
    new = "--id no-1 --jurisdiction NO --cluster demo --listen 127.0.0.1:1"
    linked.run("olga", f"keyquorum-custodian init --dir no-1 {new}")
    said = linked.run("olga", f"{change} --drop de-1 --drop is-1 --card no-1/card.json --out next.json")
    assert "only ch-1 would stay. That is no quorum" in said

    (linked.home("olga") / "list.json").write_text(json.dumps({"entries": []}))
    signers = f"{signer} --operator-key {linked.folder('per')}/per.key.json"
    signed = linked.home("olga") / "sanctions.json"
    sign = "keyquorum policy sign-list sanctions list.json --cluster demo --version 1"
    linked.run("olga", f"{sign} {signers} --out {signed}")
    linked.run("olga", f"{sign} {signer} --out proposed.json")
    assert "the sanctions list STOPS NOTHING" in linked.run("olga", "keyquorum sign --add proposed.json")
    assert "the sanctions list STOPS NOTHING" in linked.run("ch-1", f"keyquorum-custodian install {signed} --dir DIR")
    assert "STOPS NOTHING" in linked.run("ch-1", "keyquorum-custodian status --dir DIR", None)
