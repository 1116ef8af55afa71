"""Attacks on the link between the ranks of a job, and from the job on its network. Real WireGuard, real jails."""

import contextlib
import json
import os
import secrets
import socket
import time
from pathlib import Path

import pytest

from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_gpu_worker.jobs.network.private import Network, NetworkPeer
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_gpu_worker.jobs.network.userspace import start_helper
from keyquorum_gpu_worker.sandbox import kernel, namespaces
from keyquorum_gpu_worker.sandbox.processes import children_of
from tests.support.machines import lan as machines
from tests.support.machines import platforms
from tests.support.machines.lan import Lan
from tests.support.machines.ranks_on_lan import ask_all, connect, run_all, started

pytestmark = pytest.mark.slow

KEY = secrets.token_bytes(32)
EXCHANGE = """
    import os, socket, time
    text = os.environ["TEXT"].encode() * 4000
    if os.environ["KEYQUORUM_RANK"] == "0":
        link = socket.create_server(("rank-0", 5000)).accept()[0]
    else:
        while (link := socket.socket()).connect_ex(("rank-0", 5000)):
            time.sleep(0.02)
    link.sendall(text)
    assert link.makefile("rb").read(len(text)) == text
    """
LOOK_AROUND = """
    import errno, glob, json, os, socket, sys
    def contents(path):
        try:
            return open(path, "rb").read().hex()
        except OSError:
            return ""
    def refusal(act):
        try:
            act()
        except OSError as error:
            return errno.errorcode[error.errno]
    udp = socket.socket(type=socket.SOCK_DGRAM)
    print(json.dumps({
        "interfaces": sorted(name for _, name in socket.if_nameindex()),
        "machine": refusal(lambda: socket.create_connection((sys.argv[1], 5001))),
        "tunnel port": refusal(lambda: udp.sendto(b".", (sys.argv[1], 51820))),
        "worker's port": refusal(lambda: udp.bind(("", 7))),
        "tun": refusal(lambda: open("/dev/net/tun")),
        "wireguard": refusal(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 16)),
        "egress": socket.create_connection(("allowed.test", 443)).recv(5).decode(),
        "unix sockets": open("/proc/net/unix").readlines()[1:],
        "programs": [open(path).read() for path in glob.glob("/proc/[0-9]*/comm")],
        "seen": "".join(map(contents, glob.glob("/proc/*/environ") + glob.glob("/keyquorum/network/*"))),
        "host": socket.gethostname(),
        "addresses": [socket.gethostbyname(name) for name in os.environ["KEYQUORUM_HOSTS"].split(",")],
        "variables": dict(os.environ),
    }))
    """


@pytest.fixture(scope="module")
def lan():
    machines.require()
    with Lan(3) as made:
        yield made


@pytest.fixture(scope="module", params=["as it is", "user namespaces"])
def ranks(request, lan):
    """Two ranks whose workers are root, or are not."""
    platforms.require(request.param)
    with started(lan.machines[:2], platforms.PLATFORMS[request.param]) as made:
        connect(made, KEY.hex())
        yield made


@pytest.fixture
def open_on(lan):
    """Makes a rank's network in this process, on one of the machines."""
    with contextlib.ExitStack() as stack:

        def make(machine, rank, nodes=2, **settings):
            place = lan.machines[machine]
            network = place.call(Network, NetworkSettings(address=place.address, **settings), rank, nodes)
            return stack.enter_context(contextlib.closing(network))

        yield make


def listed(*networks):
    return [NetworkPeer(rank, each.public_key, each.endpoint) for rank, each in enumerate(networks)]


def joined(*networks):
    for each in networks:
        each.join(listed(*networks), KEY)
    for each in networks:
        each.wait(60)


def eventually(condition):
    deadline = time.monotonic() + 60
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def wireguard_types(frames):
    """The first byte of each IPv4 packet's UDP payload. Other unicast IPv4 packets count as None."""
    unicast = [frame for frame in frames if frame[12:14] == b"\x08\x00" and not frame[0] & 1]
    return [frame[42] if frame[23] == socket.IPPROTO_UDP else None for frame in unicast]


