"""Runs in the guest image in place of its worker: ranks in two network namespaces, joined by a veth pair.

It prints what it has seen as one line of JSON. Its neighbours ``lan`` and ``ranks_on_lan`` are copied beside it.
"""

import json
import secrets
import socket
import subprocess
from contextlib import ExitStack, closing

from lan import Namespace
from ranks_on_lan import Rank, connect, run_all

from keyquorum_core.errors import UnavailableError
from keyquorum_core.job.shared_fields import MAX_NODES
from keyquorum_gpu_worker.guest.programs import BUSYBOX
from keyquorum_gpu_worker.jobs.network.private import Network, NetworkPeer
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings

IPV4, IPV6 = ("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")
JOB = """
    import errno, json, os, socket, time
    text = os.environ["TEXT"].encode() * 4000
    if os.environ["KEYQUORUM_RANK"] == "0":
        link = socket.create_server(("rank-0", 5000)).accept()[0]
    else:
        while (link := socket.socket()).connect_ex(("rank-0", 5000)):
            time.sleep(0.1)
    link.sendall(text)
    assert link.makefile("rb").read(len(text)) == text
    try:
        netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 16) and "open"
    except OSError as error:
        netlink = errno.errorcode[error.errno]
    machine = errno.errorcode[socket.socket().connect_ex(("192.0.2.1", 5000))]
    print(json.dumps([sorted(name for _, name in socket.if_nameindex()), netlink, machine]))
    """


def ip(machine, line):
    machine.call(subprocess.check_call, [BUSYBOX, "ip", *line.split()])


def tap():
    made = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    made.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
    made.bind(("veth0", 3))
    return made


def recorded(link):
    frames = []
    try:
        while True:
            frames.append(link.recv(1 << 17))
    except BlockingIOError:
        return frames


def hears(network, seconds):
    try:
        network.wait(seconds)
    except UnavailableError:
        return False
    return True


def main(stack):
    machines = Namespace(stack), Namespace(stack)
    ranks = [stack.enter_context(closing(each.call(Rank, (), IPV4[n], n, 2))) for n, each in enumerate(machines)]
    ip(machines[0], "link add type veth")
    ip(machines[0], f"link set veth1 netns {ranks[1].process.pid}")
    for n, machine in enumerate(machines):
        for line in (f"address add {IPV4[n]}/24 dev", f"address add {IPV6[n]}/64 dev"):
            ip(machine, f"{line} veth{n}")
        ip(machine, f"link set veth{n} up")
    link, text = stack.enter_context(machines[0].call(tap)), secrets.token_hex(8)
    connect(ranks)
    ends = run_all(ranks, ["python", "-S", "main.py"], {"main.py": JOB}, variables={"TEXT": text}, memory_mib=256)
    packets = [frame for frame in recorded(link) if frame[12:14] == b"\x08\x00"]
    seen = {
        "implementations": [each.ask("implementation") for each in ranks],
        "jobs": [json.loads(end["log"]) for end in ends],
        "packets": sorted({(frame[23], frame[42]) for frame in packets}),
        "carried": sum(map(len, packets)) > 2 * 4000 * len(text),
        "plaintext": any(text.encode() in frame for frame in packets),
    }

    def network(rank, nodes):
        settings = NetworkSettings(address=IPV6[rank])
        return stack.enter_context(closing(machines[rank].call(Network, settings, rank, nodes)))

    # Beside the first network, over IPv6. Only the first two ranks of the largest job exist.
    pair, key = (network(0, MAX_NODES), network(1, MAX_NODES)), secrets.token_bytes(32)
    absent = [NetworkPeer(rank, secrets.token_bytes(32), f"[{IPV6[1]}]:9") for rank in range(2, MAX_NODES)]
    for each in pair:
        each.join([*(NetworkPeer(rank, one.public_key, one.endpoint) for rank, one in enumerate(pair)), *absent], key)
    seen["endpoints"] = [each.endpoint for each in pair]
    for _ in range(120):
        if 1 not in pair[0]._pulse.wait(0.5):
            break
    seen["heard"] = list(pair[0]._pulse._heard)

    # Both list each other, but have different preshared keys.
    pair = network(0, 2), network(1, 2)
    for each in pair:
        each.join(
            [NetworkPeer(rank, one.public_key, one.endpoint) for rank, one in enumerate(pair)], secrets.token_bytes(32)
        )
    port, types = int(pair[1].endpoint.rpartition(":")[2]).to_bytes(2, "big"), set()
    for _ in range(120):
        answered = 2 in types
        seen["without the key"] = hears(pair[0], 1)
        types |= {frame[62] for frame in recorded(link) if frame[20] == 17 and port in (frame[54:56], frame[56:58])}
        if answered:
            break
    seen["packets without the key"] = sorted(types)

    return seen


if __name__ == "__main__":
    with ExitStack() as whole:
        print(json.dumps({"seen": main(whole)}), flush=True)
