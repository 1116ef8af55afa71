"""The gateway as the KMS v2 plugin of a real API server."""

import shutil
import time
from base64 import b64decode
from contextlib import contextmanager

import httpx
import pytest

from tests.support.cluster import deciding, operator_of
from tests.support.outside.kubernetes import etcd_alone
from tests.support.outside.programs import until
from tests.support.processes.gateway import Gateway, b64, key_service

SECRET = "a secret of the application 4711"
FORBID = '@id("none") forbid(principal, action, resource);'
ENCRYPTION = """
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - kms: {{apiVersion: v2, name: keyquorum, endpoint: "unix://{socket}", timeout: 20s}}
"""
ENCRYPTED = "--encryption-provider-config=encryption.yaml"


@contextmanager
def started(folder):
    config, socket = folder / "gateway.toml", folder / "kms.sock"
    config.write_text('[keys.etcd]\nclassification = "research"\n')
    (folder / "encryption.yaml").write_text(ENCRYPTION.format(socket=socket))
    options = f"--kubernetes-socket={socket}", "--kubernetes-key=etcd", "--check-every=3s"
    with (
        etcd_alone(folder) as kubernetes,
        key_service(folder, "etcd") as cluster,
        Gateway(cluster, config, *options) as gateway,
    ):
        yield kubernetes, cluster, gateway


def write(kubernetes, name, **options):
    return kubernetes.kubectl(f"create secret generic {name}", f"--from-literal=a={SECRET}", **options)


def read(kubernetes, name):
    return b64decode(kubernetes.get(f"/api/v1/namespaces/default/secrets/{name}")["data"]["a"]).decode()


def in_etcd(kubernetes, name):
    key = b64(f"/registry/secrets/default/{name}".encode())
    (found,) = httpx.post(f"{kubernetes.store}/v3/kv/range", json={"key": key}, trust_env=False).json()["kvs"]
    return b64decode(found["value"])


def count(gateway, operation):
    return sum((each["operation"], each["status"]) == (operation, 200) for each in gateway.calls())


def test_secrets_stay_readable_through_a_rotation_and_restarts(tmp_path):
    with started(tmp_path) as (kubernetes, cluster, gateway):
        with kubernetes.api_server(ENCRYPTED):
            write(kubernetes, "old")
            stored = in_etcd(kubernetes, "old")
            assert stored.startswith(b"k8s:enc:kms:v2:keyquorum:")
            assert (b"etcd:v1" in stored, SECRET.encode() in stored) == (True, False)

            gateway.process.kill()
            gateway.start()
            before = count(gateway, "kms-encrypt")
            with cluster.connect() as client:
                client.key_rotate("etcd")
            # A probe of its health makes the API server ask for the key id sooner than once a minute.
            until(lambda: kubernetes.get("/readyz/kms-providers") and count(gateway, "kms-encrypt") > before, "a key")
            until(lambda: kubernetes.get("/readyz"), "the API server")
            write(kubernetes, "new")
            assert b"etcd:v2" in in_etcd(kubernetes, "new")
            assert b"etcd:v1" in in_etcd(kubernetes, "old")

        gateway.process.kill()
        gateway.start()
        before = count(gateway, "kms-decrypt")
        with kubernetes.api_server(ENCRYPTED):
            assert read(kubernetes, "old") == read(kubernetes, "new") == SECRET
            assert count(gateway, "kms-decrypt") >= before + 2  # a quorum has decided on each stored key
            kubernetes.kubectl("replace -f -", text=kubernetes.kubectl("get secrets -A -o json"))
            assert b"etcd:v2" in in_etcd(kubernetes, "old")


def test_an_api_server_starts_at_a_gateway_without_state_while_a_custodian_is_away(tmp_path):
    with started(tmp_path) as (kubernetes, cluster, gateway):
        with kubernetes.api_server(ENCRYPTED):
            write(kubernetes, "old")
        gateway.process.kill()
        cluster.cluster.custodians["jp-1"].stop()
        shutil.rmtree(cluster.layout.root / "state")
        gateway.start()
        with kubernetes.api_server(ENCRYPTED):
            write(kubernetes, "new")
            assert read(kubernetes, "old") == read(kubernetes, "new") == SECRET


@pytest.mark.release_check
def test_a_refusal_stops_writes_but_not_the_reads_of_a_running_api_server(tmp_path):
    with started(tmp_path) as (kubernetes, cluster, _), kubernetes.api_server(ENCRYPTED):
        write(kubernetes, "old")
        with deciding(cluster, operator_of(cluster), FORBID, *cluster.cluster.custodians):
            until(lambda: not kubernetes.get("/readyz"), "the API server to notice")
            time.sleep(180)
            assert "expired" in write(kubernetes, "new", fails=True)
            assert read(kubernetes, "old") == SECRET
