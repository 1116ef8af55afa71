"""Reads the limits of a grant from the command line."""

from __future__ import annotations

import re

import typer

_UNITS = {"": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}


def output_limit(text: str) -> tuple[str, int]:
    """The name and the bytes of ``--output NAME=SIZE``."""
    found = re.fullmatch(r"(.+)=([0-9]{1,15}) ?([kmg]i?b|)", text, re.IGNORECASE | re.ASCII)
    if found is None:
        raise typer.BadParameter("write a name and a size, such as summary.json=4KiB", param_hint="--output")
    return found[1], int(found[2]) * _UNITS[found[3].lower()]
