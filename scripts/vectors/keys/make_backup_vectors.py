"""Writes docs/spec/vectors/backup.json and testimony.json. It builds them from JSON and bytes, without keyquorum's
code.

    python -m scripts.vectors.keys.make_backup_vectors [--check]

With ``--check``, writes nothing and fails if a file is not current. One part is different: a complete backup is sealed
and signed with new random values each time. So ``frozen`` was made once by keyquorum itself, and the script keeps it.
"""

from __future__ import annotations

import base64
import copy
import hashlib
import io
import json
import sys
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[3] / "docs" / "spec" / "vectors"
BACKUP, TESTIMONY = FOLDER / "backup.json", FOLDER / "testimony.json"

MAGIC = b"keyquorum/v1/backup\n"
STATEMENT_TYPE = "application/vnd.keyquorum.backup.v1+json"
BACKUP_ID = "0b" * 16
OPENING: dict[str, Any] = {
    "backup_id": BACKUP_ID,
    "cluster": "demo",
    "custodian": "ch-1",
    "format": 1,
    "recipients": [{"fingerprint": "aa" * 32, "sealed": "AQI="}, {"fingerprint": "bb" * 32, "sealed": "Aw=="}],
}
EPOCH = {"certificate": "0a" * 32, "epoch": 3, "held": "keystore", "key_id": "demo", "seeds": 6, "state": "active"}
STATEMENT: dict[str, Any] = {
    "backup_id": BACKUP_ID,
    "body_bytes": 5,
    "body_sha256": hashlib.sha256(b"abcde").hexdigest(),
    "cluster": "demo",
    "created_at": 1_800_000_000,
    "custodian": "ch-1",
    "epochs": [EPOCH, {**EPOCH, "epoch": 4, "held": "token", "seeds": 0}],
    "highest_time": 1_800_000_001,
    "jurisdiction": "CH",
    "ledger_size": 20411,
    "opening_sha256": "",
    "roster_digest": "5e" * 32,
    "roster_version": 2,
    "sequence": 41,
}


def canonical(members: dict[str, Any]) -> bytes:
    return json.dumps(members, sort_keys=True, separators=(",", ":")).encode()


STATEMENT["opening_sha256"] = hashlib.sha256(canonical(OPENING)).hexdigest()


