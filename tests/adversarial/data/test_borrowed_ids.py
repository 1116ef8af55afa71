"""Someone gives the owner a file that claims the id of another thing. That thing must stay registered."""

import base64
import io
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data import encryption, notices
from keyquorum.data.file import DataFile
from keyquorum.data.file_ids import scan
from keyquorum.data.formats import keyed, sealed
from keyquorum.data.keys import encrypt_by_content
from keyquorum.data.sealed.sealing import Sealer
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.secrets.age.recipient import FILE_TYPE, AgeRecipient, RecipientFile, find_recipient
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.datasets.body import MAGIC, trailer
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.artifact import encrypt_stream
from keyquorum_core.job.data_file import PREAMBLE_BYTES, Preamble
from keyquorum_core.job.data_notice import REGISTER, derived_key_id, recipient_file, slots_file
from keyquorum_custodian.server.calls.data_notices import DataNoticeStoreService
from tests.support.rights.sessions import session_of
from tests.support.samples.data_files import data_key
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transfers import Scene

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
VECTORS = json.loads((ROOT / "docs/spec/vectors/file-ids.json").read_text())
OLD, NEW = (data_key(epoch, cluster="demo", owner="hospital", key_id="key-1") for epoch in (1, 2))
OF_RELEASE_2 = "ab" * 32


class Owner:
    """The hospital's client, with real custodians."""

    def __init__(self, folder):
        self.scene, self.folder = Scene(folder / "cluster"), folder
        self.session = session_of(self.scene, self.scene.hospital, self.scene.header)
        self.session.certified = AsyncMock()  # these custodians have no second epoch
        self.session.change_profile(state_dir=folder / "state")
        self.session.direct.answers["DataNotices/List"] = self._list

    async def _list(self, request):
        self.scene.passes(1)
        request.owner = "hospital"
        return await DataNoticeStoreService(self.scene.node).List(request, None)

    def registered(self, epoch=1):
        self.scene.passes(1)
        query = "SELECT subject FROM data_notices WHERE epoch = ? AND value = 1"
        return {row[0] for row in self.scene.node.keystore.select(query, epoch)}

    async def register(self, *ids):
        await notices.notify(self.session, "key-1", 1, REGISTER, ids)
        assert self.registered() >= set(ids)

    async def encrypt(self, name):
        path = self.folder / name
        made = encrypt_by_content(OLD, io.BytesIO(b"real"), path, silent)
        await notices.tracked(self.session, AsyncMock(return_value=made))
        assert made.content_id in self.registered()
        return path, made

    def written_with(self, file_id, monkeypatch):
        path = self.folder / f"{file_id}.kqd"
        with monkeypatch.context() as patched:
            patched.setattr("secrets.token_hex", lambda size: file_id)
            assert OLD.encrypt(io.BytesIO(b"bait"), path).file_id == file_id
        return path

    async def rewrap(self, path):
        async def write(body):
            return keyed._rewrap(path, OLD, NEW, body, silent)

        return await notices.tracked_move(self.session, write, path)

    async def ending(self, path):
        return set((await encryption.ids_of(self.session, path, ending=True))["key-1", 1])

    async def deregister(self, epoch, *ids):
        await StorageMethods(self.session).data_deregister("key-1", epoch, ids)

    def becomes_a_team(self):
        keys = self.scene.hospital
        value = Delegations(owner="hospital", identity=keys.identity.public)
        enter(self.scene.committee, owners_change(self.scene.committee, keys.identity, value, replaces=""))

    def seal(self):
        path, scene = self.folder / "real.kqs", self.scene
        return path, Sealer(scene.header.description, scene.to, scene.hospital.identity, silent).seal(
            io.BytesIO(b"real"), path
        )


@pytest.fixture
def owner(tmp_path, monkeypatch):
    async def decrypt(session, found, source, sink, progress):
        return OLD.decrypt(source, sink)

    monkeypatch.setattr(keyed, "decrypt", decrypt)
    made = Owner(tmp_path)
    yield made
    made.scene.committee.close()


async def refusal(call):
    with pytest.raises(KeyquorumError) as caught:
        await call
    return caught.value.reason


async def test_vectors(tmp_path):
    for each in VECTORS["vectors"]:
        (tmp_path / "file").write_bytes(base64.b64decode(each["file"]))
        assert (await scan(tmp_path / "file")).found.content_id == each["id"]
    assert len({each["id"] for each in VECTORS["vectors"]}) == 3
    assert recipient_file(bytes.fromhex(VECTORS["recipient"]["sha256"])) == VECTORS["recipient"]["id"]
    key = VECTORS["derived_key"]
    assert derived_key_id(key["purpose"], key["name"]) == key["id"]


def test_the_vectors_are_what_the_script_makes():
    script = "scripts.vectors.owners.make_file_id_vectors"
    assert subprocess.run([sys.executable, "-m", script, "--check"], cwd=ROOT, check=False).returncode == 0


