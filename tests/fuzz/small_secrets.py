"""Fuzz targets for small ciphertexts, the stock of slots, and what the plugin for age reads."""

import io
import tempfile
from functools import cache
from pathlib import Path

from keyquorum.cluster.files.key_agent import wire
from keyquorum.secrets.age import bech32
from keyquorum.secrets.age.plugin import AgeConversation, identity_of, unwrap
from keyquorum.secrets.age.recipient import FILE_TYPE, RecipientFile
from keyquorum.secrets.age.stanza import Stanza
from keyquorum.secrets.reserve import SlotReserve
from keyquorum.secrets.reserve_marks import read_marks
from keyquorum_core.datasets.header import DataSetDescription, SealedBodyKey
from keyquorum_core.release.ciphertext import Header
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.reserve_copy import ReserveCopy
from keyquorum_core.release.slots import decode_columns
from scripts.vectors.owners.make_small_vectors import ALICE, REQUEST, ciphertexts
from tests.fuzz.target import Target


@cache
def stanza():
    return Stanza(
        DataSetDescription("demo", "alice", ALICE.public, "age", "research"),
        SealedBodyKey("demo", 1, 2, bytes(48), bytes(80)),
    )


def from_age(*stanzas):
    """What age sends to decrypt a file with these stanzas."""
    age = AgeConversation(io.BytesIO(), sent := io.BytesIO())
    age.send("add-identity", identity_of("profile"))
    for each in stanzas:
        age.send("recipient-stanza", 0, *each.arguments, body=each.body)
    age.send("done")
    age.send("ok")
    return sent.getvalue()


def _stock(data):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "slots.sqlite").write_bytes(data)
        stock = SlotReserve(Path(folder), REQUEST.scope, 1, bytes(32))
        stock.take(stock.offer(3, lambda _: 0))


SMALL_SECRETS = (
    Target("keeper-message", wire.decode, lambda: [wire.encode(b"open", b"suite", b"", b"info")]),
    Target("small-ciphertext", Header.parse, lambda: [bytes.fromhex(each["ciphertext"]) for each in ciphertexts()]),
    Target("slot-request", lambda data: KeyRequest.parse(data).slot_ids(), lambda: [REQUEST.payload()]),
    Target("slot-share", lambda data: decode_columns(data, (0, 2), 2), lambda: [bytes(128)]),
    Target("stock-copy", ReserveCopy.parse, lambda: [ReserveCopy("0" * 64, bytes(40)).payload()]),
    Target("slot-marks", read_marks, lambda: [bytes(40)]),
    Target("slot-stock", _stock, lambda: [bytes(80)], examples=20),
    Target(
        "bech32", lambda data: bech32.decode("a", data.decode("latin-1")), lambda: [bech32.encode("a", b"x").encode()]
    ),
    Target(
        "age-recipient",
        RecipientFile.parse,
        lambda: [RecipientFile(FILE_TYPE, "alice", ALICE.public, "research", "", 1, b"key").payload()],
    ),
    Target("age-stanza", lambda data: Stanza.parse(stanza().arguments, data), lambda: [stanza().body]),
    Target(
        "age-messages",
        lambda data: unwrap(AgeConversation(io.BytesIO(data), io.BytesIO()), lambda profile, stanza: bytes(16)),
        lambda: [from_age(stanza())],
    ),
)
