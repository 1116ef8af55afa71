"""Tests blocks in a bucket: signed URLs, falling back to the coordinator, permissions, worker downloads and the
cache.
"""

import asyncio
import hashlib
import json
import os
import threading
import time
from contextlib import closing
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlsplit

import grpc.aio
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from obstore.store import AzureStore, GCSStore

from keyquorum.data.store import Store
from keyquorum_coordinator.data import catalogue
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_coordinator.storage.objects import Objects, open_objects
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.data.block_cache import BlockCache, cache_of
from keyquorum_gpu_worker.data.verified_blocks import VerifiedBlocks
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.blocks import read_urls
from keyquorum_runtime.blocks.layout import MAX_BODY
from keyquorum_runtime.blocks.read_urls import ReadUrls
from keyquorum_runtime.blocks.signed_urls import StoreConnection
from keyquorum_runtime.blocks.transfer import BlockTransfer
from keyquorum_runtime.blocks.write_urls import WriteUrls
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.retry import Backoff
from tests.support.bed.committee import found_committee
from tests.support.bed.scripted_client import ScriptedSession
from tests.support.jobs.deletions import data_set_deletion
from tests.support.outside import s3
from tests.support.rights.uploads import ALICE, BLOCKS, DIGESTS, header_of
from tests.support.scenes.coordinator import Running, claim, refusal, run_job

pytestmark = pytest.mark.slow

HEADER = header_of()
NAME = pb.DataSetName(name=HEADER.digest)


def link(caller):
    return SimpleNamespace(
        channel=caller.channel,
        store_url=str,
        error=lambda error: from_rpc_error(error, "it"),
        transient=lambda _: False,
    )


def transfer(caller, waits=lambda error: None, patience=0, **options):
    return BlockTransfer(link(caller), HEADER, lambda: Backoff(patience), waits, **options)


async def reason(call):
    with pytest.raises(KeyquorumError) as caught:
        await call
    return caught.value.reason


@pytest.fixture
def bucket(monkeypatch):
    with s3.bucket(monkeypatch) as found:
        yield found


@pytest.fixture
async def running(tmp_path, committee, bucket):
    """A coordinator that has the data set."""
    found = await Running.start(
        tmp_path / "c", committee, objects=open_objects("s3://bucket"), max_data_gib_per_owner=1
    )
    key = {"key_id": "shelf", "certificate": b"", "ceremony_id": "", "created_at": 1}
    rows = [KeyRow(epoch=1, state="destroyed", **key), KeyRow(epoch=2, state="retired", **key)]
    await found.server.database.write(lambda session: session.add_all(rows))
    alice = found.caller("owner", "alice")
    await DataStoreStub(alice.channel).Announce(pb.AnnounceDataRequest(header=HEADER.encoded))
    async with transfer(alice) as blocks:
        await blocks.each_block(lambda index: blocks.write(index, DIGESTS[index], BLOCKS[index]))
        await blocks.write(2, blocks.root, b"".join(DIGESTS))
    await DataStoreStub(alice.channel).Complete(NAME)
    yield found
    await found.stop()


async def unfinish(running):
    """The push has not written its list yet."""
    await running.server.database.write(partial(catalogue.mark, HEADER.digest, False))
    await asyncio.to_thread(running.server.objects.clear, f"data/{HEADER.digest}/2")


async def test_blocks_go_directly_or_else_through_the_coordinator(running, alice, bucket):
    assert bucket.signed == 3
    await unfinish(running)
    said = []

    def waits(error):
        said.append(error)
        bucket.refuse = (403, "QuotaExceeded") if len(said) == 1 else None

    async with transfer(alice, waits, patience=60) as blocks:
        assert (await blocks.read(0, DIGESTS[0]), bucket.signed) == (BLOCKS[0], 4)
        bucket.refuse_signed = True
        await blocks.write(1, DIGESTS[1], BLOCKS[1])
        assert (await blocks.read(1, DIGESTS[1]), bucket.signed) == (BLOCKS[1], 5)
        assert [each.reason for each in said] == ["STORAGE", "STORAGE"]
        assert "Signature" not in str(said[0])
        assert await reason(blocks.write(1, DIGESTS[1], bytes(1000))) == "DIGEST"
        assert await reason(blocks.write(1, DIGESTS[1], bytes(1001))) == "TOO_LARGE"


async def test_one_call_gives_several_urls_for_writing_but_none_for_a_complete_data_set(running, alice):
    first, second = (pb.BlockName(data_set=HEADER.digest, index=at, digest=DIGESTS[at]) for at in range(2))
    stub, calls = DataStoreStub(alice.channel), []

    async def locate(request):
        calls.append(request)
        return await stub.Locate(request)

    urls = WriteUrls(locate, 2)
    assert await asyncio.gather(urls.of(first), urls.of(second)) == ["", ""]
    await unfinish(running)
    given = await asyncio.gather(urls.of(first), urls.of(second))
    assert [url.partition("?")[0][-66:] for url in given] == [f"{at}/{DIGESTS[at].hex()}" for at in range(2)]
    assert len(calls) == 2
    with pytest.raises(grpc.aio.AioRpcError, match="too many blocks"):
        await stub.Locate(pb.LocateBlockRequest(block=first, write=True, sends_check=True, also=[second] * 16))


