"""The window over a data set's blocks, and the tree of its files."""

import asyncio
import errno
import gc
import io
import os
import subprocess
import sys
import threading
import weakref
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, create_autospec

import pytest

from keyquorum_core.datasets.body import BLOCK_BYTES, BodyCipher, encrypt_blocks, plaintext_before, segments_of
from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_gpu_worker.data.streaming import mounting, server
from keyquorum_gpu_worker.data.streaming.page_cache import PIECE_BYTES, PageCache
from keyquorum_gpu_worker.data.streaming.server import FuseServer
from keyquorum_gpu_worker.data.streaming.tree import FileNode, read_tree
from keyquorum_gpu_worker.data.streaming.window import AHEAD, AbandonedError, BlockWindow
from keyquorum_gpu_worker.data.verified_blocks import VerifiedBlocks
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_runtime.blocks.buffers import Buffers
from keyquorum_runtime.blocks.direct import Direct
from keyquorum_runtime.blocks.layout import BlockLayout
from tests.support.machines import platforms

KEY = bytes(range(32))


def tree(entries, content):
    plain = memoryview(encode_listing(entries) + content)
    return read_tree("folder", len(plain), lambda at, size: [plain[at : at + size]]), plain


def recording(count):
    """A window whose blocks come at once, and the list of those that it has loaded."""
    loaded, zeros = [], memoryview(bytearray(plaintext_before(2) - plaintext_before(1)))

    def load(index):
        loaded.append(index)
        done = Future()
        done.set_result(zeros[: plaintext_before(index + 1) - plaintext_before(index)])
        return done

    return BlockWindow(load, count, plaintext_before(count)), loaded


def test_a_window_reads_ahead_and_forgets_old_blocks():
    window, loaded = recording(100)
    assert [len(each) for each in window.read(plaintext_before(1) - 3, 10, bool)] == [3, 7]
    assert loaded == list(range(2 + AHEAD))
    for index in range(100):
        window.read(plaintext_before(index), 1, bool)
    window.read(0, 1, bool)
    assert loaded == [*range(100), 0]


def test_a_reader_that_goes_on_gets_further_ahead_up_to_a_limit():
    window, loaded = recording(1000)
    ahead = []
    for index in range(900):
        window.read(plaintext_before(index), 1, bool)
        ahead.append(loaded[-1] - index)
    assert ahead == sorted(ahead)
    assert (ahead[1], ahead[-1]) == (AHEAD, 12)
    assert loaded == list(range(912))


@pytest.mark.parametrize("readers", [2, 3, 4, 5])
def test_readers_of_several_parts_do_not_push_out_each_others_blocks(readers):
    window, loaded = recording(1000)
    for step in range(50):
        for index in range(step, readers * 100, 100):
            assert step < 2 or index in loaded
            window.read(plaintext_before(index), 1, bool)
    assert len(loaded) == len(set(loaded))


@pytest.mark.parametrize("behind", [1, 2, 4, 7])
def test_a_reader_that_follows_another_one_uses_its_blocks(behind):
    window, loaded = recording(1000)
    for step in range(400):
        window.read(plaintext_before(step), 1, bool)
        window.read(plaintext_before(max(0, step - behind)), 1, bool)
    assert len(loaded) == len(set(loaded))


def test_a_closed_window_gives_no_bytes_of_the_block_that_was_read_last():
    done = Future()
    done.set_result(memoryview(b"plain"))
    window = BlockWindow(lambda index: done, 1, 5)
    assert [window.read(0, 2, bool), window.read(2, 2, bool), window.read(4, 9, bool)] == [[b"pl"], [b"ai"], [b"n"]]
    window.close()
    with pytest.raises(AbandonedError):
        window.read(0, 1, bool)


def test_a_reader_learns_of_a_bad_block_only_when_it_is_killed():
    failed, looks = Future(), iter([False, True])
    failed.set_exception(MalformedError(Reason.DIGEST, "changed"))
    with pytest.raises(AbandonedError):
        BlockWindow(lambda index: failed, 1, 5).read(0, 5, lambda: next(looks))
    assert not list(looks)


