"""A real custodian that falsifies its answers, and a real coordinator for which that custodian is the nearest.

Each runs in its own process. The test directs both through the files of a :class:`Script`.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import grpc

import keyquorum_coordinator.cli
import keyquorum_custodian.cli
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.keys import seeds
from keyquorum_custodian.release.windows import Windows
from keyquorum_local.cluster import Cluster
from keyquorum_runtime.rpc.guard import RpcGuard
from tests.support.lies.custodian.forgeries import Forger, false_values

LIAR = "ch-1"
"""It is also the first in the roster and in the alphabet."""
REHEARSAL = "rehearsal"
"""In place of a lie: the custodian is honest, and notes each lie that it could have told."""
_HEAD_START = 0.25  # seconds; with some lies, the coordinator never sees an answer


class Script:
    """The lie that the custodian must tell, and the lies that it has told."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def cast(self, cluster: Cluster) -> None:
        """Give the liar and the coordinator their parts."""
        self._write(0, "")
        for process, part in ((cluster.custodians[LIAR], "run_liar"), (cluster.coordinator, "run_coordinator")):
            code = f"from {__name__} import {part}; {part}({str(self._folder)!r})"
            process.command[:1] = sys.executable, "-c", code

    def read(self) -> tuple[int, str]:
        """The number of the present turn, and its lie. That is empty while the custodian is honest."""
        return tuple(json.loads((self._folder / "turn").read_text()))

    def _write(self, turn: int, lie: str) -> None:
        (self._folder / "next").write_text(json.dumps([turn, lie]))
        (self._folder / "next").replace(self._folder / "turn")

    def begin(self, lie: str) -> None:
        """Returns when the coordinator has probed the custodian. Without a lie, it must also have a stream again."""
        turn, end = self.read()[0] + 1, time.monotonic() + 60
        (self._folder / "told").write_text("")
        self._write(turn, lie)
        while not self.probed(turn).exists():
            assert time.monotonic() < end, "the coordinator does not return to the custodian"
            time.sleep(0.005)
        self.probed(turn).unlink()

    def probed(self, turn: int) -> Path:
        return self._folder / f"probed-{turn}"

    def note(self, *lies: str) -> None:
        with (self._folder / "told").open("ab", buffering=0) as file:
            file.write("".join(f"{each}\n" for each in lies).encode())

    def told(self) -> list[str]:
        return sorted(set((self._folder / "told").read_text().split("\n")[:-1]))


def _around(owner: object, name: str, wrapper: Callable) -> None:
    """Replace a function with ``wrapper``, which gets the real one as its first argument."""
    real = getattr(owner, name)
    setattr(owner, name, lambda *given, **named: wrapper(real, *given, **named))


