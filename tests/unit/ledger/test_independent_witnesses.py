"""Tests how the coordinator asks independent witnesses (not custodians), and handles any answer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from keyquorum.cluster.ledger.own_witness import OwnWitness, create_witness, open_witness, parse_log_keys
from keyquorum_coordinator.ledger.witnessing import independent_witnesses
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures
from keyquorum_coordinator.ledger.witnessing.independent_witnesses import IndependentWitnesses
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner, SignedCheckpoint
from keyquorum_core.ledger.log_trust import LogTrust
from keyquorum_core.ledger.verifier_keys import VerifierKey
from keyquorum_core.operators.roster_entries import IndependentWitness
from keyquorum_runtime.listeners.witness_http import WitnessListener
from tests.support.ledger import MemoryLog
from tests.support.scenes.witness_scene import QUORUM

SECRET = "only for tests"


class Log:
    """What a sequencer offers, over a log in memory. It publishes ``shown`` leaves of those it has."""

    def __init__(self) -> None:
        self.log = MemoryLog(LogSigner.generate("demo/ledger"), time.time)
        self.log.fill(5)
        self.shown = 5

    async def writable(self) -> None:
        pass

    async def published(self) -> SignedCheckpoint:
        return self.log.checkpoint(self.shown)

    async def reach(self, size: int) -> SignedCheckpoint:
        return self.log.checkpoint()

    async def consistency(self, old: int, new: int) -> tuple[bytes, ...]:
        return self.log.consistency(old, new)


def asking(log: Log, url: str, *keys: VerifierKey) -> IndependentWitnesses:
    witness = IndependentWitness("w1", url, keys)
    trust = LogTrust(log.log.signer.keys, {}, QUORUM, {"w1": keys}, 1)
    return IndependentWitnesses((witness,), cast(Any, log), Cosignatures(trust), interval=60)


@asynccontextmanager
async def serving(folder: Path, log: Log) -> AsyncIterator[tuple[OwnWitness, str]]:
    create_witness(folder, "w1.example", SECRET)
    with open_witness(folder, SECRET, [parse_log_keys(log.log.signer.keys.encode())]) as witness:
        listener = WitnessListener(witness, lambda path, reference, error: print(path, repr(error)))
        address = await listener.start("127.0.0.1:0")
        try:
            yield witness, f"http://{address}"
        finally:
            await listener.stop()


async def ask(witnesses: IndependentWitnesses) -> None:
    await witnesses.ask(witnesses._witnesses[0])


@pytest.mark.slow
async def test_it_finds_out_where_a_witness_is_and_keeps_its_word(tmp_path: Path) -> None:
    log = Log()
    async with serving(tmp_path / "w", log) as (witness, url):
        for more in (0, 0, 7):
            log.log.fill(more)
            log.shown += more
            witnesses = asking(log, url, *witness.witness_key.pair)  # which knows nothing of the last time
            await ask(witnesses)
            found = witnesses._cosignatures.newest["w1"]
            assert found.signed.checkpoint.size == witness.sizes["demo/ledger"] == log.shown
            assert abs(found.time - time.time()) < 30
        log.shown = 9  # another coordinator is ahead of what this one shows
        await ask(asking(log, url, *witness.witness_key.pair))


@pytest.mark.slow
async def test_one_key_of_a_public_witness_is_enough(tmp_path: Path) -> None:
    """Its other lines mean nothing to this log."""
    log = Log()
    async with serving(tmp_path / "w", log) as (witness, url):
        witnesses = asking(log, url, witness.witness_key.ed25519)
        await ask(witnesses)
        (line,) = witnesses._cosignatures.newest["w1"].lines
        assert line.key_id == witness.witness_key.ed25519.key_id


async def refusal(witnesses: IndependentWitnesses) -> KeyquorumError:
    with pytest.raises(KeyquorumError) as caught:
        await ask(witnesses)
    assert not witnesses._cosignatures.newest
    return caught.value


@pytest.mark.slow
async def test_a_witness_with_another_history_or_more_of_it_is_told_from_one_that_fails(tmp_path: Path) -> None:
    log = Log()
    async with serving(tmp_path / "w", log) as (witness, url):
        keys = witness.witness_key.pair
        await ask(asking(log, url, *keys))
        stranger = Cosigner.generate("w1.example").keys
        assert (await refusal(asking(log, url, *stranger))).reason is Reason.SIGNATURE_MISSING
        true = log.log
        log.log = true.fork(4)
        assert (await refusal(asking(log, url, *keys))).reason is Reason.LEDGER_FORK
        log.log, log.shown = true.fork(1), 2
        assert (await refusal(asking(log, url, *keys))).reason is Reason.LEDGER_CONFLICT, "the log was rolled back"
        other = Log()
        assert (await refusal(asking(other, url, *keys))).reason is Reason.LEDGER_ORIGIN, "the same origin, other keys"


Answer = Callable[[asyncio.StreamWriter], Awaitable[None]]


@asynccontextmanager
async def answering(answer: Answer) -> AsyncIterator[str]:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        try:
            await answer(writer)
        except OSError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/prefix"


def says(*pieces: bytes, pause: float = 0.0) -> Answer:
    async def answer(writer: asyncio.StreamWriter) -> None:
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(pause)

    return answer


def http(status: int, body: bytes, kind: str = "text/plain") -> bytes:
    return f"HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (says(http(200, b"")), Reason.MALFORMED),
        (says(http(200, b"no signature line\n")), Reason.MALFORMED),
        (says(http(409, b"5\n")), Reason.MALFORMED),
        (says(http(409, b"05\n", "text/x.tlog.size")), Reason.MALFORMED),
        (says(http(409, b"3\n", "text/x.tlog.size; charset=utf-8")), Reason.LEDGER_CONFLICT),
        (says(http(301, b"")), Reason.UNAVAILABLE),
        (says(http(429, b"later")), Reason.UNAVAILABLE),
        (says(http(500, b"")), Reason.UNAVAILABLE),
        (says(b"nonsense\r\n\r\n"), Reason.UNAVAILABLE),
        (says(), Reason.UNAVAILABLE),
        (says(http(200, b"x" * 200_000)), Reason.UNAVAILABLE),
        (says(*[b"HTTP/1.1 200 X\r\n"] + [b"A: b\r\n"] * 20, pause=0.1), Reason.TIMEOUT),
    ],
)
async def test_whatever_a_witness_answers_it_is_one_refusal(
    answer: Answer, reason: Reason, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(independent_witnesses, "_SECONDS", 1.0)
    async with answering(answer) as url:
        assert (await refusal(asking(Log(), url, *Cosigner.generate("w1.example").keys))).reason is reason


async def test_a_witness_that_hangs_up_is_a_problem_that_others_see() -> None:
    async with answering(says()) as url:
        witnesses = asking(Log(), url, *Cosigner.generate("w1.example").keys)
        running = asyncio.create_task(witnesses.run())
        async with asyncio.timeout(30):
            while not witnesses.states["w1"].problem:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        running.cancel()
    assert witnesses.states["w1"].problem.startswith("UNAVAILABLE")


async def test_a_witness_is_asked_again_after_a_false_size():
    answers = [http(500, b""), http(409, b"999999\n", "text/x.tlog.size")]
    async with answering(lambda writer: says(answers.pop())(writer)) as url:
        witnesses = asking(Log(), url, *Cosigner.generate("w1.example").keys)
        assert [(await refusal(witnesses)).reason for _ in range(2)] == [Reason.LEDGER_CONFLICT, Reason.UNAVAILABLE]
