"""A large image passes through client, coordinator and worker, and none of them grows with it.

``make soak`` takes 64 GiB, and needs three times that on disk. KEYQUORUM_IMAGE_GIB sets another size.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.cluster import Cluster, program
from tests.support import forked
from tests.support.cluster import Running, lay_out
from tests.support.software import digest, image_config, shell_layer, write

SIZE = int(os.environ.get("KEYQUORUM_IMAGE_GIB", "64")) << 30
pytestmark = [
    pytest.mark.release_check,
    pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces"),
    pytest.mark.timeout(7200),
]


def sparse_image(folder):
    """An image as ``docker save`` writes it. Its second layer has a file of SIZE bytes, and then a small one."""
    large, small = tarfile.TarInfo("large"), tarfile.TarInfo("last")
    large.size, small.size = SIZE, 7
    write(folder, {"0.tar": shell_layer()})
    with (folder / "1.tar").open("w+b") as layer:
        layer.write(large.tobuf())
        layer.seek(SIZE, os.SEEK_CUR)
        layer.write(small.tobuf() + b"arrived".ljust(3 * 512, b"\0"))
        layer.seek(0)
        layers = [digest(shell_layer()), "sha256:" + hashlib.file_digest(layer, "sha256").hexdigest()]
    config = json.loads(image_config([])) | {"rootfs": {"type": "layers", "diff_ids": layers}}
    listing = [{"Config": "c.json", "Layers": ["0.tar", "1.tar"]}]
    write(folder, {"c.json": json.dumps(config), "manifest.json": json.dumps(listing)})


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


def peak_until_exit(process):
    """``ru_maxrss`` would include the peak of this test's process."""
    peak = peak_mib(process.pid)
    while process.poll() is None:
        with suppress(TypeError):  # a process that has just ended has no memory
            peak = peak_mib(process.pid)
        time.sleep(0.05)
    return peak


def test_a_large_image_runs_with_constant_memory(tmp_path):
    if shutil.disk_usage(tmp_path).free < 3.2 * SIZE:
        pytest.skip(f"this needs {int(3.2 * SIZE) >> 30} GiB of free disk space")
    settings = 'image = "image"\nentrypoint = "cat /last"\nclassification = "research"\nregions = ["eu"]'
    sparse_image(write(tmp_path / "job", {"job.toml": settings}) / "image")
    layout = lay_out(tmp_path / "cluster")
    (tmp_path / "scratch").mkdir()
    config = layout.worker / "worker.toml"
    config.write_text(f'scratch = "{tmp_path}/scratch"\n' + re.sub(r"(?m)^scratch = .*\n", "", config.read_text()))
    try:
        with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as client:
            client.key_create("large")
            access = ["--profile", layout.profile, "--passphrase-file", layout.owner_passphrase]
            submit = subprocess.Popen(
                [*program("keyquorum"), "job", "submit", tmp_path / "job", "--key", "large", *access]
            )
            of_client = peak_until_exit(submit)
            assert submit.returncode == 0
            (job,) = client.jobs()
            assert (client.wait(job.id), b"".join(client.logs(job.id))) == ("completed", b"arrived")
            peaks = [of_client, peak_mib(cluster.coordinator.pid), peak_mib(cluster.worker.pid)]
    finally:
        shutil.rmtree(layout.coordinator / "artifacts", ignore_errors=True)
    print("MiB of client, coordinator and worker:", peaks)
    assert max(peaks) < 512
