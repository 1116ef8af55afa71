"""A coordinator cannot keep a monitor silent, and every release can be proved."""

import asyncio
import time
from contextlib import suppress
from functools import cache
from hashlib import sha256

import pytest

from keyquorum.addons.audit.watch import Monitor, Watching
from keyquorum.addons.audit.watch_state import WatchState
from keyquorum.cli import run
from keyquorum.cluster.ledger.http import HttpSource
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.ledger.tiles import encode_bundle
from tests.support.logs.monitors import AHEAD, BEHIND, EARLIER, JOB, WATCH, release
from tests.support.scenes.auditing import desk
from tests.support.scenes.ledger_world import TestLog, serve

pytestmark = pytest.mark.slow


class Endless:
    """A log's files, and those of a valid tree that continues it with 2**40 equal leaves."""

    def __init__(self, log):
        self.log, self.node = log, cache(self.node)

    def leaf(self, index):
        return self.log.leaves[index] if index < self.log.size else b"x"

    def node(self, level, index):
        if index > self.log.size:
            return self.node(level, self.log.size)
        if not level:
            return leaf_hash(self.leaf(index))
        return sha256(b"\1" + self.node(level - 1, 2 * index) + self.node(level - 1, 2 * index + 1)).digest()

    def get(self, path):
        if path in self.log.files or not path.startswith("tile/"):
            return self.log.files.get(path)
        time.sleep(0.2)
        name, _, width = path.partition(".p/")
        _, level, *digits = name.replace("x", "").split("/")
        indexes = [256 * int("".join(digits)) + each for each in range(int(width or 256))]
        if level == "entries":
            return encode_bundle(list(map(self.leaf, indexes)))
        return b"".join(self.node(8 * int(level), each) for each in indexes)


async def alarms(at, files, *, until=None, max_age=3600):
    """Those of a monitor's first round, or of all rounds until it raises the alarm ``until``."""
    raised, state = set(), WatchState(at.folder / "state", at.folder / "evidence")

    def report(event):
        if event.alarm:
            raised.add(str(event.kind))
            if str(event.kind) == until and not limit.expired():  # a round may never end
                limit.reschedule(0)

    with serve(files) as server, suppress(TimeoutError):
        source = HttpSource(server.url)
        monitor = Monitor(source, lambda: at.world.trust, state, Watching({"demo"}, max_age, 0, 86400))
        try:
            async with asyncio.timeout(20) as limit:
                await monitor.round(report)
                while until:
                    await asyncio.sleep(0.2)
                    await monitor.round(report)
        finally:
            await source.close()
    return raised


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("by", "expected"), [((), "release"), ((AHEAD,), "stalled")], ids=["alone", "with a liar"])
async def test_an_endless_log_does_not_silence_the_monitor(tmp_path, by, expected):
    """For almost a day, the coordinator has shown only a quorum's cosignatures."""
    at = desk(tmp_path, EARLIER)
    at.log.files[f"cosigned/{AHEAD}"] = at.log.checkpoint(int(time.time()) - 86400 + 3)
    at.publish(by=BEHIND)
    assert not await alarms(at, at.log.files)
    await asyncio.sleep(3)
    at.publish([release()], by=BEHIND)
    files = Endless(at.log)
    at.log.files[f"cosigned/{AHEAD}"] = at.world.cosigned(2**40, files.node(40, 0), int(time.time()), by)
    assert expected in await alarms(at, files, until=expected, max_age=3)


async def test_a_new_monitor_that_never_reads_the_log_raises_an_alarm(tmp_path):
    assert await alarms(desk(tmp_path, EARLIER), {}, until="stalled", max_age=1) == {"stalled"}


@pytest.mark.parametrize(
    "more",
    [{"data": ("d" * 64,)}, {"egress": ("*",)}, {"ranks": tuple(f"{n:064x}" for n in range(64))}],
    ids=lambda more: next(iter(more)),
)
def test_every_form_of_a_release_gets_a_proof(tmp_path, more):
    at = desk(tmp_path, [release(**more)])
    assert run(["ledger", "prove", JOB, "--out", str(tmp_path / "out"), *at.offline]) == 0


def longer_log(at, leaf):
    other = TestLog(at.world, [*EARLIER, leaf])
    at.log.files |= {path: data for path, data in other.files.items() if path.startswith("tile")}
    return other


def test_the_monitor_notices_that_a_longer_log_which_it_has_read_is_replaced(tmp_path):
    at = desk(tmp_path, EARLIER)
    watch = [*WATCH, str(tmp_path / "state"), *at.offline]
    deciders = "ch-1", "de-1", "is-1", AHEAD  # the first two are corrupt
    at.log.files[f"cosigned/{AHEAD}"] = longer_log(at, b"one").checkpoint(int(time.time()), deciders)
    at.publish(by=BEHIND)
    assert run(watch) == 0
    at.publish([b"another"], by=BEHIND)
    assert run(watch) == 1


def test_the_evidence_of_a_fork_has_the_checkpoint_that_contradicts(tmp_path):
    at = desk(tmp_path, EARLIER)
    watch = [*WATCH, str(tmp_path / "state"), *at.offline]
    at.publish(by=BEHIND)
    run(watch)
    at.log.files[f"cosigned/{AHEAD}"] = fork = longer_log(at, b"one").checkpoint(int(time.time()), [AHEAD])
    at.publish([b"another"], by=BEHIND)
    assert run(watch) == 1
    assert fork in [each.read_bytes() for each in tmp_path.glob("state.evidence/*/*.checkpoint")]