async def test_one_call_gives_the_urls_of_the_following_blocks(alice, bucket):
    locate = DataStoreStub(alice.channel).Locate
    first = pb.BlockName(data_set=HEADER.digest, index=0, digest=DIGESTS[0])
    second = pb.BlockName(data_set="0" * 64, index=1, digest=DIGESTS[1])
    (url,) = (await locate(pb.LocateBlockRequest(block=first, also=[second]))).also
    assert urlsplit(url).path.endswith(f"/{HEADER.digest}/1/{DIGESTS[1].hex()}")
    beyond, outside = pb.BlockName(index=4, digest=DIGESTS[1]), pb.BlockName(index=1, digest=b"../x")
    for also, expected in (([second] * 64, "TOO_LARGE"), ([beyond], "MALFORMED"), ([outside], "MALFORMED")):
        assert (await refusal(locate(pb.LocateBlockRequest(block=first, also=also)))).reason == expected
    async with transfer(alice) as blocks:
        assert [await blocks.read(*each) for each in enumerate(blocks.expect(b"".join(DIGESTS)))] == BLOCKS
    assert bucket.signed == 5


async def test_urls_are_asked_for_in_groups_and_again_after_a_failure_or_a_minute(monkeypatch):
    asked = []

    async def locate(request):
        asked.append(first := request.block.index)
        if len(asked) == 1:
            raise ConnectionError
        assert request.sends_check  # otherwise a URL without a host is withheld
        more = request.also if first < 128 else ()  # then as release 0.2
        return pb.LocateBlockResponse(url=str(first), also=[str(each.index) for each in more])

    urls = ReadUrls(locate, lambda index, digest: pb.BlockName(index=index), [bytes(32)] * 130)
    with pytest.raises(ConnectionError):
        await urls.of(0)
    assert [await urls.of(index) for index in range(131)] == [*map(str, range(129)), "", ""]
    assert asked == [0, 0, 64, 128]
    monkeypatch.setattr(read_urls, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 61))
    assert (await urls.of(1), asked[4:]) == ("1", [0])


async def test_no_other_block_replaces_one_of_a_complete_data_set(running, alice, bucket):
    await running.server.records.settle()
    other, before = bytes(1000), dict(bucket.objects)
    async with transfer(alice) as blocks:
        assert await reason(blocks.write(1, hashlib.sha256(other).digest(), other)) == "DIGEST"
        assert await reason(blocks.write(1, DIGESTS[1], other)) == "DIGEST"
        assert (bucket.objects, bucket.signed) == (before, 3)
        del bucket.objects[blocks.layout.path(1, DIGESTS[1])]
        await blocks.write(1, DIGESTS[1], BLOCKS[1])
    assert bucket.objects == before


async def test_a_store_that_refuses_changes_or_loses_a_block(running, alice, bucket):
    async with transfer(alice) as blocks:
        path = blocks.layout.path(1, DIGESTS[1])
        for changed in (bytes(1000), BLOCKS[1][:-1]):
            bucket.objects[path] = changed
            assert await reason(blocks.read(1, DIGESTS[1])) == "DIGEST"
        assert (await refusal(DataStoreStub(alice.channel).Complete(NAME))).reason == "NOT_FOUND"
        del bucket.objects[path]
        assert await reason(blocks.read(1, DIGESTS[1])) == "NOT_FOUND"
        bucket.objects[blocks.layout.path(2, blocks.root)] = b"".join(reversed(DIGESTS))
        assert await reason(blocks.read(2, blocks.root)) == "DIGEST"
        bucket.refuse = 403, "ExpiredToken"
        assert await reason(blocks.read(0, DIGESTS[0])) == "STORAGE"
    bucket.refuse = None
    await DataStoreStub(alice.channel).Remove(data_set_deletion(running, ALICE, HEADER.digest))
    assert not [each for each in bucket.objects if each.startswith("data/")]


async def test_what_the_coordinator_refuses(running, alice, worker, owner):
    bob = running.caller("owner", "bob")
    for caller, header, expected in (
        (bob, HEADER, "UNKNOWN_OWNER"),
        (worker, HEADER, "ROLE"),
        (alice, header_of(name="b", epoch=1), "KEY_STATE"),
        (alice, header_of(name="b", epoch=3), "EPOCH"),
        (alice, header_of(name="b", key="none"), "UNKNOWN_KEY"),
        (alice, header_of(name="b", body_size=1 << 30), "QUOTA"),
        (alice, header_of(name="b", body_size=MAX_BODY + 1), "TOO_LARGE"),
    ):
        call = DataStoreStub(caller.channel).Announce(pb.AnnounceDataRequest(header=header.encoded))
        assert (await refusal(call)).reason == expected
    assert (await refusal(DataStoreStub(bob.channel).Remove(NAME))).reason == "NOT_FOUND"
    job = await run_job(owner, alice)
    await claim(worker, job)
    for caller, expected in ((bob, ["NOT_FOUND", "NOT_FOUND"]), (worker, ["WRONG_JOB", "ROLE"])):
        async with transfer(caller, job_id=job) as blocks:
            assert [
                await reason(blocks.read(1, DIGESTS[1])),
                await reason(blocks.write(1, DIGESTS[1], b"")),
            ] == expected