async def test_a_header_ends_no_id_of_another_kind(owner, monkeypatch):
    _, real = await owner.encrypt("real")
    ids = {AgeRecipient("key-1", 1, 0, b"public").id, slots_file("hospital", "secrets"), real.content_id}
    await owner.register(*ids)
    for each in ids:
        bait = owner.written_with(each, monkeypatch)
        assert ids.isdisjoint(await owner.ending(bait))
        await owner.rewrap(bait)
    assert owner.registered() == ids


async def test_a_member_who_knows_a_files_key_cannot_borrow_its_id(owner):
    path, real = await owner.encrypt("real")
    front, bait = path.read_bytes()[:PREAMBLE_BYTES], owner.folder / "bait"
    with bait.open("wb") as out:
        out.write(front)
        encrypt_stream(OLD._unwrap(Preamble.parse(front))[0], io.BytesIO(b"bait"), out, real.header.binding())
    assert real.content_id not in await owner.ending(bait)
    other = await owner.rewrap(bait)
    assert owner.registered() == await owner.ending(path) == {real.content_id}
    moved = await owner.rewrap(path)
    assert (owner.registered(), owner.registered(2)) == (set(), {moved.content_id, other.content_id})
    assert await encryption.ids_of(owner.session, path, ending=False) == {("key-1", 2): [moved.content_id]}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shared_by", ["no one", "a team", "a transfer"])
async def test_an_id_of_release_2_ends_only_if_no_one_else_can_have_written_it(owner, monkeypatch, shared_by):
    await owner.register(OF_RELEASE_2)
    if shared_by == "a team":
        owner.becomes_a_team()
    elif shared_by == "a transfer":
        owner.scene.transfer()
        owner.session.keys = owner.scene.heir
    path = owner.written_with(OF_RELEASE_2, monkeypatch)
    assert (OF_RELEASE_2 in await owner.ending(path)) == (shared_by == "no one")
    moved = await owner.rewrap(path)
    assert (OF_RELEASE_2 not in owner.registered()) == (shared_by == "no one")
    assert owner.registered(2) == {OF_RELEASE_2 if shared_by == "no one" else moved.content_id}
    assert await encryption.ids_of(owner.session, path, ending=False) == {("key-1", 2): [*owner.registered(2)]}
    if shared_by == "no one":
        owner.session.change_profile(state_dir=owner.folder / "another machine")
        await owner.deregister(2, OF_RELEASE_2)
        assert owner.registered(2) == set()
    else:
        assert await refusal(owner.deregister(2, OF_RELEASE_2)) is Reason.UNSUPPORTED


async def test_a_program_of_release_2_deregisters_a_new_file_by_the_id_in_its_header(owner):
    (_, first), (path, second) = await owner.encrypt("first"), await owner.encrypt("second")
    await owner.register(first.header.file_id)
    await owner.deregister(1, first.header.file_id)
    assert owner.registered() == {second.content_id}
    moved = await owner.rewrap(path)
    assert owner.registered(2) == {moved.content_id}
    await owner.deregister(2, second.header.file_id)
    assert owner.registered() == owner.registered(2) == set()


@pytest.mark.parametrize("where", ["on another machine", "in a team"])
async def test_the_id_in_a_header_is_refused_where_it_cannot_end_the_registration(owner, where):
    _, made = await owner.encrypt("real")
    await owner.register(OF_RELEASE_2)
    if where == "in a team":
        owner.becomes_a_team()
    else:
        owner.session.change_profile(state_dir=owner.folder / where)
    assert await refusal(owner.deregister(1, made.file_id, OF_RELEASE_2)) is Reason.UNSUPPORTED
    assert owner.registered() == {made.content_id}
    await owner.deregister(1, made.content_id)
    assert owner.registered() == set()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("damage", [lambda it: it[:-1], lambda it: it[:-1] + bytes([it[-1] ^ 1]), lambda it: it + b"x"])
async def test_a_damaged_copy_does_not_end_an_id_of_release_2(owner, monkeypatch, caplog, damage):
    await owner.register(OF_RELEASE_2)
    path, copy = owner.written_with(OF_RELEASE_2, monkeypatch), owner.folder / "copy"
    copy.write_bytes(damage(path.read_bytes()))
    assert await refusal(owner.ending(copy)) is Reason.ARTIFACT
    assert (await owner.rewrap(copy)).epoch == 2
    assert owner.registered() == owner.registered(2) == {OF_RELEASE_2}
    assert "copy is damaged" in caplog.text
    await owner.rewrap(path)
    assert owner.registered() == set()


async def test_the_body_of_another_file_does_not_verify_a_damaged_copy(owner, monkeypatch):
    await owner.register(OF_RELEASE_2)
    path, other = owner.written_with(OF_RELEASE_2, monkeypatch), owner.written_with("cd" * 32, monkeypatch)
    damaged = path.read_bytes()[:-1]

    async def write(body):
        other.replace(path)
        body.run(OLD, silent)
        path.write_bytes(damaged)
        return OLD.rewrap(path, NEW)

    await notices.tracked_move(owner.session, write, path)
    assert owner.registered() == {OF_RELEASE_2}


