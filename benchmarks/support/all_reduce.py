"""An all-reduce between two machines over TCP: each sums one half, and sends the sum back.

The benchmark connects to ``CONTROL`` on each machine's loopback. For each byte that it sends, it gets a line with the
seconds of one all-reduce.

Arguments: the first machine's address, the MiB of the vector, and the rank unless it is in the job's variables.
"""

import os
import socket
import sys
import threading
import time

import numpy as np

CONTROL = ("127.0.0.1", 7001)
_PORT = 7000


def _swap(link: socket.socket, out: np.ndarray, into: np.ndarray) -> None:
    sending = threading.Thread(target=link.sendall, args=[out.data])
    sending.start()
    if link.recv_into(into.data, into.nbytes, socket.MSG_WAITALL) != into.nbytes:
        raise ConnectionError("the other machine has gone")
    sending.join()


def main(first: str, mib: str, given: str = "") -> None:
    rank = int(given or os.environ["KEYQUORUM_RANK"])
    if rank == 0:
        link = socket.create_server((first, _PORT)).accept()[0]
    else:
        while (link := socket.socket()).connect_ex((first, _PORT)):
            time.sleep(0.02)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with socket.create_server(CONTROL) as server:
        control = server.accept()[0]
    halves = np.empty((2, int(mib) << 17), np.float32)
    received = np.zeros_like(halves[0])
    while control.recv(1):
        halves.fill(rank + 1)
        _swap(link, np.zeros(1), np.zeros(1))  # both begin together
        began = time.perf_counter()
        _swap(link, halves[1 - rank], received)
        halves[rank] += received
        _swap(link, halves[rank], halves[1 - rank])
        seconds = time.perf_counter() - began
        assert (halves == 3).all()
        control.sendall(b"%f\n" % seconds)


if __name__ == "__main__":
    main(*sys.argv[1:])
