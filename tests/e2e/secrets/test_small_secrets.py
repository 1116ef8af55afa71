"""Tests small secrets on a real cluster: batches, reuse, absent custodians, rotations and the oldest epoch."""

import asyncio
import base64
import io
import json
import sys
from contextlib import contextmanager
from functools import partial

import pytest

import keyquorum.aio
from keyquorum.cli import run
from keyquorum.secrets.slot_keys import SlotKeySource
from keyquorum_core.errors import KeyquorumError, RefusedError, UnavailableError
from keyquorum_core.job.data_notice import slots_file
from keyquorum_core.release.ciphertext import OVERHEAD, Header, epoch_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

RESEARCH = {"classification": "research"}


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as connected:
        yield connected


def reason_of(call, *arguments):
    with pytest.raises(KeyquorumError) as error:
        call(*arguments)
    return error.value.reason


def test_the_client_itself_turns_bytes_into_bytes(running, client):
    encrypt = partial(client.encrypt, running.key, name="single", **RESEARCH)
    decrypt = partial(client.decrypt, key=running.key, name="single", **RESEARCH)
    made = encrypt(b"secret")
    assert len(made) == 6 + OVERHEAD
    assert decrypt(made) == client.cipher(running.key, name="single", **RESEARCH).decrypt(made) == b"secret"
    assert reason_of(decrypt, made[:-1]) == "UNSEAL"
    assert reason_of(partial(decrypt, name=None), made) == "UNKNOWN_KEY"
    assert reason_of(client.decrypt, made) == reason_of(decrypt, made, io.BytesIO()) == "MALFORMED"
    assert reason_of(encrypt, "text") == reason_of(partial(encrypt, data_key=True), b"") == "MALFORMED"
    assert reason_of(encrypt, bytes((1 << 20) + 1)) == "TOO_LARGE"


async def test_simultaneous_calls_of_the_client_fill_the_stock_once(running, monkeypatch):
    asked, ask = [], SlotKeySource._ask

    async def counting(self, record, slots, **options):
        asked.append(len(slots))
        return await ask(self, record, slots, **options)

    monkeypatch.setattr(SlotKeySource, "_ask", counting)
    passphrase = running.layout.owner_passphrase.read_text()
    async with keyquorum.aio.connect(running.layout.profile, passphrase=passphrase) as client:
        await asyncio.gather(*(client.encrypt(running.key, b"x", name="together", **RESEARCH) for _ in range(3)))
    assert [count for count in asked if count > 3] == [1000, 250]  # the reserve, and the spare slots


async def test_simultaneous_calls_share_a_request_with_their_own_slots_and_errors(running, monkeypatch):
    asked, ask = [], SlotKeySource._ask

    async def counting(self, record, slots, **options):
        asked.append(len(slots))
        return await ask(self, record, slots, **options)

    passphrase = running.layout.owner_passphrase.read_text()
    async with keyquorum.aio.connect(running.layout.profile, passphrase=passphrase) as client:
        cipher = client.cipher(running.key, name="shared", **RESEARCH)
        await cipher.prepare()
        monkeypatch.setattr(SlotKeySource, "_ask", counting)
        plaintexts = [bytes([each]) for each in range(8)]
        made = await asyncio.gather(*map(cipher.encrypt, plaintexts))
        assert len({Header.parse(each).slot for each in made}) == 8
        made[3] = made[3][:20] + bytes([made[3][20] ^ 1]) + made[3][21:]
        opened = await asyncio.gather(*map(cipher.decrypt, made), return_exceptions=True)
    assert opened.pop(3).reason == "UNSEAL"
    assert opened == plaintexts[:3] + plaintexts[4:]
    assert asked == [8, 8]


def test_bytes_in_bytes_out(running, client):
    cipher = client.cipher(running.key, **RESEARCH)
    made = cipher.encrypt(b"secret", b"row 7")
    assert len(made) == 6 + OVERHEAD <= 106
    assert cipher.decrypt(made, b"row 7") == b"secret"
    assert cipher.decrypt(cipher.encrypt(b"")) == b""
    key = cipher.data_key(512)
    assert len(key.plaintext) == 64
    assert cipher.decrypt(key.ciphertext) == key.plaintext
    assert repr(key.plaintext) not in repr(key)
    assert reason_of(cipher.data_key, 100) == "MALFORMED"
    assert reason_of(cipher.encrypt, "text") == "MALFORMED"
    assert reason_of(cipher.encrypt, bytes((1 << 20) + 1)) == "TOO_LARGE"
    assert reason_of(client.cipher(running.key, name="other", **RESEARCH).decrypt, made) == "UNKNOWN_KEY"


