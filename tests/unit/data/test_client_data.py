"""Tests files under a data key: which key is requested, the effect of epoch states, and no partial results."""

from __future__ import annotations

import asyncio
import io
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import keyquorum
from keyquorum.aio import AsyncClient
from keyquorum.cli import run
from keyquorum.cluster.progress import Progress, Stage
from keyquorum.data.file import DataFile
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.data_file import PREAMBLE_BYTES
from keyquorum_core.release.key_request import peek_request
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.client_world import PASSPHRASE, FakeCustodian, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving, unreachable
from tests.support.samples.data_files import data_key

pytestmark = pytest.mark.slow


class Rotating(FakeCoordinator):
    """Its key ``demo`` may have further epochs, and states by epoch."""

    def __init__(self) -> None:
        super().__init__(the_world().honest())
        self.states = {1: "active"}
        self.made: dict[int, bytes] = {1: self.certificates["demo"]}

    def rotate(self) -> None:
        newest = max(self.states)
        self.states[newest] = "retired"
        self.states[newest + 1] = "active"
        self.made[newest + 1] = self.world.certify(self.world.plan("demo", epoch=newest + 1, certificate="ab" * 32))

    def message(self, epoch: int) -> pb.Key:
        retired = 1_800_000_000 if self.states[epoch] != "active" else 0
        certificate = self.made[epoch]
        return pb.Key(key_id="demo", epoch=epoch, state=self.states[epoch], certificate=certificate, retired_at=retired)

    def committed_epochs(self) -> list[pb.Key]:
        return [self.message(epoch) for epoch in sorted(self.states)]

    def key_message(self, key_id: str, epoch: int = 0) -> pb.Key:
        if epoch and epoch not in self.states:
            known = ", ".join(map(str, sorted(self.states, reverse=True)))
            raise StateError(Reason.EPOCH, f"key {key_id} has no such epoch", expected=known, actual=epoch)
        return self.message(epoch or max(self.states))

    async def ListEpochs(self, request: pb.GetKeyRequest, context: Any) -> pb.ListKeysResponse:
        return pb.ListKeysResponse(keys=[self.message(epoch) for epoch in sorted(self.states, reverse=True)])


@pytest.fixture
def coordinator() -> Rotating:
    return Rotating()


@asynccontextmanager
async def connected(coordinator: Rotating, folder: Path) -> AsyncIterator[AsyncClient]:
    async with serving(coordinator) as address:
        profile = coordinator.world.write_profile(folder / "profile", address)
        async with keyquorum.aio.connect(profile, passphrase=PASSPHRASE, confirm_grace=0.2) as client:
            yield client


async def encrypt(client: AsyncClient, source: Path | io.BytesIO, sink: Path, **options: Any) -> DataFile:
    return await client.encrypt("demo", source, sink, classification="personal", data_key=True, **options)


async def test_encrypt_rotate_rewrap_decrypt(coordinator: Rotating, tmp_path: Path) -> None:
    source, sealed = tmp_path / "in", tmp_path / "sealed"
    source.write_bytes(b"a very private record" * 1000)
    async with connected(coordinator, tmp_path) as client:
        made = await encrypt(client, source, sealed, name="cohort")
        assert (made.header.epoch, made.header.name, made.header.owner, made.rewrap_before) == (1, "cohort", "alice", 0)
        coordinator.rotate()
        old = await client.decrypt(sealed, tmp_path / "one")
        assert old.rewrap_before == 0, "the key has no schedule"
        stages: list[Progress] = []
        moved = await client.rewrap(sealed, progress=stages.append)
        assert (moved.header.epoch, moved.header.file_id, moved.rewrap_before) == (2, made.header.file_id, 0)
        assert {each.stage for each in stages} == {Stage.OPEN, Stage.REWRAP}
        before, asked = sealed.read_bytes(), len(coordinator.seen)
        assert (await client.rewrap(sealed)).header.epoch == 2
        assert (sealed.read_bytes(), len(coordinator.seen)) == (before, asked)
        coordinator.states[1] = "destroyed"
        found = await client.decrypt(sealed, tmp_path / "two")
        streamed = io.BytesIO()
        await client.decrypt(io.BytesIO(before), streamed)
    assert found.size == source.stat().st_size
    for each in (tmp_path / "one", tmp_path / "two"):
        assert each.read_bytes() == source.read_bytes()
    assert streamed.getvalue() == source.read_bytes()
    assert b"very private" not in sealed.read_bytes()