@pytest.mark.parametrize(
    ("lie", "expected"), [({"name": "other"}, "DIGEST"), ({"signer": Identity.generate()}, "UNKNOWN_OWNER")]
)
async def test_an_owner_accepts_no_other_data_set_from_the_coordinator(tmp_path, lie, expected):
    committee = found_committee(tmp_path)
    header = header_of(**{"signer": committee.owner.identity} | lie)
    with closing(committee):
        committee.open_all()
        session = ScriptedSession(committee, {"DataStore/Get": pb.StoredDataSet(header=header.encoded)})
        assert await reason(Store(session).get("cohort")) == expected


@pytest.mark.parametrize("signature", ["sig=", "X-Goog-Signature="])
def test_urls_of_azure_and_google_are_signed_and_accepted(bucket, signature):
    """Both sign with a local key. The request then goes to the bucket on loopback, which checks no signature."""
    endpoint, path = os.environ["AWS_ENDPOINT"], "data/x/0/y"
    if signature == "sig=":
        store = AzureStore("bucket", account_name="a", account_key="a2V5", endpoint=endpoint)
    else:
        key = rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        account = {"private_key": key.decode(), "private_key_id": "1", "client_email": "a", "gcs_base_url": endpoint}
        store = GCSStore("bucket", service_account_key=json.dumps(account))
    with closing(StoreConnection()) as connection:
        for data, answer in ((b"x", b""), (None, b"x")):
            url = urlsplit(Objects(store).signed_url(path, write=bool(data)))
            assert signature in url.query
            assert connection.exchange(f"{endpoint}{url.path}?{url.query}", path, 1, data) == answer


def test_a_url_of_another_object_is_not_used(bucket):
    with pytest.raises(KeyquorumError, match="a URL of something else"):
        StoreConnection().exchange(f"{os.environ['AWS_ENDPOINT']}/bucket/other?/data/x", "data/x", 1, b"x")
    assert not bucket.objects


async def test_a_download_is_cached_verified_again_and_can_be_cancelled(alice, bucket, tmp_path):
    config = SimpleNamespace(cache=tmp_path / "cache", cache_mib=16)

    async def read(use=lambda segments: b"".join(map(bytes, segments))):
        async with VerifiedBlocks(link(alice), config, "", HEADER, until=0, waits=lambda error: None) as blocks:
            await blocks.open(whole=True)
            return b"".join([await blocks.use(index, use) for index in range(len(BLOCKS))])

    for downloads in (3, 0, 1):
        bucket.signed = 0
        assert (await read() == b"".join(BLOCKS), bucket.signed) == (True, downloads)
        assert cache_of(config).digests() >= set(DIGESTS)
        if not downloads:  # the host changes the cache
            (config.cache / f"{DIGESTS[1].hex()}.block").write_bytes(bytes(1000))
    assert cache_of(config).data_sets() == [HEADER.digest]

    started, ended = threading.Event(), threading.Event()

    def slow(segments):
        started.set()
        time.sleep(0.2)
        ended.set()

    task = asyncio.create_task(read(slow))
    await asyncio.to_thread(started.wait)
    task.cancel()
    await asyncio.wait([task])
    assert (task.cancelled(), ended.is_set()) == (True, True)


def test_the_cache_keeps_its_limit_and_the_blocks_in_use(tmp_path):
    a, b, c, d = names = [bytes([number]) * 32 for number in range(4)]
    cache = BlockCache(tmp_path, 20)
    for name in (a, b, c):
        cache.put(name, bytes(10), {a, b, c})
    assert [name for name in names if cache.get(name, 10)] == [a, b]
    cache.expect(HEADER.digest, [a])
    cache.put(d, bytes(10), {d})
    assert [name for name in names if cache.get(name, 10)] == [a, d]
    of_another_job = BlockCache(tmp_path, 20)
    assert of_another_job.data_sets() == [HEADER.digest]
    for each, name in ((of_another_job, b), (cache, c), (of_another_job, d)):
        each.put(name, bytes(10), {name})
    assert ([name for name in names if cache.get(name, 10)], cache.data_sets()) == ([c, d], [])
    BlockCache(tmp_path, 10).expect(HEADER.digest, [a])
    (left,) = tmp_path.glob("*.block")
    unusable = BlockCache(left, 20)
    unusable.put(a, bytes(10), {a})
    assert unusable.get(a, 10) == b""