def test_each_item_of_a_batch_has_its_own_slot_and_error(running, client):
    cipher = client.cipher(running.key, **RESEARCH)
    plain = [(str(each).encode(), b"a") for each in range(20)]
    made = cipher.encrypt_many(plain)
    assert len({Header.parse(each).slot for each in made}) == 20

    def flipped(at):
        return made[0][:at] + bytes([made[0][at] ^ 1]) + made[0][at + 1 :], b"a"

    bad = [flipped(at) for at in (0, 1, 5, 9, 33, 49, 61, 77)] + [(made[0][:-1], b"a"), made[0][:40], made[0]]
    found = cipher.decrypt_many([*bad, *((each, b"a") for each in made)])
    assert [each.reason for each in found[: len(bad)]] == [
        *("MALFORMED", "UNKNOWN_KEY", "EPOCH", "UNSEAL", "UNSEAL", "UNSEAL", "UNSEAL", "UNSEAL"),
        *("UNSEAL", "MALFORMED", "UNSEAL"),
    ]
    assert found[len(bad) :] == [each for each, _ in plain]


def test_simultaneous_calls_with_reuse_share_one_slot(running):
    async def use():
        passphrase = running.layout.owner_passphrase.read_text()
        async with keyquorum.aio.connect(running.layout.profile, passphrase=passphrase) as client:
            cipher = client.cipher(running.key, reuse="1h", **RESEARCH)
            made = await asyncio.gather(*(cipher.encrypt(bytes([each])) for each in range(16)))
            assert len({Header.parse(each).slot for each in made}) == 1
            reader = client.cipher(running.key, reuse="1h", **RESEARCH)
            assert await asyncio.gather(*map(reader.decrypt, made)) == [bytes([each]) for each in range(16)]
        with pytest.raises(KeyquorumError, match="closed"):
            await reader.decrypt(made[0])

    asyncio.run(use())