async def test_an_unexpected_error_of_a_block_is_reported_without_its_text(tmp_path, monkeypatch):
    blocks, header, failures = create_autospec(VerifiedBlocks, instance=True), SimpleNamespace(), []
    header.description = SimpleNamespace(body_size=4096)
    blocks.use.side_effect = ValueError("plaintext")
    monkeypatch.setattr(mounting, "VerifiedBlocks", lambda *arguments, **options: blocks)
    how = {"mount": Mock(), "user": None, "until": 0, "waits": Mock(), "failed": failures.append}
    with pytest.raises(KeyquorumError) as caught:
        await asyncio.wait_for(mounting.mount_data_set(Mock(), Mock(), "job", header, KEY, tmp_path, **how), 30)
    assert failures == [caught.value]
    assert (caught.value.reason, caught.value.actual) == (Reason.INTERNAL, "ValueError")
    await asyncio.gather(*mounting._SERVING)


def opened(sealed, listed):
    """What a reader makes of the block ``sealed``, if the list has the digest of ``listed``."""
    cipher, out = BodyCipher(KEY, len(listed)), memoryview(bytearray(BLOCK_BYTES))
    layout = BlockLayout("a" * 64, len(listed), "blake3")
    return layout.verified(
        layout.digest(0, listed), lambda segments: cipher.decrypt_segments(0, segments, out), segments_of(sealed)
    )


def body(plain):
    return bytes(next(encrypt_blocks(KEY, io.BytesIO(plain), [memoryview(bytearray(BLOCK_BYTES))])))


def test_a_block_that_was_decrypted_while_it_arrived_counts_only_with_its_digest():
    plain = os.urandom(5 << 19)
    right, flipped = body(plain), bytearray(body(plain))
    flipped[100] ^= 1
    assert opened(right, right) == (plain,)
    by_a_holder_of_the_key = body(bytes(len(plain)))
    for other in (by_a_holder_of_the_key, flipped, right[: 2 << 20], right[:-1], right + b"x", b""):
        assert opened(other, right) is None
    with pytest.raises(KeyquorumError, match="segment 0 of the artifact does not verify"):
        opened(flipped, flipped)


def test_a_link_has_the_bytes_of_its_file():
    nodes, plain = tree([ListedFile("a", 1), ListedFile("b/c", 2), ListedFile("d", 0, same_as="b/c")], b"xyz")
    link = nodes[nodes[0].children[b"d"] - 1]
    assert plain[link.offset : link.offset + link.size] == b"yz"


@pytest.mark.parametrize(
    ("entries", "content"),
    [
        ([ListedFile("a", 2)], b"x"),
        ([ListedFile("a", 1)], b"xy"),
        ([ListedFile("a", 1), ListedFile("a/b", 1)], b"xy"),
        ([ListedFile("b", 0, same_as="a")], b""),
        ([ListedFile("a/b", 1), ListedFile("c", 0, same_as="a")], b"x"),
    ],
)
def test_a_bad_listing_is_refused(entries, content):
    with pytest.raises(KeyquorumError) as caught:
        tree(entries, content)
    assert caught.value.reason is Reason.BUNDLE


def test_complete_pieces_beyond_the_room_are_dropped_and_only_once():
    dropped, size = [], 20 * PIECE_BYTES + 5
    cache = PageCache(18 * PIECE_BYTES, lambda *piece: dropped.append(piece))
    cache.note(7, size, 0, PIECE_BYTES - 1)
    for _ in range(2):
        for offset in range(0, size, 3_000_000):
            cache.note(2, size, offset, min(3_000_000, size - offset))
        assert dropped == [(2, 0), (2, PIECE_BYTES), (2, 2 * PIECE_BYTES)]


@contextmanager
def mounted(folder, window, **how):
    works = not os.geteuid() and fuse.works(folder / "probe")
    fuse.unmount_below(folder)
    if not works:
        pytest.skip("this process may not mount FUSE")
    device, ended = fuse.mount(folder / "data", folder=False), threading.Event()
    FuseServer(device, [FileNode(0, window.size)], window, (os.geteuid(), os.getegid()), ended.set, **how)
    try:
        yield folder / "data"
    finally:
        window.close()
        fuse.unmount_below(folder)
    assert ended.wait(30)