async def test_an_id_that_another_machine_has_replaced_gets_a_warning(owner, monkeypatch, caplog):
    await owner.register(OF_RELEASE_2)
    owner.becomes_a_team()
    moved = await owner.rewrap(owner.written_with(OF_RELEASE_2, monkeypatch))
    owner.session.change_profile(state_dir=owner.folder / "another machine")
    await owner.deregister(2, OF_RELEASE_2)
    assert f"nothing was registered under key key-1 epoch 2 as {OF_RELEASE_2}." in caplog.text
    assert owner.registered(2) == {moved.content_id}


async def test_a_file_with_two_ids_gets_a_warning_only_if_neither_is_registered(owner, monkeypatch, caplog):
    _, new = await owner.encrypt("new")
    await owner.register(OF_RELEASE_2)
    path = owner.written_with(OF_RELEASE_2, monkeypatch)
    await owner.deregister(1, new.file_id, *await owner.ending(path))
    assert owner.registered() == set()
    assert "nothing was registered" not in caplog.text
    await owner.deregister(1, *await owner.ending(path))
    assert "nothing was registered" in caplog.text


async def test_a_stranger_cannot_write_an_id_into_a_header(owner, monkeypatch):
    path = owner.written_with("cd" * 32, monkeypatch)
    path.write_bytes(path.read_bytes().replace(b"cd" * 32, OF_RELEASE_2.encode()))
    assert await refusal(owner.ending(path)) is Reason.UNSEAL


async def test_a_file_that_is_exchanged_during_its_rewrap_ends_nothing(owner):
    path, real = await owner.encrypt("real")
    bait, other = await owner.encrypt("bait")

    async def write(body):
        return OLD.rewrap(bait.replace(path), NEW)

    assert await refusal(notices.tracked_move(owner.session, write, path)) is Reason.DIGEST
    assert owner.registered() == {real.content_id, other.content_id}


async def test_a_sealed_file_ends_its_id_only_with_its_owners_header_and_its_own_body(owner):
    path, header = owner.seal()
    await owner.register(header.digest)
    scene, about, bait = owner.scene, header.description, owner.folder / "bait"
    body = path.read_bytes()[: len(MAGIC) + about.body_size]
    moved = AsyncMock(return_value=DataFile.of(replace(header, epoch=2)))

    forged = make_header(about, bytes(32), scene.to, scene.bob.identity)
    bait.write_bytes(body + trailer(forged.encoded, about.body_size))
    assert await refusal(owner.ending(bait)) is Reason.UNKNOWN_OWNER

    bait.write_bytes(body[:-4] + b"bait" + trailer(header.encoded, about.body_size))
    assert await refusal(owner.ending(bait)) is Reason.ARTIFACT
    await notices.tracked_move(owner.session, moved, bait)
    assert owner.registered() == await owner.ending(path) == {header.digest}

    await notices.tracked_move(owner.session, moved, path)
    assert (owner.registered(), owner.registered(2)) == (set(), {header.digest})


async def test_a_header_with_another_key_than_its_bodys_is_not_rewrapped(owner, monkeypatch):
    path, header = owner.seal()
    before, opening = path.read_bytes(), "keyquorum.data.sealed.key_release"
    owner.session.key = AsyncMock(return_value=SimpleNamespace(epoch=2, state="retired"))
    monkeypatch.setattr(f"{opening}.warn_if_recoverable", AsyncMock())
    monkeypatch.setattr("keyquorum.cluster.backup_cover.warn_if_leaving_backups", AsyncMock())
    monkeypatch.setattr(
        f"{opening}.sealing_key_of", AsyncMock(return_value=SimpleNamespace(require_confirmed=lambda: None))
    )
    monkeypatch.setattr(f"{opening}.open_header", AsyncMock(return_value=bytes(32)))
    call = sealed.rewrap(owner.session, DataFile.of(header), path, SimpleNamespace(epoch=2), silent)
    assert await refusal(call) is Reason.ARTIFACT
    assert path.read_bytes() == before


async def test_a_recipient_is_deregistered_only_by_a_file_with_its_suffix_and_after_its_end(owner, monkeypatch):
    scene = owner.scene
    end, identity = int(scene.committee.clock()) + 10, scene.hospital.identity.public
    file = RecipientFile(FILE_TYPE, "hospital", identity, "personal", "", end, scene.to.encoded)
    made = AgeRecipient("key-1", 1, end, file.payload())
    path = made.save(owner.folder)
    path.write_bytes(made.encoded + b"\n")  # as an editor leaves it
    monkeypatch.setenv("KEYQUORUM_RECIPIENTS", str(owner.folder))
    assert find_recipient(made.text) == file
    assert await encryption.ids_of(owner.session, path, ending=False) == {("key-1", 1): [made.id]}
    assert await refusal(owner.ending(path)) is Reason.STATE
    scene.passes(10)
    assert await owner.ending(path) == {made.id}
    assert await refusal(owner.ending(path.rename(owner.folder / "bait.kqd"))) is Reason.MALFORMED