@pytest.fixture
def command(running, capsysbinary, monkeypatch, tmp_path):
    """Runs a command line in an empty folder, and returns its standard output and its standard error."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(running.layout.profile))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", running.layout.owner_passphrase.read_text())

    def said(line, given=b"", status=0):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(given)))
        found, (out, err) = run(line.split()), capsysbinary.readouterr()
        assert found == status, err
        return out, err.decode()

    return said


def test_the_commands_for_secrets_work_in_pipes(running, command):
    where = f"--key {running.key} --classification research --associated-data row"
    made, _ = command(f"secret encrypt {where}", b"\x00\xff\n")
    text, _ = command(f"secret rewrap {where}", base64.b64encode(made) + b"\n")
    assert (len(made), len(base64.b64decode(text))) == (80, 80)
    assert (
        command(f"secret decrypt {where}", text)[0] == command(f"secret decrypt - - {where}", made)[0] == b"\x00\xff\n"
    )
    assert "UNSEAL" in command(f"secret decrypt {where}s", made, 1)[1]
    assert "TOO_LARGE" in command(f"secret encrypt {where}", bytes(3 << 20), 1)[1]
    key = json.loads(command(f"secret data-key {where} --json")[0])
    assert command(f"secret decrypt {where}", key["ciphertext"].encode())[0] == base64.b64decode(key["plaintext"])


def test_a_dash_is_a_pipe_or_is_refused(running, client, command, tmp_path):
    sealed, facts = command(f"data encrypt - - --key {running.key} --classification research --json", b"rows")
    assert json.loads(facts)["size"] == 4
    assert command("data decrypt - -", sealed)[0] == b"rows"
    assert command("data decrypt - - --json", sealed[:-1], 1)[0] == b""
    public, _ = command(f"key export {running.key} --out -")
    assert json.loads(public)["key_id"] == running.key
    assert "cannot use -" in command("data rewrap -", sealed, 2)[1]
    assert list(tmp_path.iterdir()) == []
    command("data decrypt - ./-", sealed)
    assert (tmp_path / "-").read_bytes() == b"rows"

    client.encrypt(running.key, b"bytes", made := io.BytesIO(), **RESEARCH)
    client.decrypt(made.getvalue(), back := io.BytesIO())
    assert back.getvalue() == b"bytes"


@contextmanager
def away(running, *names):
    absent = [running.cluster.custodians[name] for name in names]
    for each in absent:
        each.stop()
    try:
        yield
    finally:
        running.cluster.start(absent)


def test_the_owner_ends_old_epochs(client, command):
    client.key_create("ageing")
    cipher = client.cipher("ageing", stock=2, **RESEARCH)
    old = cipher.encrypt(b"old", b"a")
    client.key_rotate("ageing")
    new = cipher.rewrap(old, b"a")
    assert (epoch_of(old), epoch_of(new), cipher.decrypt(old, b"a")) == (1, 2, b"old")
    assert cipher.release_epochs() == ()
    client.data_deregister("ageing", 1, None)
    assert [(each.epoch, each.files) for each in client.key_dependents("ageing")] == [(1, 1), (2, 1)]

    assert reason_of(cipher.set_oldest, 3) == "EPOCH"
    cipher.set_oldest(2)
    with pytest.raises(RefusedError, match="no longer allows epoch 1"):
        cipher.decrypt(old, b"a")
    cipher.set_oldest(1)
    assert cipher.decrypt(old, b"a") == cipher.decrypt(new, b"a") == b"old"

    eventually(lambda: [each.epoch for each in cipher.uses()] == [2, 1], "the ledger shows both epochs")
    assert b"last request" in command("secret epochs --key ageing --uses")[0]
    command("secret oldest 2 --key ageing")
    assert json.loads(command("secret release --key ageing --yes --json")[0])["released"] == [1]
    state = cipher.state()
    assert (state.epoch, state.oldest) == (2, 2)
    assert [(each.epoch, each.kept, each.release_at is None) for each in state.epochs] == [
        (2, True, True),
        (1, True, False),
    ]
    cipher.set_oldest(1)
    assert [(each.kept, each.release_at) for each in cipher.state().epochs] == [(True, None)] * 2
    assert client.derive_key("tokenize", "names", key="ageing", **RESEARCH).epoch == 2


def test_a_rewrap_uses_no_kept_key_of_a_retired_epoch(client):
    client.key_create("moving")
    ciphers = [client.cipher("moving", stock=0, reuse="1h", **RESEARCH) for _ in range(2)]
    old = [each.encrypt(b"old") for each in ciphers]
    client.key_rotate("moving")
    assert [epoch_of(each) for each in (ciphers[0].rewrap(old[0]), *ciphers[1].rewrap_many(old))] == [2, 2, 2]


def test_a_file_id_cannot_release_small_secrets(running, client):
    """A member of a team chooses the ids of its files, which the owner later rewraps or deregisters."""
    assert reason_of(client.data_deregister, running.key, 1, [slots_file("alice", "secrets")]) == "MALFORMED"


def test_encrypting_continues_while_a_custodian_is_away(running, client, command):
    client.key_create("stocked")
    assert client.cipher("stocked", stock=4, **RESEARCH).prepare() == 1
    cipher = client.cipher("stocked", stock=4, **RESEARCH)  # it knows only what is on the disk
    with away(running, "jp-1"):
        made = [cipher.encrypt(b"0"), *cipher.encrypt_many([b"1", b"2", b"3", b"4"])]
        assert "without jp-1, and the reserve of key slots is used up" in str(made.pop())
        assert len({Header.parse(each).slot for each in made}) == 4
        assert cipher.decrypt_many(made) == [b"0", b"1", b"2", b"3"]

        assert "no one can encrypt small secrets with stocked until jp-1" in command("key rotate stocked")[1]
        with pytest.raises(UnavailableError, match="without jp-1, and the reserve of key slots is empty"):
            cipher.encrypt(b"6")
        assert cipher.decrypt(made[0]) == b"0"
    eventually(lambda: not client.key("stocked").stale, "the custodian is repaired", 90)
    assert epoch_of(cipher.encrypt(b"6")) == 2
