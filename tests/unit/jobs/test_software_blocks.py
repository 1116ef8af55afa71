"""The blocks of software, public sources, and the memory that an installation may take."""

import hashlib
import json
from pathlib import Path

import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.jobs.folders.settings import read_settings
from keyquorum_core.datasets.software import SoftwareBlock, SoftwareItem, list_id, read_block_list, write_block_list
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_gpu_worker.sandbox.memory import spare_memory
from keyquorum_runtime.web.public_software import find_wheel, open_wheel
from tests.support.ceremonies import refused
from tests.support.fakes.public_sources import public_sources
from tests.support.software import wheel, write

VECTORS = json.loads((Path(__file__).parents[3] / "docs/spec/vectors/software.json").read_text())
SECRET = bytes.fromhex(VECTORS["secret"])
GIB = 1 << 30


@pytest.mark.parametrize("vector", VECTORS["vectors"], ids=lambda vector: vector["name"])
def test_the_vectors_follow_from_the_specification(vector):
    plaintext = (bytes(range(251)) * (vector["length"] // 251 + 1))[: vector["length"]]
    padded = plaintext + bytes(vector["size"] - 16 - len(plaintext))
    key = blake3(padded, key=SECRET).digest()
    ciphertext = AESGCM(key).encrypt(bytes(12), padded, None)
    assert (key.hex(), blake3(ciphertext).hexdigest()) == (vector["key"], vector["digest"])
    block = SoftwareBlock(key, bytes.fromhex(vector["digest"]), len(plaintext))
    assert SoftwareBlock.encrypt(SECRET, plaintext) == (block, ciphertext)
    assert block.decrypt(ciphertext) == plaintext
    assert list_id(write_block_list({block.digest: block.size})) == vector["list_id"]


def test_a_block_shows_neither_its_content_nor_its_exact_size():
    block, ciphertext = SoftwareBlock.encrypt(SECRET, bytes(100_000))
    other, _ = SoftwareBlock.encrypt(bytes(32), bytes(100_000))
    assert other.digest != block.digest
    refused(Reason.ARTIFACT, other.decrypt, ciphertext)
    assert len(SoftwareBlock.encrypt(SECRET, bytes(99_000))[1]) == len(ciphertext)
    assert block.key.hex() not in repr(block)


def test_lists_and_items_have_one_form():
    first, second = (write_block_list({digest * 32: 4096}) for digest in (b"a", b"b"))
    for listed in (b"", first[:-1], second + first, first + first, write_block_list({bytes(32): 9 << 20})):
        refused(Reason.MALFORMED, read_block_list, listed)
    refused(Reason.MALFORMED, SoftwareItem, "main.py", 1, bytes(64))
    refused(Reason.MALFORMED, SoftwareItem, f"{SOFTWARE}config.json", 9 << 20, bytes(64))


def test_a_source_with_a_password_is_refused_without_showing_it(tmp_path):
    with pytest.raises(KeyquorumError, match="without a login") as caught:
        read_settings(write(tmp_path, {"job.toml": 'public_sources = ["https://me:hunter2@index.example/simple"]'}))
    assert "hunter2" not in str(caught.value)


def test_an_index_is_searched_by_digest_and_leads_to_no_other_plain_server(tmp_path):
    made = wheel(tmp_path, "tool", {})
    sha256 = hashlib.sha256(made.read_bytes()).hexdigest()
    with public_sources() as sources, public_sources() as neighbour:
        sources.add_wheel(made)
        assert open_wheel(sources.index, "Tool", sha256).whole(10_000) == made.read_bytes()
        assert find_wheel(sources.index, "tool", "0" * 64) is None
        assert find_wheel(sources.index, "other", sha256) is None
        sources.files[f"/files/{made.name}"] = f"{neighbour.registry}/token"
        with pytest.raises(KeyquorumError, match="without HTTPS"):
            open_wheel(sources.index, "tool", sha256)
        assert neighbour.asked == []


def test_the_spare_memory_is_that_of_the_machine_or_of_its_container(tmp_path):
    meminfo = write(tmp_path, {"meminfo": f"MemTotal: {64 << 20} kB\nMemAvailable: {10 << 20} kB\n"}) / "meminfo"
    assert spare_memory(meminfo, tmp_path) == 8 * GIB
    kinds = f"file {12 * GIB}\nshmem {10 * GIB}\nslab_reclaimable 0\n"
    write(tmp_path, {"memory.max": str(16 * GIB), "memory.current": str(15 * GIB), "memory.stat": kinds})
    assert spare_memory(meminfo, tmp_path) == 2 * GIB
