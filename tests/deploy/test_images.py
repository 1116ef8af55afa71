"""`make test-images`: each image's own command and health check run as its user, on a read-only root."""

import filecmp
import json
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from deploy.images.roles import DATA, PREFIX, ROLES, USER
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import create
from tests.support.outside.deployment import ROOT, THREE, tool, write_job
from tests.support.samples.admission import CONFIG
from tests.support.samples.certificates import certificate

FOLDER = Path(__file__).parents[2] / "dist/images"
pytestmark = [pytest.mark.release_check, pytest.mark.timeout(3600)]
CONTAINER = """
root=$1 folder=$2 target=$3; shift 3
mkdir -p "$root$target"
mount --bind -o ro "$root" "$root"
mount --bind "$folder" "$root$target"
mount -t proc proc "$root/proc"
for each in tmp dev dev/shm; do mkdir -p "$root/$each"; mount -t tmpfs tmpfs "$root/$each"; done
chmod 755 "$root/dev"
for each in null zero urandom; do touch "$root/dev/$each"; mount --bind "/dev/$each" "$root/dev/$each"; done
exec setpriv --no-new-privs chroot "$@"
"""


def file_of(role, folder=FOLDER):
    return Path(folder).absolute() / f"keyquorum-{role}.tar"


class Image:
    """An image that buildah has verified and unpacked. Its containers use the network of the process ``network``."""

    def __init__(self, role, storage, network):
        buildah = "buildah", f"--root={storage}/root", f"--runroot={storage}/run", "--storage-driver=vfs"
        container = tool(*buildah, "from", f"oci-archive:{file_of(role)}").stdout.strip()
        self.root = Path(tool(*buildah, "mount", container).stdout.strip())
        self.network = network
        with tarfile.open(file_of(role)) as archive:

            def blob(descriptor):
                return json.load(archive.extractfile("blobs/" + descriptor["digest"].replace(":", "/")))

            (entry,) = json.load(archive.extractfile("index.json"))["manifests"]
            self.config = blob(blob(entry)["config"])["config"]
        self.start = self.config["Entrypoint"] + self.config["Cmd"]
        self.health = self.config["Healthcheck"]["Test"][1:]
        self.target = "/etc/keyquorum-admission" if role == "admission" else DATA

    def command(self, folder, *arguments):
        outside = "nsenter", f"--target={self.network}", "--net", "unshare", "--mount", "sh", "-ec", CONTAINER, "sh"
        inside = f"--userspec={self.config['User']}", self.root, "env", "-i", *self.config["Env"]
        return [*map(str, (*outside, self.root, folder, self.target, *inside, *arguments))]


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    assert os.geteuid() == 0, "these tests need root, for namespaces"
    storage = tmp_path_factory.mktemp("images")
    hold = "from keyquorum_gpu_worker.sandbox.namespaces import *; print(start_loopback(), flush=True); open(0).read()"
    command = ["unshare", "--net", sys.executable, "-c", hold]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as network:
        assert network.stdout.readline() == b"True\n"
        yield {role: Image(role, storage, network.pid) for role in ROLES}
    shutil.rmtree(storage)


@pytest.mark.parametrize("role", ROLES)
def test_an_image_has_only_its_role_and_no_way_to_root(images, role, tmp_path):
    image = images[role]
    assert [each.name for each in image.root.glob(f"{PREFIX[1:]}/bin/keyquorum*")] == image.config["Entrypoint"]
    assert tool(*image.command(tmp_path, "id", "-u")).stdout == f"{USER}\n"
    assert "Read-only" in tool(*image.command(tmp_path, "touch", "/var/tmp/file"), fails=True).stderr
    assert tool("find", image.root, "-type", "f", "-perm", "/6002").stdout == ""
    assert tool("grep", "-rlF", f"{ROOT}/", f"{image.root}{PREFIX}", fails=True).stdout == ""
    assert file_of(role).stat().st_size < 150 << 20


def test_a_cluster_of_images_runs_a_job(images, tmp_path):
    layout = create(tmp_path / "cluster", **THREE)
    write_job(layout.root / "job", "import numpy; print('the sum is', numpy.arange(10).sum())")
    tool("chown", "-R", f"{USER}:{USER}", layout.root)
    cluster = Cluster(layout)
    checks = {}
    for role, process in zip(["custodian"] * 3 + ["coordinator", "worker"], cluster.processes, strict=True):
        image, folder = images[role], process.command[-1]
        secret = ["--passphrase-file", f"{DATA}/passphrase"] if role == "custodian" else []
        process.command = image.command(folder, *image.start, *secret)
        checks[role] = image.command(folder, *image.health)

    def client(*arguments):
        variables = (
            f"KEYQUORUM_PROFILE={DATA}/profile.toml",
            f"KEYQUORUM_PASSPHRASE={layout.owner_passphrase.read_text()}",
        )
        return tool(*images["client"].command(layout.root, *variables, *arguments)).stdout

    assert "Usage" in client(*images["client"].start)
    with cluster:
        client("keyquorum", "key", "create", "first")
        job = json.loads(client("keyquorum", "job", "submit", f"{DATA}/job", "--key", "first", "--json"))["job_id"]
        assert "the sum is 45" in client("keyquorum", "job", "logs", "--follow", job)
        gateway = images["gateway"]
        allow = "gateway", "allow", "a", "--key=first", "--classification=research", f"--config={DATA}/gateway.toml"
        tool(*gateway.command(layout.root, "keyquorum", *allow))
        start = gateway.command(layout.root, *gateway.start, f"--passphrase-file={DATA}/owner.passphrase")
        process = Process("gateway", start, tmp_path / "gateway.log", dict(os.environ))
        checks["gateway"] = gateway.command(layout.root, *gateway.health)
        process.launch()
        try:
            process.wait_ready()
            assert "a key works" in process.log.read_text()
            for check in checks.values():
                tool(*check)
        finally:
            process.stop()
    for check in checks.values():
        tool(*check, fails=True)


def test_the_webhook_serves(images, tmp_path):
    image = images["admission"]
    (tmp_path / "admission.toml").write_text(CONFIG.replace("127.0.0.1:0", "127.0.0.1:8443"))
    for name, data in zip(("tls.crt", "tls.key"), certificate(1), strict=True):
        (tmp_path / name).write_bytes(data)
    tool("chown", "-R", f"{USER}:{USER}", tmp_path)
    process = Process("webhook", image.command(tmp_path, *image.start), tmp_path / "log", dict(os.environ))
    process.launch()
    try:
        assert "8443" in process.popen.stdout.readline(), process.log.read_text()
        tool(*image.command(tmp_path, *image.health))
    finally:
        process.stop()
    tool(*image.command(tmp_path, *image.health), fails=True)


def test_a_second_build_gives_the_same_bytes(tmp_path, monkeypatch):
    (work := tmp_path / "No-_image").mkdir()  # an image cannot have this name
    monkeypatch.setenv("TMPDIR", str(work))
    options = shlex.split(os.environ.get("KEYQUORUM_IMAGE_OPTIONS", ""))
    tool("python", "-m", "deploy.images", *options, "--out", tmp_path)
    assert [role for role in ROLES if not filecmp.cmp(file_of(role), file_of(role, tmp_path), shallow=False)] == []
