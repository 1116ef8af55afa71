"""The listener that gives a store on local disk signed URLs, against someone who sees its requests."""

import asyncio
import http.client
import os
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from keyquorum_coordinator.cli import node
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.jobs.stored.artifacts import ArtifactStore
from keyquorum_coordinator.storage.block_listener import BlockListener
from keyquorum_coordinator.storage.objects import URL_SECONDS, open_objects
from keyquorum_core.errors import UnavailableError
from keyquorum_runtime.blocks.checks import CHECK_HEADER, check_of
from keyquorum_runtime.blocks.signed_urls import StoreConnection
from keyquorum_runtime.caller.connection import CoordinatorConnection

PATH = "jobs/a/bundle/b/00000000"


@pytest.fixture
def now():
    return [1000.0]


@pytest.fixture
def objects(tmp_path, now):
    store = open_objects(str(tmp_path))
    listener = BlockListener(store, tmp_path, "127.0.0.1:0", clock=lambda: now[0])
    yield store
    listener.stop()


def status(method, url, body=None, headers=None):
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=30)
    try:
        connection.request(method, f"{parts.path}?{parts.query}", [body] if body else None, headers or {})
        return connection.getresponse().status
    except ConnectionError:  # it has refused before it read the body
        return 403
    finally:
        connection.close()


def test_a_block_is_written_once_and_read_back(objects):
    connection, url = StoreConnection(), objects.signed_url(PATH, write=True)
    connection.exchange(url, PATH, 5, [b"bl", b"ock"])
    assert connection.exchange(objects.signed_url(PATH, write=False), PATH, 5, None) == b"block"
    with pytest.raises(UnavailableError, match="409"):
        connection.exchange(url, PATH, 5, b"other")
    connection.close()
    assert objects.read(PATH, 5) == b"block"


def test_it_serves_again_after_a_lack_of_threads(objects, monkeypatch):
    objects.put(PATH, b"block")
    url = objects.signed_url(PATH, write=False)
    with monkeypatch.context() as patch:
        patch.setattr("threading.Thread.start", Mock(side_effect=RuntimeError("can't start new thread")))
        assert status("GET", url) != 200
    assert status("GET", url) == 200


def test_someone_on_the_network_cannot_change_a_block(objects):
    url = objects.signed_url(PATH, write=True)
    seen = {CHECK_HEADER: check_of(bytes.fromhex(urlsplit(url).fragment), [b"block"]), "Content-Length": "5"}
    assert status("PUT", url, b"other", seen) == 403
    assert status("PUT", url, b"other", seen | {CHECK_HEADER: check_of(bytes(32), [b"other"])}) == 403
    assert not objects.exists(PATH)
    assert status("PUT", url, b"block", seen) == 200


def test_a_url_is_for_one_object_one_method_and_a_short_time(objects, now):
    objects.put(PATH, b"block")
    url = objects.signed_url(PATH, write=False)
    assert status("GET", url) == 200
    assert status("GET", url.replace("00000000", "00000001")) == 403
    assert status("GET", url.replace("until=1", "until=2")) == 403
    assert status("GET", objects.signed_url(PATH, write=True)) == 403
    assert status("GET", objects.signed_url("jobs/../../etc/passwd", write=False)) == 400
    now[0] += URL_SECONDS + 1
    assert status("GET", url) == 403


def test_the_check_is_the_gmac_of_the_block():
    # NIST's test case 13 of GCM: a zero key and nonce, and no data.
    assert check_of(bytes(32), [], bytes(12)) == "00" * 12 + "530f8afbc74536b9a963b4f1c4cb738b"


def written(url, path):
    with closing(StoreConnection()) as connection, suppress(UnavailableError):
        connection.exchange(url, path, 5, b"block")
        return True
    return False


def test_a_block_of_a_data_set_takes_its_room_only_once(objects):
    paths = [f"data/a/0/{digest}" for digest in "bcd"]
    assert [written(objects.signed_url(path, write=True), path) for path in paths] == [True, False, False]
    assert objects.paths("data") == paths[:1]


def test_a_url_cannot_write_into_a_removed_data_set(objects):
    path, other = "data/a/0/b", "data/ab/0/b"
    url, kept = (objects.signed_url(each, write=True) for each in (path, other))
    objects.clear("data/a")
    assert not written(url, path)
    assert written(kept, other)
    assert written(objects.signed_url(path, write=True), path)


@pytest.mark.parametrize("kind", ["bundle", ""])
def test_a_url_cannot_write_into_a_replaced_upload_or_a_deleted_job(objects, kind):
    url = objects.signed_url(PATH, write=True)
    asyncio.run(ArtifactStore(Mock(), objects).sweep("a", kind, frozenset()))
    assert not written(url, PATH)
    assert not objects.paths("jobs")


def test_a_listener_on_all_addresses_is_reached_at_the_coordinators_host(tmp_path):
    store, connection = open_objects(str(tmp_path)), StoreConnection()
    listener = BlockListener(store, tmp_path, "0.0.0.0:0")
    caller = SimpleNamespace(_tls=SimpleNamespace(address="127.0.0.2:7443"))
    block = os.urandom((2 << 20) + 5)  # so that it is written in whole pages, and a rest
    try:
        url = CoordinatorConnection.store_url(caller, store.signed_url(PATH, write=True))
        assert urlsplit(url).hostname == "127.0.0.2"
        connection.exchange(url, PATH, len(block), block)
    finally:
        connection.close()
        listener.stop()
    assert store.read(PATH, len(block)) == block
    assert CoordinatorConnection.store_url(caller, "https://store.example/a") == "https://store.example/a"


def test_the_name_of_each_folder_is_synced_once_and_again_after_it_was_removed(objects, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr("keyquorum_coordinator.storage.objects.sync_file", synced.append)
    objects.put("jobs/a/0", b"block")
    objects.put("jobs/a/1", b"block")
    assert synced == [tmp_path / "jobs", tmp_path]
    objects.clear("jobs/a")
    objects.put("jobs/a/0", b"block")
    assert synced[2:] == [tmp_path / "jobs"]


@pytest.mark.parametrize(
    ("given", "listen", "expected"),
    [
        ("", "0.0.0.0:7443", "0.0.0.0:7410"),
        ("", "[::]:443", "[::]:7410"),
        ("", "127.0.0.1:7443", "127.0.0.1:0"),
        ("none", "0.0.0.0:7443", ""),
        ("192.0.2.1:80", "0.0.0.0:7443", "192.0.2.1:80"),
    ],
)
def test_a_new_coordinator_has_a_listener(tmp_path, given, listen, expected):
    node.init(tmp_path / "main", "demo", listen, blocks_listen=given)
    assert load_config(tmp_path / "main").blocks_listen == expected