def test_the_host_records_the_link_and_finds_no_plaintext(lan, ranks):
    text, control = secrets.token_hex(8), secrets.token_hex(8).encode()
    with lan.machines[0].recording() as frames:
        run_all(ranks, ["python", "-S", "main.py"], {"main.py": EXCHANGE}, variables={"TEXT": text})
        with lan.machines[0].call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as plain:
            plain.sendto(control, ("192.0.2.2", 9))
    recorded = b"".join(frames)
    assert control in recorded  # the recording would show plaintext
    assert len(recorded) > 2 * 4000 * len(text)
    assert text.encode() not in recorded
    assert KEY not in recorded
    assert set(wireguard_types(frame for frame in frames if control not in frame)) <= {1, 2, 4}


def test_the_job_sees_only_its_network_and_its_egress_and_no_key(lan, ranks):
    machine = lan.machines[0]
    with machine.call(socket.create_server, (machine.address, 5001)):
        ends = run_all(
            ranks,
            ["python", "-S", "main.py", machine.address],
            {"main.py": LOOK_AROUND},
            egress="allowed.test:443",
            variables={"MASTER_PORT": "1234", "KEYQUORUM_RANK": "9"},
        )
    for rank, found in enumerate(json.loads(end["log"]) for end in ends):
        assert [name for name in found["interfaces"] if name != "lo"] == ["kq0"]
        assert found["machine"] == found["tunnel port"] == "ENETUNREACH"
        assert (found["worker's port"], found["tun"], found["wireguard"]) == ("EACCES", "ENOENT", "EPERM")
        assert found["egress"] == "hello"
        assert not [line for line in found["unix sockets"] if "control" in line]
        assert not [name for name in found["programs"] if "wireguard" in name]
        assert found["seen"]
        assert KEY.hex() not in found["seen"]
        assert KEY.hex().encode().hex() not in found["seen"]
        assert (found["host"], found["addresses"]) == (f"rank-{rank}", ["10.77.0.1", "10.77.0.2"])
        told = found["variables"]
        assert told["KEYQUORUM_RANK"] == told["RANK"] == told["PET_NODE_RANK"] == str(rank)
        assert (told["WORLD_SIZE"], told["MASTER_ADDR"], told["MASTER_PORT"]) == ("2", "rank-0", "1234")
        assert (told["KEYQUORUM_HOSTS"], told["NCCL_SOCKET_IFNAME"]) == ("rank-0,rank-1", "kq0")


def test_wireguard_go_has_no_rights_and_nobody_can_ask_it_for_the_keys(open_on):
    before = children_of(os.getpid())
    first, second = open_on(0, 0), open_on(1, 1)
    joined(first, second)
    if first.implementation != "wireguard-go":
        pytest.skip("this kernel has WireGuard")
    folders = [Path(f"/proc/{pid}") for pid in children_of(os.getpid()) if pid not in before]
    running = [folder for folder in folders if (folder / "comm").read_text() == "wireguard-go\n"]
    assert len(running) == 2
    for folder in running:
        assert KEY.hex().encode() not in (folder / "cmdline").read_bytes() + (folder / "environ").read_bytes()
        assert "CapPrm:\t0000000000000000\n" in (folder / "status").read_text()
        assert list((folder / "root/tmp").iterdir()) == []
        assert not (folder / "root/var/run/wireguard/kq0.sock").is_socket()
        assert not (folder / "root/etc/passwd").exists()
    first.close()
    second.close()
    assert not [folder for folder in running if folder.exists()]


def test_without_the_preshared_key_even_a_listed_machine_does_not_get_in(lan, open_on):
    """The strongest outsider: an honest rank lists its public key. Only the preshared key is missing."""
    honest, outsider = open_on(0, 0), open_on(2, 1)
    honest.join(listed(honest, outsider), KEY)
    outsider.join(listed(honest, outsider), secrets.token_bytes(32))
    with lan.machines[2].recording() as frames:

        def answered():
            with pytest.raises(UnavailableError, match="rank 0 cannot reach rank 1"):
                honest.wait(0.2)
            return 2 in wireguard_types(frames)

        eventually(answered)
        answered()
    assert set(wireguard_types(frames)) == {1, 2}  # the handshake went both ways, and no data followed
    with pytest.raises(UnavailableError):
        outsider.wait(0)


