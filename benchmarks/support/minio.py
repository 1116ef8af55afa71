"""MinIO on loopback, as the store of a local cluster. It needs ``minio`` on the PATH."""

from __future__ import annotations

import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import Layout
from keyquorum_runtime.listeners.ports import choose_port

STORE = "s3://bucket"


@contextmanager
def minio(folder: Path, layout: Layout, cluster: Cluster) -> Iterator[tuple[int, dict[str, str]]]:
    """Starts MinIO, and the coordinator again with it. Yields its process id, and the variables that reach it."""
    address, secret = f"127.0.0.1:{choose_port()}", secrets.token_hex(16)
    (folder / "disk" / "bucket").mkdir(parents=True)  # MinIO takes a folder of its disk as a bucket
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "MINIO_ROOT_USER": "bench",
        "MINIO_ROOT_PASSWORD": secret,
        **dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off"),
    }
    access = {
        "AWS_ENDPOINT": f"http://{address}",
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": "bench",
        "AWS_SECRET_ACCESS_KEY": secret,
        "AWS_REGION": "us-east-1",
    }
    command = ["minio", "server", "--quiet", "--address", address, str(folder / "disk")]
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as server:
        try:
            while not _ready(address):
                if server.poll() is not None:
                    raise RuntimeError("MinIO did not start")
                time.sleep(0.1)
            config = layout.coordinator / "coordinator.toml"
            kept = [line for line in config.read_text().split("\n") if not line.startswith("store ")]
            config.write_text("\n".join([f'store = "{STORE}"', *kept]))
            cluster.coordinator.environment |= access
            cluster.coordinator.stop()
            cluster.start([cluster.coordinator])
            yield server.pid, access
        finally:
            server.kill()


def _ready(address: str) -> bool:
    with suppress(OSError), closing(HTTPConnection(address, timeout=10)) as http:
        http.request("GET", "/minio/health/cluster")
        return http.getresponse().status == 200
    return False
