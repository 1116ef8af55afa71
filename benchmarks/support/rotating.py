"""Runs a cluster of "3 of 5" in a new folder. It prints the process ids of coordinator and custodians.
Then, for each line of input, it rotates a key and prints the seconds.

It uses only what every release has, so that it also runs with the source of an earlier one in ``PYTHONPATH``.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import keyquorum
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import create

FIVE = (("c-1", "CH"), ("c-2", "DE"), ("c-3", "IS"), ("c-4", "JP"), ("c-5", "CA"))


def main(folder: Path) -> None:
    layout = create(folder, custodians=FIVE, quorum={"at_least": 3})
    cluster = Cluster(layout)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            client.key_create("bench")
            print(cluster.coordinator.pid, *(each.pid for each in cluster.custodians.values()), flush=True)
            for _ in sys.stdin:
                started = time.perf_counter()
                client.key_rotate("bench")
                print(time.perf_counter() - started, flush=True)
    finally:
        cluster.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