class _LyingCustodian:
    """It performs each call honestly, and then changes the answer."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._oldest = {}

    def learn_identity(self, real, windows, cluster, name, identity, clock):
        self._forger = Forger(identity)
        real(windows, cluster, name, identity, clock)

    def seal(self, real, recipient, share, info):
        """A false share gets a right seal and a right signature."""
        false = false_values(share) | {
            "replayed": self._oldest.setdefault(len(share), share),
            "with the shortest lease": bytes([0, 0, 0, 2, 0, 0, 0, 1]) + share[8:],
            "with the longest lease": b"\xff" * 8 + share[8:],
            "with a false end": share[:-1] + bytes([share[-1] ^ 1]),
        }
        forms = ((f" {how}", partial(bytes, each)) for how, each in false.items())
        return real(recipient, self._choose("plaintext", forms, share), info)

    def handler(self, real, guard, method, handler):
        honest, rpc = real(guard, method, handler), method.rpartition(".")[2]

        async def single(request, context):
            answer = await (honest.unary_unary or honest.stream_unary)(request, context)
            return await self._falsified(rpc, answer, context)

        async def stream(request, context):
            async def write(answer):
                for each in getattr(answer, "group", None) or [answer]:
                    await context.write(await self._falsified(rpc, each, context))

            async for answer in (honest.stream_stream or honest.unary_stream)(request, _Writing(context, write)):
                await write(answer)

        shape = "_".join(
            "stream" if each else "unary" for each in (honest.request_streaming, honest.response_streaming)
        )
        make = getattr(grpc, f"{shape}_rpc_method_handler")
        return make(stream if honest.response_streaming else single, honest.request_deserializer)

    async def _falsified(self, rpc, answer, context) -> bytes:
        # One stream has several kinds of answers. A lie in one kind must not keep the liar from telling the others.
        kind = ":".join([rpc, *filter(None, (answer.WhichOneof(each.name) for each in answer.DESCRIPTOR.oneofs))])
        false = self._choose(kind, self._forger.false_answers(answer, self._oldest.setdefault(kind, answer)), answer)
        if isinstance(false, grpc.Status):
            await context.abort(false.code, false.details, false.trailing_metadata)
        return false if isinstance(false, bytes) else false.SerializeToString()

    def _choose(self, kind, forms, truth):
        _, lie = self._script.read()
        if lie == REHEARSAL:
            self._script.note(*(kind + name for name, _ in forms))
        elif lie.startswith(kind):
            for name, make in forms:
                if kind + name == lie:
                    false = make()
                    self._script.note(lie)
                    return false
        return truth


class _Writing:
    """The context of a call, with another ``write``."""

    def __init__(self, context, write) -> None:
        self._context, self.write = context, write

    def __getattr__(self, name):
        return getattr(self._context, name)


class _NearestLiar:
    """Changes only the timing in the coordinator: it asks the liar first, and honest answers wait for the liar's."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._calls = Counter()
        self._in_order = asyncio.Lock()

    def start(self, real, link):
        real(link)
        if link.id == LIAR:
            self._liar = link
            link._spawn(self._probe_in_each_turn(link))

    async def _probe_in_each_turn(self, link):
        """By itself, the coordinator would probe after ten seconds, and avoid a former liar for up to thirty."""
        done = 0
        while True:
            await asyncio.sleep(0.01)
            turn, lie = self._script.read()
            if turn == done:
                continue
            for _ in range(2):  # the first call may join a probe of the last turn
                link.listed.keys_digest = ""
                with suppress(KeyquorumError):
                    await link.probe()
            link.heard()
            if lie or link.connected:
                link.circuit.succeeded()
                self._script.probed(done := turn).touch()

    def ranked(self, real, fanout):
        return sorted(real(fanout), key=lambda link: link.id != LIAR)

    def answer(self, real, link, answer):
        if link.id == LIAR:
            real(link, answer)
            return
        awaited = {name: each.sent_at for name, each in self._liar._pending.items()}
        young = {name for name, sent_at in awaited.items() if time.monotonic() - sent_at < _HEAD_START}

        async def later(end):
            async with self._in_order:
                await _wait_while(lambda: young & self._liar._pending.keys(), end)
                real(link, answer)

        link._spawn(later(time.monotonic() + _HEAD_START))

    def channel(self, real, link):
        channel = real(link)

        def unary_unary(rpc, *given, **named):
            method = channel.unary_unary(rpc, *given, **named)
            return lambda *given, **named: asyncio.ensure_future(
                self._call(link, rpc, partial(method, *given, **named))
            )

        others = {name: getattr(channel, name, None) for name in ("unary_stream", "stream_unary", "stream_stream")}
        return SimpleNamespace(unary_unary=unary_unary, **others)

    async def _call(self, link, rpc, call):
        self._calls[link.id, rpc] += 1
        try:
            answer = await call()
        finally:
            self._calls[link.id, rpc] -= 1
        if link.id != LIAR:
            await _wait_while(lambda: self._calls[LIAR, rpc], time.monotonic() + _HEAD_START)
        return answer


async def _wait_while(condition: Callable[[], object], end: float) -> None:
    while condition() and time.monotonic() < end:  # noqa: ASYNC110
        await asyncio.sleep(0.002)


def run_liar(folder: str) -> None:
    liar = _LyingCustodian(Script(Path(folder)))
    _around(Windows, "__init__", liar.learn_identity)
    _around(seeds, "seal", liar.seal)
    _around(RpcGuard, "_guarded", liar.handler)
    keyquorum_custodian.cli.main()


def run_coordinator(folder: str) -> None:
    network = _NearestLiar(Script(Path(folder)))
    _around(CustodianLink, "start", network.start)
    _around(CustodianLink, "_answer", network.answer)
    _around(Fanout, "ranked", network.ranked)
    CustodianLink.channel = property(partial(network.channel, CustodianLink.channel.fget))
    keyquorum_coordinator.cli.app(sys.argv[1:])
