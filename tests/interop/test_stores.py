"""The coordinator's store on the real MinIO and Azurite. All credentials are dummies."""

import base64
import hmac
import io
import re
import socket
from contextlib import contextmanager
from email.utils import formatdate
from urllib.request import Request, urlopen

import pytest
from obstore.store import from_url

from keyquorum_coordinator.storage.objects import open_objects, stored
from keyquorum_coordinator.storage.versions.azure import AzureBucket
from keyquorum_coordinator.storage.versions.bucket import ObjectVersion
from keyquorum_coordinator.storage.versions.s3 import S3Bucket
from keyquorum_core.errors import UnavailableError
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, eventually, lay_out
from tests.support.outside.minio import SECRET, minio
from tests.support.outside.programs import free_port, running
from tests.support.software import write

KEY = base64.b64encode(SECRET.encode()).decode()


@contextmanager
def azurite(folder, port):
    def ready():
        socket.create_connection(("127.0.0.1", port)).close()
        return True

    options = ("--disableTelemetry", "--skipApiVersionCheck", "--blobHost", "127.0.0.1", "--blobPort", port, "-l", ".")
    with running("azurite-blob", *options, folder=folder, ready=ready, AZURITE_ACCOUNTS=f"testaccount:{KEY}"):
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        signed = ["PUT", *[""] * 11, *map(":".join, headers.items()), "/testaccount/testaccount/bucket"]
        signature = hmac.digest(SECRET.encode(), "\n".join([*signed, "restype:container"]).encode(), "sha256")
        headers["Authorization"] = f"SharedKey testaccount:{base64.b64encode(signature).decode()}"
        endpoint = f"http://127.0.0.1:{port}/testaccount"
        urlopen(Request(f"{endpoint}/bucket?restype=container", method="PUT", headers=headers)).close()  # noqa: S310
        yield {
            "AZURE_STORAGE_ENDPOINT": endpoint,
            "AZURE_ALLOW_HTTP": "true",
            "AZURE_STORAGE_ACCOUNT_NAME": "testaccount",
            "AZURE_STORAGE_ACCOUNT_KEY": KEY,
        }


@pytest.fixture(scope="module", params=["s3", "az"])
def scheme(request, tmp_path_factory):
    """Starts the store, and puts its variables into the environment."""
    start = {"s3": minio, "az": azurite}[request.param]
    with start(tmp_path_factory.mktemp(request.param), free_port()) as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        yield request.param


async def failure(url):
    with pytest.raises(UnavailableError) as caught:
        await stored(open_objects(url).get, "a", 0, 1)
    assert caught.value.reason == "STORAGE"
    assert SECRET not in str(caught.value)
    return caught.value.actual


async def test_a_missing_object_differs_from_a_missing_bucket(scheme):
    good, misspelt = open_objects(f"{scheme}://bucket/kq"), open_objects(f"{scheme}://bukket/kq")
    assert (good.read("a", 1), good.exists("a")) == (None, False)
    with pytest.raises(FileNotFoundError):
        good.get("a", 0, 1)
    for call in (lambda: misspelt.read("a", 1), lambda: misspelt.exists("a")):
        with pytest.raises(OSError, match="the bucket is missing"):
            call()
    assert re.search("NoSuchBucket|ContainerNotFound", await failure(f"{scheme}://bukket/kq"))


def test_the_store_accepts_the_signatures_of_requests_for_versions(scheme, monkeypatch):
    """Azurite has no versioning, but it checks these signatures."""
    url, kind = f"{scheme}://bucket/signed", {"s3": S3Bucket, "az": AzureBucket}[scheme]
    open_objects(url).put("data/a b", b"block")
    absent = [ObjectVersion("data/c d", "2026-01-01T00:00:00.0000000Z" if scheme == "az" else "null", False)]
    kind(from_url(url)).delete(absent)
    assert list(kind(from_url(url)).listed("data/a ")) == [ObjectVersion("data/a b", "null", True)]
    monkeypatch.setenv({"s3": "AWS_SECRET_ACCESS_KEY", "az": "AZURE_STORAGE_ACCOUNT_KEY"}[scheme], "d3Jvbmdrd3k=")
    with pytest.raises(OSError, match="HTTP status 403"):
        kind(from_url(url)).delete(absent)


async def test_errors_keep_their_cause(scheme, monkeypatch):
    prefix, url = {"s3": "AWS", "az": "AZURE"}[scheme], f"{scheme}://bucket/kq"
    with monkeypatch.context() as patch:
        patch.delenv(f"{prefix}_ALLOW_HTTP")
        assert f"{prefix}_ALLOW_HTTP" in await failure(url)
    with monkeypatch.context() as patch:
        patch.setenv({"s3": "AWS_SECRET_ACCESS_KEY", "az": "AZURE_STORAGE_ACCOUNT_KEY"}[scheme], "d3Jvbmdrd3k=")
        assert re.search("SignatureDoesNotMatch|AuthorizationFailure", await failure(url))
    monkeypatch.setenv(
        {"s3": "AWS_ENDPOINT", "az": "AZURE_STORAGE_ENDPOINT"}[scheme], f"http://127.0.0.1:{free_port()}"
    )
    assert "Connection refused" in await failure(url)


def test_a_job_waits_while_the_bucket_is_misspelt(scheme, tmp_path):
    layout = lay_out(tmp_path / "cluster")
    config = layout.coordinator / "coordinator.toml"
    config.write_text(f'store = "{scheme}://bucket/kq"\n' + re.sub(r"(?m)^store = .*\n", "", config.read_text()))
    settings = 'entrypoint = "cat /data/c"\nclassification = "research"\nregions = ["eu"]\ndata.cohort = "/data/c"'
    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:

        def restart(old, new):
            cluster.coordinator.stop()
            config.write_text(config.read_text().replace(old, new))
            cluster.start([cluster.coordinator])

        client.key_create("shelf")
        sealed = tmp_path / "cohort.kqs"
        client.encrypt("shelf", io.BytesIO(b"patients"), sealed, classification="research", name="cohort")
        client.data_push(sealed)
        client.data_pull("cohort", tmp_path / "copy.kqs")
        assert (tmp_path / "copy.kqs").read_bytes() == sealed.read_bytes()

        cluster.worker.stop()
        job = client.submit(write(tmp_path / "job", {"job.toml": settings, "unused": ""}), key="shelf")
        restart("bucket", "bukket")
        eventually(lambda: "the bucket is missing" in str(client.status().findings), "a finding", 90)
        cluster.start([cluster.worker])
        with pytest.raises(UnavailableError, match=r"NoSuchBucket|ContainerNotFound"):
            client.job(job.id)
        restart("bukket", "bucket")
        assert (client.wait(job.id, timeout=120), b"".join(client.logs(job.id))) == ("completed", b"patients")
        client.data_remove("cohort")
    assert open_objects(f"{scheme}://bucket/kq").paths("data") == []
