"""Names and addresses inside a job's network. Each job has its own namespace, so all jobs use the same ones."""

from __future__ import annotations

INTERFACE = "kq0"
NETMASK = "255.255.255.0"
MOST_RANKS = 254
PULSE_PORT = 7
"""A UDP port of the workers. The job has no right to ports below 1024."""


def address_of(rank: int) -> str:
    return f"10.77.0.{rank + 1}"


def name_of(rank: int) -> str:
    return f"rank-{rank}"
