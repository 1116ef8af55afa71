"""The size limit of an executor's answers, at the job and at the caller."""

import asyncio
import io
from types import SimpleNamespace

import pytest

from keyquorum.calls import serving
from keyquorum.calls.frames import Conversation
from keyquorum_core.errors import MalformedError


def test_a_return_value_beyond_the_limit_becomes_an_error(monkeypatch):
    monkeypatch.setattr(serving, "MAX_BYTES", 1000)
    monkeypatch.setattr(serving, "load_call", lambda content: (bytes, (int(content),), {}))
    assert serving._answer(b"900")[0] == serving.VALUE
    kind, (described,) = serving._answer(b"1001")
    assert kind == serving.ERROR
    assert b"OverflowError" in described
    assert b"the limit is 1000" in described


def test_an_answer_that_claims_more_than_the_limit_is_refused_before_it_is_read():
    sent = io.BytesIO(serving.HEADER.pack(serving.VALUE, (1 << 30) + 1, 0) + b"content")

    async def receive():
        return sent.read(1)

    with pytest.raises(MalformedError, match="invalid answer"):
        asyncio.run(Conversation(SimpleNamespace(receive=receive), allow_pickle=False)._read_frame())
    assert sent.read() == b"content"