def test_with_the_preshared_key_a_machine_that_is_not_listed_gets_no_answer(lan, open_on):
    first, second, outsider = open_on(0, 0), open_on(1, 1), open_on(2, 0)
    joined(first, second)
    outsider.join(listed(outsider, second), KEY)
    with lan.machines[2].recording() as frames:

        def called():
            with pytest.raises(UnavailableError):
                outsider.wait(0.2)
            return wireguard_types(frames)

        eventually(called)
        called()
    assert set(wireguard_types(frames)) == {1}


def test_a_cut_link_is_noticed_although_the_host_replays_its_recording(lan, open_on):
    first, second = open_on(0, 0, silence_seconds=2), open_on(2, 1, silence_seconds=2)
    with lan.machines[2].recording() as frames:
        joined(first, second)
    old = [frame[42:] for frame in frames if wireguard_types([frame]) == [4] and frame[29] == 3]
    assert old
    lan.machines[2].cut()
    try:
        with lan.machines[1].call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as host:

            def replayed():
                for packet in old:
                    host.sendto(packet, ("192.0.2.1", int(first.endpoint.rpartition(":")[2])))
                return first.broken()

            assert eventually(replayed) == "rank 0 has heard nothing from rank 1 for 2 s"
        assert eventually(second.broken) == "rank 1 has heard nothing from rank 0 for 2 s"
    finally:
        lan.machines[2].mend()


def test_a_job_cannot_crowd_out_the_calls_of_other_ranks(lan):
    with contextlib.ExitStack() as stack:
        made = lan.machines[0].call(start_helper, stack, "namespace", "0", "1420")
        pulse = stack.enter_context(socket.socket(fileno=os.dup(made["pulse"])))

        def flood():
            kernel.enter_namespace(made["net"], kernel.CLONE_NEWNET)
            assert namespaces.start_loopback()
            with socket.socket(type=socket.SOCK_DGRAM) as job:
                for _ in range(100):
                    job.sendto(b"job", pulse.getsockname())

        lan.machines[0].call(flood)
        pulse.settimeout(60)
        pulse.sendto(b"worker", pulse.getsockname())
        assert pulse.recv(16) == b"worker"


def test_a_wrong_list_of_ranks_is_refused_and_changes_nothing(open_on):
    first, second = open_on(2, 0), open_on(2, 1)
    assert first.endpoint != second.endpoint  # two workers on one machine
    own, other = listed(first, second)
    for peers, key in (
        ([own, other], bytes(32)),
        ([own, other], KEY[:31]),
        ([own], KEY),
        ([own, NetworkPeer(0, other.public_key, other.endpoint)], KEY),
        ([own, NetworkPeer(1, own.public_key, other.endpoint)], KEY),
        ([own, NetworkPeer(1, b"short", other.endpoint)], KEY),
        (listed(second, first), KEY),
        ([own, NetworkPeer(1, other.public_key, f"{other.endpoint}\npreshared_key={'0' * 64}")], KEY),
        ([own, NetworkPeer(1, other.public_key, "name.test:51820")], KEY),
    ):
        with pytest.raises(KeyquorumError) as caught:
            first.join(peers, key)
        assert caught.value.reason is Reason.MALFORMED
    joined(first, second)
    with pytest.raises(KeyquorumError, match="already"):
        first.join([own, other], KEY)


def test_a_worker_without_a_free_port_or_without_namespaces_says_so(lan, open_on):
    open_on(2, 0, ports=range(40000, 40001))
    with pytest.raises(KeyquorumError, match="no UDP port from 40000 to 40000 is free") as caught:
        open_on(2, 1, ports=range(40000, 40001))
    assert caught.value.reason is Reason.SANDBOX
    platforms.require("restricted pod")
    with started(lan.machines[2:], platforms.PLATFORMS["restricted pod"]) as restricted:
        (said,) = ask_all(restricted, "open")
    assert (said["reason"], "may not create namespaces" in said["actual"]) == ("SANDBOX", True)
