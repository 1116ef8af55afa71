"""Fuzz targets for what a recovery without a cluster reads."""

import io

import pyarrow as pa

from keyquorum.addons.prepare.string_stream import read_batches
from keyquorum.addons.recovery.age_file import AgeHeader
from keyquorum.addons.recovery.derived import locked_key
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.recovery.answer import AnswerHead, RecoveryAnswer
from keyquorum_core.recovery.file import pack, unpack
from keyquorum_core.recovery.items import decode_item
from keyquorum_core.recovery.request import RecoveryRequest
from scripts.vectors.owners.make_recovery_vectors import ONE_TIME_KEY, answer, request_file
from tests.fuzz.small_secrets import stanza
from tests.fuzz.target import Target
from tests.support.restores.age_files import age_file
from tests.support.samples.preparing import arrow_stream


def _head():
    return unpack("answer", answer("ch-1"))[0]


def _share(head, plaintext):
    """Anyone can seal a share to the one-time key, under any head."""
    sealed = seal(ONE_TIME_KEY.public, plaintext, AnswerHead.parse(head).info(0))
    return RecoveryAnswer(pack("answer", head, [sealed] * 3), RecoveryRequest.open(request_file())).share(
        0, ONE_TIME_KEY
    )


_SHARE = b"\0" + b"".join(index.to_bytes(4, "big") + bytes(32) for index in (1, 2))

RECOVERY = (
    Target("recovery-request", RecoveryRequest.open, lambda: [request_file()], 1 << 16, examples=20),
    Target("recovery-item", decode_item, lambda: unpack("request", request_file())[1], 1 << 15),
    Target("recovery-answer", lambda data: _share(data, _SHARE), lambda: [_head()], examples=20),
    Target("recovery-share", lambda data: _share(_head(), data), lambda: [_SHARE, b"\xffwhy"], examples=20),
    Target("derived-key", lambda data: locked_key(data.decode("latin-1")), lambda: [b"demo:1:data:disk"]),
    Target("age-file", lambda data: AgeHeader.read(io.BytesIO(data)), lambda: [age_file(stanza(), b"text")]),
    Target(
        "mapping-stream",
        lambda data: list(read_batches(io.BytesIO(data).read, ("token", "value"))),
        lambda: [arrow_stream(pa.record_batch({"token": ["1f", "2e"], "value": ["Zoë", ""]}))],
    ),
)