def block(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def transcript(label: str, *parts: bytes) -> bytes:
    out = len(label).to_bytes(2, "big") + label.encode()
    return out + b"".join(len(part).to_bytes(8, "big") + part for part in parts)


# -- backup.json -------------------------------------------------------------------------------------------------------


def openings() -> list[tuple[str, str, bytes]]:
    first, second = OPENING["recipients"]
    return [
        ("two recipients", "ok", canonical(OPENING)),
        ("one recipient", "ok", canonical({**OPENING, "recipients": [first]})),
        ("no recipient", "MALFORMED", canonical({**OPENING, "recipients": []})),
        ("a recipient twice", "MALFORMED", canonical({**OPENING, "recipients": [first, first]})),
        ("recipients out of order", "MALFORMED", canonical({**OPENING, "recipients": [second, first]})),
        ("nothing sealed", "MALFORMED", canonical({**OPENING, "recipients": [{**first, "sealed": ""}]})),
        ("an empty fingerprint", "MALFORMED", canonical({**OPENING, "recipients": [{**first, "fingerprint": ""}]})),
        ("an empty custodian", "MALFORMED", canonical({**OPENING, "custodian": ""})),
        ("a custodian like a path", "MALFORMED", canonical({**OPENING, "custodian": "../ch-1"})),
        ("another format", "UNSUPPORTED", canonical({**OPENING, "format": 2})),
        ("an unknown member", "MALFORMED", canonical({**OPENING, "more": 1})),
        ("not canonical", "MALFORMED", canonical(OPENING).replace(b",", b", ", 1)),
    ]


def statements() -> list[tuple[str, str, bytes]]:
    def changed(**of_epoch: object) -> bytes:
        return canonical({**STATEMENT, "epochs": [{**EPOCH, **of_epoch}]})

    return [
        ("two epochs", "ok", canonical(STATEMENT)),
        ("no epochs, no ledger", "ok", canonical({**STATEMENT, "epochs": [], "ledger_size": 0})),
        ("an epoch twice", "MALFORMED", canonical({**STATEMENT, "epochs": [EPOCH, EPOCH]})),
        ("epochs out of order", "MALFORMED", canonical({**STATEMENT, "epochs": STATEMENT["epochs"][::-1]})),
        ("an epoch's state", "MALFORMED", changed(state="asleep")),
        ("where an epoch is held", "MALFORMED", changed(held="cloud")),
        ("an epoch without a certificate", "MALFORMED", changed(certificate="")),
        ("epoch 0", "MALFORMED", changed(epoch=0)),
        ("fewer than no seeds", "MALFORMED", changed(seeds=-1)),
        ("the first has number 1", "MALFORMED", canonical({**STATEMENT, "sequence": 0})),
        ("an empty digest of the body", "MALFORMED", canonical({**STATEMENT, "body_sha256": ""})),
        ("an empty digest of the roster", "MALFORMED", canonical({**STATEMENT, "roster_digest": ""})),
        ("no sequence", "MALFORMED", canonical({k: v for k, v in STATEMENT.items() if k != "sequence"})),
        ("not canonical", "MALFORMED", canonical(STATEMENT).replace(b",", b", ", 1)),
    ]


def record(kind: str, data: bytes = b"", **members: object) -> bytes:
    return block(canonical({**members, "record": kind})) + block(data)


def bodies() -> list[tuple[str, str | list[str], bytes]]:
    file = record("file", b"[]", name="operators")
    tpm = record("tpm", b"clock", ak="ab")
    epoch = record(
        "epoch", b"certificate", activated_at=1, ceremony_id="0c", ended_at=0, epoch=1, held="keystore", key_id="demo",
        retired_at=0, state="active",
    )  # fmt: skip
    seeds = record("seeds", (3).to_bytes(4, "big") + bytes(32), epoch=1, key_id="demo")
    loss = record("loss", b"", before=1)
    change = record("change", b"leaf", decided=1, position=0) + record("content", b"envelope")
    leaves = record("leaves", block(b"first") + block(b"second"), first=7, log="ab" * 32)
    return [
        ("the ledger", ["loss", "change", "content", "change", "content", "leaves"], loss + 2 * change + leaves),
        ("a change behind the leaves", "MALFORMED", leaves + change),
        ("nothing", [], b""),
        ("one record", ["file"], file),
        ("in order", ["file", "epoch", "seeds", "epoch", "tpm"], file + epoch + seeds + epoch + tpm),
        ("out of order", "MALFORMED", tpm + file),
        ("an epoch behind what follows epochs", "MALFORMED", tpm + epoch),
        ("no such record", "MALFORMED", record("mood", b"good")),
        ("a member too few", "MALFORMED", record("file", b"[]")),
        ("a member too many", "MALFORMED", record("file", b"[]", name="operators", more=1)),
        ("a member of another type", "MALFORMED", record("file", b"[]", name=1)),
        ("a number that is true", "MALFORMED", record("roster-file", b"[]", version=True)),
        ("a negative number", "MALFORMED", record("roster-file", b"[]", version=-1)),
        ("a short digest", "MALFORMED", record("evidence", b"[]", sha256="ab")),
        ("an empty digest", "MALFORMED", record("evidence", b"[]", sha256="")),
        ("no kind", "MALFORMED", block(b'{"name":"x"}') + block(b"")),
        ("members not canonical", "MALFORMED", block(b'{"name":"x", "record":"file"}') + block(b"")),
        ("cut in a length", "MALFORMED", file + b"\0"),
        ("cut in members", "MALFORMED", file[:20]),
        ("cut in data", "MALFORMED", file[:-1]),
        ("cut between members and data", "MALFORMED", file[:-6]),
        ("members too large", "TOO_LARGE", (65537).to_bytes(4, "big") + bytes(8)),
        ("data too large", "TOO_LARGE", block(canonical({"name": "x", "record": "file"})) + b"\xff" * 4),
    ]


def seed_runs() -> list[tuple[str, str | dict[str, str], bytes]]:
    def one(index: int, fill: int = 7) -> bytes:
        return index.to_bytes(4, "big") + bytes([fill]) * 32

    return [
        ("two", {"0": "01" * 32, "5": "02" * 32}, one(0, 1) + one(5, 2)),
        ("none", "MALFORMED", b""),
        ("one twice", "MALFORMED", one(3) + one(3)),
        ("descending", "MALFORMED", one(5) + one(3)),
        ("one byte less", "MALFORMED", one(3)[:-1]),
        ("an index that no rule has", "MALFORMED", one((1 << 18) + 1)),
    ]


def file_of(
    opening: bytes = canonical(OPENING), frames: tuple[bytes, ...] = (b"abc", b"de"), tail: bytes = b"", **said: object
) -> bytes:
    payload = canonical({**STATEMENT, "opening_sha256": hashlib.sha256(opening).hexdigest(), **said})
    envelope = {"payload": base64.b64encode(payload).decode(), "payloadType": STATEMENT_TYPE, "signatures": []}
    body = b"".join(map(block, frames)) + bytes(4)
    return MAGIC + block(opening) + body + block(canonical(envelope)) + tail


def files() -> list[tuple[str, str, bytes]]:
    """Makes complete files, for the checks that need no key. Their bodies are not sealed, and nobody signed them."""
    good = file_of()
    other = canonical({**OPENING, "backup_id": "0c" * 16})
    return [
        ("two frames", "ok", good),
        ("one frame", "ok", file_of(frames=(b"abcde",))),
        ("another first line", "MALFORMED", good.replace(b"v1/backup\n", b"v2/backup\n", 1)),
        ("empty", "MALFORMED", b""),
        ("the first line alone", "MALFORMED", MAGIC),
        ("an empty opening", "TOO_LARGE", MAGIC + bytes(4)),
        ("an opening too large", "TOO_LARGE", MAGIC + b"\xff" * 4),
        ("a frame too large", "TOO_LARGE", MAGIC + block(canonical(OPENING)) + ((1 << 20) + 1).to_bytes(4, "big")),
        ("cut in a frame", "MALFORMED", good[: len(MAGIC) + len(block(canonical(OPENING))) + 5]),
        ("no statement", "MALFORMED", good[: good.index(bytes(4) + b"\0\0") + 4]),
        ("cut in the statement", "MALFORMED", good[:-1]),
        ("more behind the statement", "MALFORMED", file_of(tail=b"\0")),
        ("two backups in a row", "MALFORMED", good + good),
        ("another body", "DIGEST", file_of(frames=(b"abcdf",))),
        ("a frame twice", "DIGEST", file_of(frames=(b"abc", b"abc", b"de"))),
        ("a frame less", "DIGEST", file_of(frames=(b"abc",))),
        ("another size of the body", "DIGEST", file_of(body_bytes=6)),
        ("another opening", "DIGEST", file_of(opening_sha256="01" * 32)),
        ("the opening of another backup", "DIGEST", file_of(opening=other)),
        ("the statement of another custodian", "DIGEST", file_of(custodian="de-1")),
        ("the statement of another cluster", "DIGEST", file_of(cluster="prod")),
    ]


def frozen() -> dict[str, Any]:
    """Returns a complete backup. It was made once by keyquorum, because later releases must be able to read it."""
    if BACKUP.exists():
        kept: dict[str, Any] = json.loads(BACKUP.read_text(encoding="utf-8"))["frozen"]
        return kept
    from keyquorum_core.backup.file import BackedEpoch, BackupStatement, BackupWriter
    from keyquorum_core.backup.records import BackupBodyRecord, pack_seeds
    from keyquorum_core.crypto.hpke import RecipientKey
    from keyquorum_core.crypto.signing import Identity

    recipient, sink = RecipientKey.generate(), io.BytesIO()
    writer = BackupWriter(sink, [recipient.public], cluster="demo", custodian="ch-1")
    epoch: dict[str, str | int] = {
        "activated_at": 1_799_999_000, "ceremony_id": "0c" * 16, "ended_at": 0, "epoch": 1, "held": "keystore",
        "key_id": "demo", "retired_at": 0, "state": "active",
    }  # fmt: skip
    records = [
        BackupBodyRecord("file", {"name": "operators"}, b"[]"),
        BackupBodyRecord("epoch", epoch, b"a certificate"),
        BackupBodyRecord("seeds", {"epoch": 1, "key_id": "demo"}, pack_seeds({0: b"\x01" * 32, 2: b"\x02" * 32})),
        BackupBodyRecord("tpm", {"ak": "ab" * 32}, b"where it was"),
    ]
    for each in records:
        writer.add(each)
    digest, size = writer.close_body()
    members = {**STATEMENT, "epochs": (BackedEpoch("demo", 1, "active", "0a" * 32, 2),)}
    members |= {"backup_id": writer.opening.backup_id, "opening_sha256": writer.opening_sha256}
    statement = BackupStatement(**{**members, "body_sha256": digest, "body_bytes": size})
    signer = bytes(range(32)), bytes(range(32, 64))
    writer.finish(statement, Identity.from_seeds(*signer))
    return {
        "backup_id": writer.opening.backup_id,
        "recipient_public": recipient.public.hex(),
        "recipient": recipient.to_seed_bytes().hex(),
        "signer_seeds": [each.hex() for each in signer],
        "records": [[each.kind, dict(each.members), each.data.hex()] for each in records],
        "statement": statement.payload().decode(),
        "file": base64.b64encode(sink.getvalue()).decode(),
    }


def backup_document() -> dict[str, Any]:
    kept = frozen()
    ids = kept["backup_id"].encode(), b"demo", b"ch-1"
    return {
        "about": "Backups of custodians; docs/spec/backup.md",
        "bindings": {
            "key": transcript("keyquorum/v1/backup-key", *ids, bytes.fromhex(kept["recipient_public"])).hex(),
            "body": transcript("keyquorum/v1/backup-body", *ids).hex(),
        },
        "openings": [{"name": n, "expect": e, "payload": p.decode()} for n, e, p in openings()],
        "statements": [
            {"name": n, "expect": e, "payload": p.decode(), "sha256": hashlib.sha256(p).hexdigest()}
            for n, e, p in statements()
        ],
        "bodies": [{"name": n, "expect": e, "body": p.hex()} for n, e, p in bodies()],
        "seeds": [{"name": n, "expect": e, "data": p.hex()} for n, e, p in seed_runs()],
        "files": [{"name": n, "expect": e, "file": base64.b64encode(p).decode()} for n, e, p in files()],
        "frozen": kept,
    }


# -- testimony.json ----------------------------------------------------------------------------------------------------

KNOWN = {"certificate": "0a" * 32, "epoch": 3, "key_id": "demo", "retired_at": 0, "state": "active"}
RETIRED = {**KNOWN, "retired_at": 1_799_999_000, "state": "retired"}
DESTROYED = {**RETIRED, "state": "destroyed"}
SAID: dict[str, Any] = {
    "custodian": "de-1",
    "documents": {"inventory": {"digest": "0e" * 32, "version": 7}},
    "epochs": [KNOWN],
    "ledger": {"log": "0f" * 32, "root": "10" * 32, "size": 20411},
    "nonce": "0d" * 32,
    "restored": False,
    "roster": {"digest": "5e" * 32, "version": 2},
    "subject": "ch-1",
    "time": 1_800_000_002,
}
COMMITTEE = [["ch-1", "CH"], ["de-1", "DE"], ["fr-1", "FR"], ["is-1", "IS"], ["no-1", "NO"]]
OTHERS = ["de-1", "fr-1", "is-1", "no-1"]


def said(custodian: str = "de-1", **changes: object) -> dict[str, Any]:
    return {**copy.deepcopy(SAID), "custodian": custodian, **changes}


SIGNED = [{"epoch": 3, "key_id": "demo"}]


def said_2(custodian: str = "de-1", **changes: object) -> dict[str, Any]:
    """Makes a testimony of the second version, which has the highest signed epoch of each key."""
    return said(custodian, **{"signed": SIGNED, **changes})


def testimonies_2() -> list[tuple[str, str, bytes]]:
    return [
        ("it signed what it holds", "ok", canonical(said_2())),
        ("it signed more than it holds", "ok", canonical(said_2(signed=[{"epoch": 5, "key_id": "demo"}]))),
        ("it knows no key", "ok", canonical(said_2(epochs=[], signed=[]))),
        ("the first version", "MALFORMED", canonical(said())),
        ("a key twice", "MALFORMED", canonical(said_2(signed=SIGNED * 2))),
        ("keys out of order", "MALFORMED", canonical(said_2(signed=[*SIGNED, {"epoch": 3, "key_id": "a"}]))),
        ("epoch 0", "MALFORMED", canonical(said_2(signed=[{"epoch": 0, "key_id": "demo"}]))),
        ("an empty key", "MALFORMED", canonical(said_2(signed=[{"epoch": 3, "key_id": ""}]))),
        ("an unknown member of a number", "MALFORMED", canonical(said_2(signed=[{**SIGNED[0], "more": 1}]))),
        ("an unknown member", "MALFORMED", canonical(said_2(more=1))),
    ]


def testimonies() -> list[tuple[str, str, bytes]]:
    def of_epoch(**changes: object) -> bytes:
        return canonical(said(epochs=[{**KNOWN, **changes}]))

    ledger, document = SAID["ledger"], SAID["documents"]["inventory"]
    return [
        ("it knows everything", "ok", canonical(said())),
        ("retired", "ok", canonical(said(epochs=[RETIRED]))),
        ("destroyed", "ok", canonical(said(epochs=[DESTROYED]))),
        ("it knows nothing", "ok", canonical(said(epochs=[], documents={}, ledger={"log": "", "root": "", "size": 0}))),
        ("restored itself", "ok", canonical(said(restored=True))),
        ("an epoch twice", "MALFORMED", canonical(said(epochs=[KNOWN, RETIRED]))),
        ("epochs out of order", "MALFORMED", canonical(said(epochs=[{**KNOWN, "epoch": 4}, KNOWN]))),
        ("epoch 0", "MALFORMED", of_epoch(epoch=0)),
        ("an empty certificate", "MALFORMED", of_epoch(certificate="")),
        ("an empty state", "MALFORMED", of_epoch(state="")),
        ("no such state", "MALFORMED", of_epoch(state="asleep")),
        ("retired at no time", "MALFORMED", of_epoch(state="retired")),
        ("active since it was retired", "MALFORMED", of_epoch(retired_at=5)),
        ("an empty nonce", "MALFORMED", canonical(said(nonce=""))),
        ("a short nonce", "MALFORMED", canonical(said(nonce="0d" * 31))),
        ("an empty author", "MALFORMED", canonical(said(custodian=""))),
        ("an empty subject", "MALFORMED", canonical(said(subject=""))),
        ("an empty digest of a roster", "MALFORMED", canonical(said(roster={"digest": "", "version": 2}))),
        ("roster 0", "MALFORMED", canonical(said(roster={"digest": "5e" * 32, "version": 0}))),
        ("an empty digest of a document", "MALFORMED",
         canonical(said(documents={"inventory": {**document, "digest": ""}}))),
        ("document version 0", "MALFORMED", canonical(said(documents={"inventory": {**document, "version": 0}}))),
        ("more kinds of document than there can be", "MALFORMED",
         canonical(said(documents={f"kind-{number:02}": document for number in range(66)}))),
        ("leaves without a root", "MALFORMED", canonical(said(ledger={**ledger, "root": ""}))),
        ("leaves of no log", "MALFORMED", canonical(said(ledger={**ledger, "log": ""}))),
        ("a root without leaves", "MALFORMED", canonical(said(ledger={**ledger, "size": 0}))),
        ("restored: 0", "MALFORMED", canonical(said(restored=0))),
        ("the second version", "MALFORMED", canonical(said_2())),
        ("an unknown member", "MALFORMED", canonical(said(more=1))),
        ("not canonical", "MALFORMED", canonical(said()).replace(b",", b", ", 1)),
    ]  # fmt: skip


def sufficient() -> list[tuple[str, dict[str, Any], list[str], bool]]:
    """Returns cases: name, quorum rule, custodians that testified, and whether these are enough for ch-1."""
    three, two, four, five = ({"at_least": number} for number in (3, 2, 4, 5))
    home = {"all_of": [{"at_least": 2}, {"include": {"custodian": "de-1"}}]}
    return [
        ("3 of 5: nobody", three, [], False),
        ("3 of 5: three leave one out that knows more", three, OTHERS[:3], False),
        ("3 of 5: all others", three, OTHERS, True),
        ("2 of 5: two", two, OTHERS[:2], False),
        ("2 of 5: three", two, OTHERS[:3], True),
        ("4 of 5: three", four, OTHERS[:3], False),
        ("4 of 5: all others", four, OTHERS, True),
        ("5 of 5: nobody else holds the seed that ch-1 holds", five, OTHERS, False),
        ("de-1 and another: without de-1", home, OTHERS[1:], False),
        ("de-1 and another: with de-1 and half of the others", home, OTHERS[:3], True),
        ("de-1 and another: de-1 and one", home, OTHERS[:2], False),
    ]


def judgements() -> list[dict[str, Any]]:
    """Returns cases of testimonies for ch-1 in COMMITTEE, with the rule 3 of 5, and the expected result.

    ``by`` names the signer. If it is not a custodian, the signature is from an unknown identity. ``without`` names the
    custodians whose testimony the operator gives up.
    """

    def case(name: str, expect: str, given: list[tuple[str, dict[str, Any]]], **more: Any) -> dict[str, Any]:
        payloads = [
            {"by": by, "version": 2 if "signed" in each else 1, "payload": canonical(each).decode()}
            for by, each in given
        ]
        return {"name": name, "expect": expect, "given": payloads, **more}

    def those(*names: str, **changes: object) -> list[tuple[str, dict[str, Any]]]:
        return [(name, said_2(name, **changes)) for name in names]

    ledger, document, roster = SAID["ledger"], SAID["documents"]["inventory"], SAID["roster"]
    three, four = those(*OTHERS[1:]), those(*OTHERS)
    numbers = [{"epoch": 5, "key_id": "demo"}, {"epoch": 2, "key_id": "other"}]
    proof: dict[str, Any] = {
        "testified": OTHERS, "missing": [], "retire": [], "withhold": [], "lacking": [], "signed": {"demo": 3},
    }  # fmt: skip
    return [
        case("nothing newer", "ok", four, proof=proof),
        case("retired since, by the earliest word", "ok",
             [*those("de-1", epochs=[RETIRED]), *those("fr-1", epochs=[{**RETIRED, "retired_at": 1_799_998_000}]),
              *those("is-1", "no-1")],
             proof={**proof, "retire": [["demo", 3, 1_799_998_000]]}),
        case("destroyed, by one's word", "ok", [*those("de-1", epochs=[DESTROYED]), *three],
             proof={**proof, "withhold": [["demo", 3, ["de-1"]]]}),
        case("made since", "ok", [*those("de-1", epochs=[KNOWN, {**KNOWN, "epoch": 4}]), *three],
             proof={**proof, "lacking": [["demo", 4]], "signed": {"demo": 4}}),
        case("made and destroyed since", "ok", [*those("de-1", epochs=[KNOWN, {**DESTROYED, "epoch": 4}]), *three],
             proof={**proof, "signed": {"demo": 4}}),
        case("signed since, by one's word, and never completed", "ok", [*those("de-1", signed=numbers), *three],
             proof={**proof, "signed": {"demo": 5, "other": 2}}),
        case("an epoch number that nobody else is near", "RESTORED",
             [*those("de-1", signed=[{"epoch": 504, "key_id": "demo"}]), *three]),
        case("the highest number that is near enough", "ok",
             [*those("de-1", signed=[{"epoch": 503, "key_id": "demo"}]), *three],
             proof={**proof, "signed": {"demo": 503}}),
        case("no testimony", "RESTORED", []),
        case("three", "RESTORED", three),
        case("three, as the operator approved", "ok", three, without=["de-1"],
             proof={**proof, "testified": OTHERS[1:], "missing": ["de-1"]}),
        case("three, where the operator approved less", "ok", three, without=["de-1", "fr-1"],
             proof={**proof, "testified": OTHERS[1:], "missing": ["de-1"]}),
        case("three, where the operator approved another's absence", "RESTORED", three, without=["fr-1"]),
        case("two, where the operator approved one's absence", "RESTORED", three[1:], without=["de-1"]),
        case("three, and something newer, as the operator approved", "RESTORED",
             [*three[1:], *those("fr-1", ledger={**ledger, "size": 20412})], without=["de-1"]),
        case("all, where the operator approved one's absence", "ok", four, without=["de-1"], proof=proof),
        case("one peer four times", "RESTORED", [four[0]] * 4),
        case("one peer twice, saying different things", "RESTORED",
             [*four, ("fr-1", said_2("fr-1", epochs=[]))]),
        case("all, one of them restored", "RESTORED", [*three, *those("de-1", restored=True)]),
        case("all, one of them restored, as the operator approved", "ok",
             [*three, *those("de-1", restored=True, epochs=[DESTROYED])], without=["de-1"],
             proof={**proof, "missing": ["de-1"], "withhold": [["demo", 3, ["de-1"]]]}),
        case("all, one of them by an older release", "RESTORED", [*three, ("de-1", said("de-1"))]),
        case("all, one of them under an older roster", "RESTORED",
             [*three, *those("de-1", roster={**roster, "version": 1})]),
        case("the subject for itself", "RESTORED", [*three, ("ch-1", said_2("ch-1"))]),
        case("in a peer's name by the subject's key", "SIGNATURE", [*three, ("ch-1", said_2("de-1"))]),
        case("in a peer's name by another peer's key", "SIGNATURE", [*three, ("fr-1", said_2("de-1"))]),
        case("in a peer's name by the attacker's key", "SIGNATURE", [*three, ("attacker", said_2("de-1"))]),
        case("by somebody who is not in the roster", "UNKNOWN_CUSTODIAN", [*four, ("attacker", said_2("xx-1"))]),
        case("replayed: to another nonce", "RESTORED", [*three, *those("de-1", nonce="0c" * 32)]),
        case("replayed: of an hour ago", "RESTORED", [*three, *those("de-1", time=SAID["time"] - 3600)]),
        case("of a clock an hour ahead", "RESTORED", [*three, *those("de-1", time=SAID["time"] + 3600)]),
        case("replayed: to another custodian", "RESTORED", [*three, *those("de-1", subject="no-1")]),
        case("a newer roster", "RESTORED", [*three, *those("de-1", roster={**roster, "version": 3})]),
        case("another roster of that version", "RESTORED",
             [*three, *those("de-1", roster={**roster, "digest": "5f" * 32})]),
        case("a longer ledger", "RESTORED", [*three, *those("de-1", ledger={**ledger, "size": 20412})]),
        case("another ledger of that size", "RESTORED", [*three, *those("de-1", ledger={**ledger, "root": "11" * 32})]),
        case("another log", "RESTORED", [*three, *those("de-1", ledger={**ledger, "log": "11" * 32})]),
        case("a newer document", "RESTORED",
             [*three, *those("de-1", documents={"inventory": {**document, "version": 8}})]),
        case("another document of that version", "RESTORED",
             [*three, *those("de-1", documents={"inventory": {**document, "digest": "11" * 32}})]),
        case("a document that is not here", "RESTORED", [*three, *those("de-1", documents={"revocations": document})]),
        case("another certificate of an epoch", "RESTORED",
             [*three, *those("de-1", epochs=[{**KNOWN, "certificate": "11" * 32}])]),
        case("destroyed, by another certificate", "RESTORED",
             [*three, *those("de-1", epochs=[{**DESTROYED, "certificate": "11" * 32}])]),
    ]  # fmt: skip


def testimony_document() -> dict[str, Any]:
    return {
        "about": "What peers say to a restored custodian; docs/spec/backup.md, Testimony",
        "committee": COMMITTEE,
        "rule": {"at_least": 3},
        "subject": "ch-1",
        "now": SAID["time"] + 30,
        "nonce": SAID["nonce"],
        "mine": canonical(said_2("ch-1", subject="de-1")).decode(),
        "testimonies": [
            {"name": n, "expect": e, "payload": p.decode(), "sha256": hashlib.sha256(p).hexdigest()}
            for n, e, p in testimonies()
        ],
        "testimonies_2": [
            {"name": n, "expect": e, "payload": p.decode(), "sha256": hashlib.sha256(p).hexdigest()}
            for n, e, p in testimonies_2()
        ],
        "sufficient": [{"name": n, "rule": r, "testified": t, "sufficient": s} for n, r, t, s in sufficient()],
        "judgements": judgements(),
    }


def main() -> int:
    made = {BACKUP: backup_document(), TESTIMONY: testimony_document()}
    rendered = {path: json.dumps(document, indent=1) + "\n" for path, document in made.items()}
    if "--check" in sys.argv[1:]:
        return int(any(path.read_text(encoding="utf-8") != text for path, text in rendered.items()))
    for path, text in rendered.items():
        path.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
