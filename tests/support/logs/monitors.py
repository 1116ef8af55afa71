"""Checkpoints and leaves for monitors."""

from __future__ import annotations

import time

from keyquorum_core.release.protocol import ReleaseEntry

BEHIND, AHEAD = ("ch-1", "de-1", "de-2"), "fr-1"
JOB, EARLIER = "a" * 26, [b"leaf %d" % n for n in range(5)]
WATCH = ("audit", "watch", "--once", "--key", "demo", "--state")


def release(**more):
    return ReleaseEntry(JOB, "00" * 32, "00" * 32, "11" * 32, "demo", 1, int(time.time()), "worker", **more).to_bytes()


NINE = tuple((f"{each}-1", each.upper()) for each in ("at", "be", "ch", "de", "dk", "fi", "is", "no", "se"))
