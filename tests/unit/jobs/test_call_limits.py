"""The size limit of an executor's answers, at the job and at the caller."""

import asyncio
import contextlib
import io
import os
from types import SimpleNamespace

import pytest

from keyquorum.executor import relay, serving
from keyquorum.executor.frames import FrameExchange, JobProcessState
from keyquorum.executor.samples import DrawnSamples
from keyquorum_core.errors import MalformedError


def test_a_return_value_beyond_the_limit_becomes_an_error(monkeypatch):
    monkeypatch.setattr(serving, "MAX_BYTES", 1000)
    assert serving._value_frames(bytes(900))
    with pytest.raises(OverflowError, match="the limit is 1000"):
        serving._value_frames(bytes(1001))


@pytest.mark.parametrize("step", [1, 7, 26, 1000])
def test_the_relay_finds_the_frames_wherever_the_stream_is_cut(step):
    sent = [serving.HEADER.pack(1, size, size, 0) + os.urandom(size) for size in (0, 60, 1, 0, 25)]
    stream, received = b"".join(sent), []
    source, sink = os.pipe()
    os.set_blocking(source, False)
    frames = relay._Frames(source)
    for start in range(0, len(stream), step):
        os.write(sink, stream[start : start + step])
        with contextlib.suppress(BlockingIOError):
            while True:
                received += frames.read()
    os.close(source)
    os.close(sink)
    assert [b"".join(frame.pieces) for frame in received] == sent


def test_the_arrays_of_one_answer_share_the_limit(monkeypatch):
    monkeypatch.setattr(serving, "MAX_BYTES", 6 << 20)
    sent = io.BytesIO(2 * (serving.HEADER.pack(serving.FrameKind.BUFFER, 1, 4 << 20, 0) + bytes(4 << 20)))

    async def receive():
        return sent.read(1 << 16)

    job = JobProcessState(DrawnSamples(), allow_pickle=False, show_output=False)
    with pytest.raises(MalformedError, match="invalid answer"):
        asyncio.run(FrameExchange(SimpleNamespace(receive=receive), job)._next_answer())


def test_an_answer_that_claims_more_than_the_limit_is_refused_before_it_is_read():
    sent = io.BytesIO(serving.HEADER.pack(serving.FrameKind.VALUE, 1, (1 << 30) + 1, 0) + b"content")

    async def receive():
        return sent.read(1)

    job = JobProcessState(DrawnSamples(), allow_pickle=False, show_output=False)
    with pytest.raises(MalformedError, match="invalid answer"):
        asyncio.run(FrameExchange(SimpleNamespace(receive=receive), job)._read_frame())
    assert sent.read() == b"content"
