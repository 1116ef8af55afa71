"""Writes docs/spec/vectors/succession.json from fixed seeds: which rosters may follow another, and who must sign them.

A vector has no signatures. It names its signers, and their seeds are in the file, so that the test signs the payload
itself. So the file is the same in each run.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any

from keyquorum_core.changes.handover import sign_handover, topic
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import Operator, RosterCustodian
from scripts.vectors.vector_files import NOW, Vector, b64, fixed, identity, recipient, write

PEM = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
CUSTODIANS = (("ch-1", "CH"), ("is-1", "IS"), ("no-1", "NO"))
YEAR = 365 * 86400


def custodian(name: str, jurisdiction: str) -> RosterCustodian:
    return RosterCustodian(
        id=name,
        jurisdiction=jurisdiction,
        address=f"{name}.example:7443",
        identity=identity(name).public,
        hpke=recipient(name, "MLKEM768_X25519").public,
        tls_certificate=PEM,
        witness_key=Cosigner.from_seeds(f"demo/{name}", fixed(f"{name} w1"), fixed(f"{name} w2")).witness_key,
    )


def people(*names: str) -> tuple[Operator, ...]:
    return tuple(Operator(name, identity(name).public) for name in names)


def main() -> None:
    current = Roster(
        cluster="demo",
        version=4,
        issued_at=NOW,
        expires_at=NOW + YEAR,
        committee="main",
        custodians=tuple(custodian(*each) for each in CUSTODIANS),
        quorum={"at_least": 2},
        operators=people("ann", "ben"),
        operator_threshold=2,
        coordinator_tls=(PEM,),
        log_key=None,
        previous="ab" * 32,
    )
    following = dataclasses.replace(
        current,
        version=5,
        previous=current.digest,
        issued_at=NOW + YEAR,
        expires_at=NOW + 2 * YEAR,
        operators=people("ann", "cleo"),
    )
    vectors: list[Vector] = []
    new, every = ("ann", "cleo"), ("ch-1", "is-1", "no-1")

    def one(name: str, expect: str, *signers: str, approved: Iterable[str] = (), **changes: Any) -> None:
        payload = dataclasses.replace(following, **changes).payload()
        vector: Vector = {"name": name, "operation": "open_successor", "payload": b64(payload)}
        vector |= {"signers": list(signers), "expect": expect}
        vectors.append(vector | ({"custodians": list(approved)} if expect == "ok" else {}))

    one("both rules of operators", "ok", "ann", "ben", "cleo")
    one("a deciding set of custodians in place of the operators before", "ok", *new, *every, approved=every)
    one("in any order", "ok", "no-1", "cleo", "ch-1", "ann", "is-1", approved=every)
    one("a custodian beside enough operators", "ok", "ann", "ben", "cleo", "ch-1")
    one("its own operators alone", "SIGNATURE_MISSING", *new)
    one("a quorum of custodians that is no deciding set", "SIGNATURE_MISSING", *new, "ch-1", "is-1")
    one("custodians without enough new operators", "SIGNATURE_MISSING", "ann", *every)
    one("custodians alone", "SIGNATURE_MISSING", *every)
    one("nobody", "SIGNATURE_MISSING")
    one("a custodian twice", "SIGNATURE_EXTRA", *new, *every, "ch-1")
    one("a stranger beside enough", "SIGNATURE", *new, *every, "mallory")
    changed: dict[str, dict[str, Any]] = {
        "custodians and another rule": {"quorum": {"at_least": 3}},
        "custodians and another address": {
            "custodians": (dataclasses.replace(current.custodians[0], address="x.example:1"), *current.custodians[1:])
        },
        "custodians and another coordinator": {"coordinator_tls": (PEM, PEM)},
        "custodians and another ledger": {"log_url": "https://ledger.example"},
        "custodians and another committee name": {"committee": "other"},
    }
    for name, change in changed.items():
        one(name, "ROSTER", *new, *every, **change)
    one("the operators before and another rule", "ok", "ann", "ben", "cleo", quorum={"at_least": 3})
    one("a version left out", "ROSTER", *new, *every, version=6)
    one("another predecessor", "ROSTER", *new, *every, previous="cd" * 32)
    operators = ("ann", "ben", "cleo")
    log = LogSigner.from_seeds("demo/ledger", fixed("l1"), fixed("l2")).keys
    raised: dict[str, Any] = {"oldest_release": "0.3", "log_key": log}
    one("operators raise the oldest release", "ok", *operators, **raised)
    one("custodians raise the oldest release", "ROSTER", *new, *every, **raised)
    one("the first roster with an oldest release names another", "ROSTER", *operators, **raised, first_roster="cd" * 32)
    first = dataclasses.replace(current, **raised)
    for name, expect, change in (
        ("the next roster names the first one", "ok", {**raised, "first_roster": first.digest}),
        ("the next roster names another first one", "ROSTER", {**raised, "first_roster": "cd" * 32}),
        ("the next roster claims to be the first one", "ROSTER", raised),
        ("the next roster permits older releases again", "ROSTER", {"log_key": raised["log_key"]}),
    ):
        one(name, expect, *operators, previous=first.digest, **change)
        vectors[-1]["current"] = b64(first.payload())
    for name, expect, before, after in (
        ("the oldest release is raised to 0.4", "ok", "0.3", "0.4"),
        ("the oldest release is lowered to 0.3", "ROSTER", "0.4", "0.3"),
    ):
        present = dataclasses.replace(first, oldest_release=before)
        linked = {"previous": present.digest, "first_roster": present.digest}
        one(name, expect, *operators, **linked, log_key=log, oldest_release=after)
        vectors[-1]["current"] = b64(present.payload())
    names = ("ann", "ben", "cleo", "mallory", *every)
    old, renewed = identity("ch-1"), identity("mallory").public
    handover = {
        "payload": b64(peek_bulletin(sign_handover(old, renewed, first, NOW)).payload()),
        "tag": topic(old.public, renewed).tag,
        "roster": b64(first.payload()),
    }
    write(
        "succession",
        "Which roster follows another; docs/spec/roster.md. `current` is the payload of the present one, unless"
        " a vector has its own. In `handover`, ch-1 hands over to the keys of mallory.",
        vectors,
        current=b64(current.payload()),
        handover=handover,
        current_sha256=current.digest,
        seeds={name: [seed.hex() for seed in identity(name).seeds()] for name in names},
    )


if __name__ == "__main__":
    main()
