"""The image's DHCP client and its script, against a server in a network namespace of their own."""

import shlex
import shutil
import subprocess

import pytest

from deploy.guest.packages import pinned
from deploy.images.role_files import ROOT
from keyquorum_gpu_worker.guest.network import LEASE_SCRIPT, dhcp_client

pytestmark = pytest.mark.release_check

# Like Google Cloud's lease, the network does not contain the router. The guest must ignore the last four options.
SERVER = """
interface host
start 192.0.2.5
end 192.0.2.5
lease_file /run/leases
option subnet 255.255.255.255
option router 192.0.2.1
option dns 192.0.2.2 192.0.2.3
option mtu 1460
option hostname chosen
option domain chosen.example
option search chosen.example
option staticroutes 198.51.100.0/24 192.0.2.9
"""
SCRIPT = """
ip link add type veth
ip link set veth0 name host
ip link set veth1 name eth0
ip address add 192.0.2.1/32 dev host
ip link set host up
ip link set eth0 up
udhcpd /server.conf
{client} >&2
ip -o link show eth0
ip -o -4 address show eth0
ip route
cat /run/resolv.conf
hostname
"""


def test_the_guest_takes_only_numbers_from_a_lease(archive, tmp_path):
    archive.unpack({path: digest for path, digest in pinned("root").items() if "/busybox/" in path}, tmp_path)
    for name in ("usr/sbin", "run", "dev", "proc"):
        (tmp_path / name).mkdir(exist_ok=True)
    (tmp_path / "dev/null").touch()
    (tmp_path / "usr/bin/busybox").rename(tmp_path / "usr/sbin/busybox")
    shutil.copyfile(ROOT / "deploy/guest/dhcp-lease", tmp_path / LEASE_SCRIPT[1:]).chmod(0o755)
    (tmp_path / "server.conf").write_text(SERVER)
    alone = ["unshare", "--map-root-user", "--net", "--uts", "--pid", "--fork", f"--root={tmp_path}", "--mount-proc"]
    script = SCRIPT.format(client=shlex.join(dhcp_client("eth0")))
    said = subprocess.check_output([*alone, "/usr/sbin/busybox", "sh", "-ec", script], text=True)
    for words in (
        "mtu 1460",
        "192.0.2.5/32",
        "default via 192.0.2.1 dev eth0",
        "server 192.0.2.2\nnameserver 192.0.2.3",
    ):
        assert words in said
    assert "chosen" not in said
    assert "198.51.100" not in said