async def test_a_rotation_meanwhile_does_not_part_a_file_from_its_epoch(
    coordinator: Rotating, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The header names the epoch of the key that was used, even if the first one was retired during its release."""
    sealed, committed_epochs = tmp_path / "sealed", coordinator.committed_epochs

    def rotates_after_the_first_answer() -> list[pb.Key]:
        epochs = committed_epochs()
        if len(epochs) == 1:
            coordinator.rotate()
        return epochs

    async with connected(coordinator, tmp_path) as client:
        monkeypatch.setattr(coordinator, "committed_epochs", rotates_after_the_first_answer)
        made = await encrypt(client, io.BytesIO(b"kept"), sealed)
        monkeypatch.undo()
        asked = peek_request(pb.DeriveRequest.FromString(coordinator.seen[-1]).request).document
        assert made.header.epoch == asked.epoch == 2
        await client.decrypt(sealed, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == b"kept"


@pytest.mark.quick
async def test_an_opened_key_serves_many_files_with_one_release(coordinator: Rotating, tmp_path: Path) -> None:
    async with connected(coordinator, tmp_path) as client:
        with await client.data_key("demo", classification="personal") as key:
            asked = len(coordinator.seen)
            for number in range(5):
                key.encrypt(io.BytesIO(b"%d" % number), tmp_path / f"{number}")
                key.decrypt(tmp_path / f"{number}", tmp_path / f"{number}.back")
            assert len(coordinator.seen) == asked
        assert "root" not in repr(key)
        await client.decrypt(tmp_path / "3", tmp_path / "again")
    assert (tmp_path / "again").read_bytes() == (tmp_path / "3.back").read_bytes() == b"3"


async def test_a_destroyed_or_unknown_epoch_says_what_to_do(coordinator: Rotating, tmp_path: Path) -> None:
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        await encrypt(client, io.BytesIO(b"gone"), sealed)
        coordinator.rotate()
        coordinator.states[1] = "destroyed"
        for attempt in (client.decrypt(sealed, tmp_path / "out"), client.rewrap(sealed)):
            with pytest.raises(StateError) as caught:
                await attempt
            assert caught.value.reason is Reason.KEY_STATE
            assert "data migrate" in caught.value.next_step
        coordinator.states[1] = "retired"
        with pytest.raises(StateError) as unknown:
            await client.rewrap(sealed, to_epoch=9)
        assert (unknown.value.reason, unknown.value.expected) == (Reason.EPOCH, "2, 1")
        for none in (0, -1, 1 << 64):
            with pytest.raises(StateError) as caught:
                await client.rewrap(sealed, to_epoch=none)
            assert caught.value.reason is Reason.EPOCH
        await client.rewrap(sealed, to_epoch=2)
        with pytest.raises(RefusedError) as back:
            await client.rewrap(sealed, to_epoch=1)
        assert back.value.reason is Reason.EPOCH
    assert not (tmp_path / "out").exists()


async def test_a_file_opens_with_the_custodians_that_its_key_check_needs(coordinator: Rotating, tmp_path: Path) -> None:
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        await encrypt(client, io.BytesIO(b"kept"), sealed)
        for name in ("ch-1", "de-1"):
            coordinator.down[name] = unreachable(name)
        await client.decrypt(sealed, tmp_path / "out")
        again = await encrypt(client, io.BytesIO(b"new"), tmp_path / "new")
        assert again.confirmed, "the client remembers the key check of a confirmed key"
        coordinator.down["fr-1"] = unreachable("fr-1")
        with pytest.raises(UnavailableError) as caught:
            await encrypt(client, io.BytesIO(b"new"), tmp_path / "none")
        assert caught.value.reason is Reason.NO_QUORUM
    assert (tmp_path / "out").read_bytes() == b"kept"
    assert not (tmp_path / "none").exists()


# -- under a key that could not be confirmed ---------------------------------------------------------------------------

SIZE = b"kept at home" * 1000


def alone_with(coordinator: Rotating, liar: str, *others: str) -> tuple[FakeCustodian, frozenset[int]]:
    """Only these custodians answer. Returns the liar, and the seeds that none of the others holds."""
    quorum = coordinator.world.quorum
    for name in set(quorum.ids) - {liar, *others}:
        coordinator.down[name] = unreachable(name)
    alone = set(quorum.indices_of(liar)).difference(*(quorum.indices_of(name) for name in others))
    return coordinator.world.custodians[liar], frozenset(alone)


async def unconfirmed(client: AsyncClient, coordinator: Rotating, sealed: Path) -> DataFile:
    """A data file, encrypted while one custodian is down."""
    coordinator.down["is-1"] = unreachable("is-1")
    made = await encrypt(client, io.BytesIO(SIZE), sealed)
    assert (made.confirmed, made.missing, made.doubt) == (False, ("is-1",), "is-1 did not answer")
    return made


async def test_a_file_under_an_unconfirmed_key_is_marked_works_and_is_confirmed_later(
    coordinator: Rotating, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        made = await unconfirmed(client, coordinator, sealed)
        before = sealed.read_bytes()
        assert before.startswith(b"keyquorum-data-v2\n")
        assert run(["data", "show", str(sealed)]) == 0
        assert "keyquorum data confirm FILE" in capsys.readouterr().err
        assert (await client.decrypt(sealed, tmp_path / "one")).confirmed is False
        with pytest.raises(UnavailableError, match="is-1 did not answer") as caught:
            await client.confirm(sealed)
        assert (caught.value.reason, set(caught.value.details)) == (Reason.NO_QUORUM, {"is-1"})
        (found,) = (await client.status()).unconfirmed
        assert (found.key_id, found.epoch, found.name, found.files) == ("demo", 1, "files", (str(sealed),))
        assert "keyquorum data confirm" in " ".join(each.text for each in (await client.status()).findings)

        coordinator.down.clear()
        settled = await client.confirm(sealed)
        after = sealed.read_bytes()
        assert (settled.confirmed, settled.header.file_id) == (True, made.header.file_id)
        assert after.startswith(b"keyquorum-data-v1\n")
        assert run(["data", "show", str(sealed)]) == 0
        assert "keyquorum data confirm FILE" not in capsys.readouterr().err
        assert after[PREAMBLE_BYTES:] == before[PREAMBLE_BYTES:]
        assert (await client.status()).unconfirmed == ()
        asked = len(coordinator.seen)
        assert (await client.confirm(sealed)).confirmed
        assert len(coordinator.seen) == asked
        await client.decrypt(sealed, tmp_path / "two")
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes() == SIZE


async def test_a_file_opens_later_whichever_side_lied(coordinator: Rotating, tmp_path: Path) -> None:
    """Two liars outvote the third holder of a seed. Later they are gone, and the honest three open the file."""
    custodians, quorum = coordinator.world.custodians, coordinator.world.quorum
    liars = ("ch-1", "de-1")
    disputed = next(i for i in range(quorum.seed_count) if set(liars) < set(quorum.holders(i)))
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        for name in liars:
            custodians[name].twisted = {1: frozenset([disputed])}
        made = await encrypt(client, io.BytesIO(SIZE), sealed)
        assert (made.confirmed, made.missing) == (False, ())
        assert "contradict each other" in made.doubt
        await client.decrypt(sealed, tmp_path / "one")
        for name in liars:
            coordinator.down[name] = unreachable(name)
        await client.decrypt(sealed, tmp_path / "two")
        coordinator.down.clear()
        for name in liars:
            custodians[name].twisted = {}
        assert (await client.confirm(sealed)).confirmed
        await client.decrypt(sealed, tmp_path / "three")
    assert {(tmp_path / name).read_bytes() for name in ("one", "two", "three")} == {SIZE}


async def test_a_key_made_of_lies_that_are_not_repeated_means_to_encrypt_again(
    coordinator: Rotating, tmp_path: Path
) -> None:
    """Only three answered, and the liar was the only one of them to report some seed."""
    liar, alone = alone_with(coordinator, "ch-1", "de-1", "fr-1")
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        liar.twisted = {1: alone}
        assert not (await encrypt(client, io.BytesIO(SIZE), sealed)).confirmed
        before = sealed.read_bytes()
        coordinator.down.clear()
        liar.twisted = {}
        for attempt in (client.confirm(sealed), client.decrypt(sealed, tmp_path / "out")):
            with pytest.raises(RefusedError, match="never confirmed") as caught:
                await attempt
            assert caught.value.reason is Reason.KEY_STATE
            assert "again from the original" in caught.value.next_step
        assert sealed.read_bytes() == before
        # The right key is known by now. If the liar repeats its lie, the file can be moved to the right key.
        liar.twisted = {1: alone}
        assert (await client.confirm(sealed)).confirmed
        liar.twisted = {}
        await client.decrypt(sealed, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == SIZE


async def test_rewrapping_to_an_unconfirmed_key_keeps_the_way_back(coordinator: Rotating, tmp_path: Path) -> None:
    sealed = tmp_path / "sealed"
    async with connected(coordinator, tmp_path) as client:
        assert (await encrypt(client, io.BytesIO(SIZE), sealed)).confirmed
        coordinator.rotate()
        liar, alone = alone_with(coordinator, "ch-1", "de-1", "fr-1")
        liar.twisted = {2: alone}
        moved = await client.rewrap(sealed)
        assert (moved.header.epoch, moved.confirmed, {each.epoch for each in moved.header.keys}) == (2, False, {1, 2})
        coordinator.down.clear()
        liar.twisted = {}
        await client.decrypt(sealed, tmp_path / "out")  # the new key was made of lies, the old one opens it
        settled = await client.confirm(sealed)
        assert (settled.confirmed, settled.header.epoch, settled.header.others) == (True, 2, ())
        coordinator.states[1] = "destroyed"
        await client.decrypt(sealed, tmp_path / "last")
    assert (tmp_path / "out").read_bytes() == (tmp_path / "last").read_bytes() == SIZE


@pytest.mark.quick
async def test_each_key_request_names_a_new_recipient(coordinator: Rotating, tmp_path: Path) -> None:
    """A thief who later steals the owner's key file cannot open any of the recorded answers."""
    async with connected(coordinator, tmp_path) as client:
        for _ in range(2):
            await client.derive_key("data", "files", key="demo", classification="personal")
    asked = [pb.DeriveRequest.FromString(each).request for each in coordinator.seen]
    keys = {peek_request(each).document.owner_hpke for each in asked}
    assert len(keys | {coordinator.world.owner_recipient.public}) == 3


@pytest.mark.quick
@pytest.mark.parametrize(
    ("other", "reason"), [({"owner": "bob"}, Reason.UNKNOWN_OWNER), ({"cluster": "prod"}, Reason.UNKNOWN_KEY)], ids=str
)
async def test_nobody_is_asked_for_a_file_of_others(
    coordinator: Rotating, tmp_path: Path, other: dict[str, str], reason: Reason
) -> None:
    with data_key(1, **other) as key:  # type: ignore[arg-type]
        key.encrypt(io.BytesIO(b"theirs"), tmp_path / "sealed")
    async with connected(coordinator, tmp_path) as client:
        for attempt in (client.decrypt(tmp_path / "sealed", tmp_path / "out"), client.rewrap(tmp_path / "sealed")):
            with pytest.raises(KeyquorumError) as caught:
                await attempt
            assert caught.value.reason is reason
    assert not coordinator.seen


def left(folder: Path) -> list[str]:
    return [each.name for each in folder.iterdir()]


@pytest.mark.quick
async def test_an_interrupt_leaves_nothing_behind(coordinator: Rotating, tmp_path: Path) -> None:
    begun, go_on = threading.Event(), threading.Event()

    def report(progress: Progress) -> None:
        if progress.stage is Stage.ENCRYPT:
            begun.set()
            go_on.wait(30)

    async with connected(coordinator, tmp_path) as client:
        task = asyncio.ensure_future(encrypt(client, io.BytesIO(bytes(3_000_000)), tmp_path / "out", progress=report))
        await asyncio.to_thread(begun.wait, 30)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        go_on.set()
        for _ in range(500):
            if left(tmp_path) == ["profile"]:
                break
            await asyncio.sleep(0.02)
    assert left(tmp_path) == ["profile"]