@pytest.fixture
def withheld(tmp_path):
    """A mounted file whose blocks never come."""
    with mounted(tmp_path, BlockWindow(lambda index: Future(), 4, plaintext_before(4))) as file:
        yield file


TWO_PASSES = """
import mmap, os, re, sys, time
model = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, access=mmap.ACCESS_COPY)
model[4096] = 7
print(sum(model[::4096]))
while int(re.search(r"RssFile:\\s+(\\d+)", open("/proc/self/status").read())[1]) >> 10 > 350:
    time.sleep(0.05)
print(sum(model[::4096]))
"""


@pytest.mark.slow
def test_a_mapped_file_leaves_the_memory_but_what_the_program_has_changed_stays(tmp_path):
    window, loaded = recording(64)
    with mounted(tmp_path, window, room=256 << 20) as file:
        assert subprocess.check_output([sys.executable, "-c", TWO_PASSES, file], timeout=120) == b"7\n7\n"
    assert loaded.count(10) > 1


def test_root_makes_the_kernel_read_far_ahead_in_a_mapped_file(withheld):
    device = withheld.stat().st_dev
    setting = Path(f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}/read_ahead_kb")
    if not os.access(setting, os.W_OK):
        pytest.skip("this process may not write to /sys")
    assert int(setting.read_text()) << 10 == fuse.READ_AHEAD


DETACHED = """
import os, pathlib, select, sys
from keyquorum_gpu_worker.sandbox import fuse
top = pathlib.Path(sys.argv[1])
try:
    device = fuse.mount_for_job(top / "file", folder=False)
except OSError as error:
    sys.exit(print(error.strerror))
poll = select.poll()
poll.register(device, select.POLLERR)
print(len(fuse.detached([top / "file"])), len(poll.poll(0)))
fuse.unmount_below(top)
print(len(fuse.detached([top / "file"])), len(poll.poll(30_000)))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "said"),
    [
        ("user namespaces", "1 0\n0 1\n"),
        ("restricted pod", "this worker is not root, and may not create a user namespace\n"),
    ],
)
def test_the_mount_of_another_user_needs_a_namespace_and_ends_with_its_folder(withheld, tmp_path, platform, said):
    platforms.require(platform)
    command = [*platforms.PLATFORMS[platform], sys.executable, "-c", DETACHED, tmp_path]
    assert subprocess.check_output(command, text=True) == said


def test_a_store_cannot_keep_a_program_from_ending(withheld):
    # The kernel closes the files of an ending process. It waits for the answer, and no signal reaches it any more.
    code = "import os, sys\nfile = os.open(sys.argv[1], os.O_RDONLY)\nfor at in range(8):\n"
    code += "    os.posix_fadvise(file, at << 20, 4096, os.POSIX_FADV_WILLNEED)"
    program = subprocess.Popen([sys.executable, "-c", code, withheld])
    try:
        assert program.wait(60) == 0
    finally:
        program.kill()


def test_a_reader_does_not_count_as_killed_when_the_worker_cannot_look(monkeypatch):
    def fails(self):
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(Path, "read_bytes", fails)
    assert not server._killed(os.getpid())


def test_wiped_buffers_return_their_memory_while_their_user_still_exists():
    buffers = Buffers()
    used, free = buffers.take(), buffers.take()
    used[:5] = b"plain"
    memories = [weakref.ref(each) for each in buffers._all]
    del free
    buffers.wipe()
    assert bytes(used[:5]) == bytes(5)
    assert memories[1]() is None
    del used
    assert memories[0]() is None


async def test_a_transfer_returns_its_memory_at_its_end():
    async with Direct(1) as direct:
        direct.buffer()
        memory = weakref.ref(direct._buffers._all[0])
    assert memory() is None


def test_nothing_keeps_the_key_of_a_data_set_after_the_unmount(tmp_path):
    """The key is in the function that loads the window's blocks."""
    window, gone = BlockWindow(lambda index: Future(), 4, plaintext_before(4)), threading.Event()
    weakref.finalize(window, gone.set)
    gc.disable()
    try:
        with mounted(tmp_path, window, room=0):
            del window
        assert gone.wait(30)
    finally:
        gc.enable()
