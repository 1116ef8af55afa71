"""Seals 100 GiB while the process is killed five times. Blocks are verified and freed as they become durable."""

import hashlib
import hmac
import io
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from keyquorum.data.sealed.file import read_sealed
from keyquorum_core.datasets.body import BLOCK_BYTES, BODY_BINDING, MAGIC, body_digest
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_core.derivation import contributions
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.job.artifact import DecryptingReader, ciphertext_size
from tests.support.custodian import PASSPHRASE, save_keys
from tests.support.samples.signed_vectors import load

pytestmark = pytest.mark.slow

SIZE = 100 << 30
SUITE = "MLKEM768_X25519"
PRODUCER = """
import dataclasses, re, pathlib, keyquorum
from keyquorum.data.sealed.sealing import load_sealing_key
def report(progress):
    input(re.search(r"VmRSS:\\s*(\\d+)", pathlib.Path("/proc/self/status").read_text())[1] + "\\n")
to = dataclasses.replace(load_sealing_key("key"), not_after=2**40)
keyquorum.seal("source", "out", to=to, identity="alice.key.json", name="x", classification="x", progress=report)
"""


def saved_blocks(folder, memory):
    """Runs the producer block by block, and yields how many blocks it has saved."""
    state, environment = folder / ".out.resume", os.environ | {"KEYQUORUM_PASSPHRASE": PASSPHRASE}
    for last in (*[SIZE // BLOCK_BYTES // 6] * 5, None):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        with subprocess.Popen([sys.executable, "-c", PRODUCER], cwd=folder, env=environment, **pipes) as process:
            for number, line in enumerate(process.stdout):
                memory.append(int(line))
                yield state.stat().st_size // 32 - 2 if state.exists() else 0
                process.stdin.write(b"\n")
                if number == last:
                    process.kill()
                    break
        assert process.returncode == (0 if last is None else -9)
    yield SIZE


class Body(io.RawIOBase):
    def __init__(self, file, saved):
        self.file, self.saved, self.durable, self.digests, self.block = file, saved, 0, [], io.BytesIO()

    def readinto(self, buffer):
        number = len(self.digests)
        left = ciphertext_size(SIZE) - number * BLOCK_BYTES
        if (count := self.block.readinto(buffer)) or left <= 0:
            return count
        while self.durable <= number:
            self.durable = next(self.saved)
        data = os.pread(self.file.fileno(), min(left, BLOCK_BYTES), len(MAGIC) + number * BLOCK_BYTES)
        self.digests.append(hashlib.sha256(data).digest())
        self.block = io.BytesIO(data)
        if number % 16 == 15:
            hole = ["-p", "-o4096", f"-l{(number - 1) * BLOCK_BYTES}", f"/proc/{os.getpid()}/fd/{self.file.fileno()}"]
            subprocess.run(["/usr/bin/fallocate", *hole], check=True)
        return self.block.readinto(buffer)


@pytest.mark.release_check
@pytest.mark.timeout(3600)
def test_100_gib_with_five_kills_and_constant_memory():
    vectors, memory = load("data-set"), []
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        folder = Path(name)
        owner = save_keys(folder, "alice", "owner")
        (folder / "key").write_bytes(vectors["vectors"][0]["envelope"])
        (folder / "source").touch()
        os.truncate(folder / "source", SIZE)
        saved = saved_blocks(folder, memory)
        next(filter(None, saved))
        salted = transcript("keyquorum/v1/data-set-resume", (folder / ".out.resume").read_bytes()[:64])
        key = hmac.digest(b"".join(owner.identity.seeds()), salted, "sha256")
        with (
            (folder / ".out.partial").open("rb") as file,
            DecryptingReader(key, body := Body(file, saved), BODY_BINDING) as reader,
        ):
            while reader.read_segment():
                pass
        header = read_sealed(folder / "out")
    seeds = dict(enumerate(map(bytes.fromhex, vectors["seeds"])))
    keys = seed_keys(SUITE, contributions(seeds, sealing_context("demo", 1, SUITE)))
    assert header.unwrap(header.open_parts(keys)) == key
    assert (reader.plaintext_bytes, body_digest(body.digests)) == (SIZE, header.description.body_sha256)
    print(f"{len(memory)} blocks written; memory from {memory[10] >> 10} to {max(memory) >> 10} MiB")
    assert len(memory) < 1.03 * SIZE / BLOCK_BYTES, "finished work was repeated"
    assert max(memory) - memory[10] < 24 << 10, "KiB"
