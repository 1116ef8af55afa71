"""Writes docs/spec/vectors/recovery.json."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from types import SimpleNamespace

from keyquorum_core import derivation
from keyquorum_core.crypto.signing import sign
from keyquorum_core.datasets.header import DataSetDescription, make_header
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.recovery.answer import EpochSeeds, RecoveryShare, write_answer
from keyquorum_core.recovery.file import pack, unpack
from keyquorum_core.recovery.items import NamedKey, SealedKey, SlotItem
from keyquorum_core.recovery.request import REQUEST_TYPE, RecoveryRequest, write_request
from scripts.vectors.vector_files import NOW, Vector, b64, fixed, flip, identity, recipient, splice, write

SUITE = "MLKEM768_X25519"
ALICE = identity("alice")
ONE_TIME_KEY = recipient("one-time key", SUITE)
QUORUM = Quorum({"at_least": 2}, [Custodian(name, name[:2].upper()) for name in ("ch-1", "de-1", "is-1")])
SEEDS = {index: fixed(f"seed {index}") for index in range(3)}
BODY_KEY = fixed("body key")


@cache
def request_file() -> bytes:
    pairs = seed_keys(SUITE, derivation.contributions(SEEDS, sealing_context("demo", 1, SUITE)))
    to = SimpleNamespace(key_id="demo", epoch=1, publics=[pair.public for pair in pairs.values()])
    header = make_header(DataSetDescription("demo", "alice", ALICE.public, "cohort", "research"), BODY_KEY, to, ALICE)  # type: ignore[arg-type]
    items = (
        NamedKey("demo", 1, "data", "files"),
        SlotItem("demo", 2, "billing", "research", "", fixed("slot", 24)),
        SealedKey(header),
    )
    return write_request("alice", ALICE, ONE_TIME_KEY.public, items)[1]


def answer(custodian: str, *, lying: bool = False, refusing: bool = False, owner: str = "alice") -> bytes:
    request = RecoveryRequest.open(request_file())
    seeds = EpochSeeds({index: SEEDS[index] for index in QUORUM.indices_of(custodian)}, QUORUM, SUITE)
    shares = [seeds.share(item, "alice") for item in request.items]
    if lying:
        shares = [RecoveryShare(QUORUM, dict.fromkeys(share.values, fixed("lie"))) for share in shares]
    given = ["REVOKED: no"] * len(shares) if refusing else shares
    cover = replace(request.cover, owner=owner)
    return write_answer(cover, given, cluster="demo", custodian=custodian, backed_up_at=NOW)


def requests() -> list[Vector]:
    good = request_file()
    cover = RecoveryRequest.open(good).cover
    envelope, items = unpack("request", good)

    def bad(name: str, file: bytes, expect: str) -> Vector:
        return {"name": name, "operation": "request", "file": splice("request", good, file), "expect": expect}

    stranger = sign(identity("mallory"), REQUEST_TYPE, cover.payload())
    return [
        {"name": "request", "operation": "request", "file": b64(good), "digest": cover.digest, "expect": "ok"},
        bad("other-role", good.replace(b"request\n", b"answer\n", 1), "MALFORMED"),
        bad("cut", good[:-1], "MALFORMED"),
        bad("extended", good + b"\0", "MALFORMED"),
        bad("item-left-out", pack("request", envelope, items[:-1]), "DIGEST"),
        bad("item-added", pack("request", envelope, [*items, items[0]]), "DIGEST"),
        bad("item-changed", good.replace(b'"name":"files"', b'"name":"other"'), "DIGEST"),
        bad("other-signer", pack("request", stranger, items), "SIGNATURE"),
    ]


def combinations() -> list[Vector]:
    def case(name: str, expect: str, *answers: bytes) -> Vector:
        return {"name": name, "operation": "combine", "answers": list(map(b64, answers)), "expect": expect}

    first = answer("ch-1")
    second = answer("de-1")
    liar = answer("is-1", lying=True)
    return [
        case("quorum", "ok", first, second),
        case("quorum-and-liar", "ok", liar, first, second),
        case("same-custodian-twice", "NO_QUORUM", first, first),
        case("refusal", "NO_QUORUM", first, answer("de-1", refusing=True)),
        case("changed-head", "NO_QUORUM", first, second.replace(b'"cluster":"demo"', b'"cluster":"dem0"')),
        case("changed-share", "NO_QUORUM", first, flip(second, len(second) - 1)),
        case("liar-in-the-quorum", "BLAME", first, liar),
        case("cut-answer", "MALFORMED", second[:-1]),
        case("other-request", "DIGEST", answer("de-1", owner="bob")),
    ]


def main() -> None:
    contexts = [item.context("alice") for item in RecoveryRequest.open(request_file()).items[:2]]
    roots = [derivation.root(derivation.contributions(SEEDS, context), context) for context in contexts]
    write(
        "recovery",
        "Requests and answers of a recovery without a cluster (recovery.md). Keys, checks and seeds are in hex.",
        [*requests(), *combinations()],
        seeds=[seed.hex() for seed in SEEDS.values()],
        one_time_key=b64(ONE_TIME_KEY.to_seed_bytes()),
        keys=[key.hex() for key in (*roots, BODY_KEY)],
        checks=[*(derivation.key_check(*pair).hex() for pair in zip(roots, contexts, strict=True)), ""],
    )


if __name__ == "__main__":
    main()
