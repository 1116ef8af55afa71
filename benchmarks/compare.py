"""Compares the speed of two versions: ``python -m benchmarks.compare 6fa53a4 release``.

Runs parts of the benchmarks in alternating rounds, with the source of a commit and with the current tree. Both use the
current virtual environment. The result is the best round, because other work on the machine affects it least. Run
nothing else on the machine.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.__main__ import PARTS, flatten
from tests.support.releases import extract, python_path

ROOT = Path(__file__).resolve().parents[1]
_HIGHER_IS_BETTER = ("per_second", "throughput")


def _run(tree: Path, parts: list[str], out: Path) -> dict[str, float]:
    """Runs one round and returns its figures by dotted name."""
    environment = {**os.environ, "PYTHONPATH": python_path(tree)}
    command = [sys.executable, "-m", "benchmarks", *parts, "--out", str(out)]
    subprocess.run(command, cwd=tree, env=environment, stdout=subprocess.DEVNULL, check=True)
    (file,) = out.iterdir()
    found = json.loads(file.read_text())
    return {name: float(value) for name, value in flatten({part: found[part] for part in parts}) if _is_number(value)}


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _best(name: str, values: list[float]) -> float:
    return max(values) if any(each in name for each in _HIGHER_IS_BETTER) else min(values)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare", description=__doc__)
    parser.add_argument("commit", help="the commit to compare the current tree with")
    parser.add_argument("parts", nargs="+", metavar="PART", choices=list(PARTS), help=f"of {', '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    progress = Console(stderr=True, highlight=False)
    with tempfile.TemporaryDirectory(prefix="keyquorum-compare-") as scratch:
        trees = {arguments.commit: extract(arguments.commit, Path(scratch, "tree")), "present": ROOT}
        found: dict[str, list[dict[str, float]]] = {name: [] for name in trees}
        for number in range(arguments.rounds):
            for name, tree in trees.items():
                progress.print(f"[dim]round {number + 1} of {arguments.rounds}: {name}[/]")
                found[name].append(_run(tree, arguments.parts, Path(scratch, f"{name}-{number}")))
    table = Table("", arguments.commit, "present", "current / before")
    for name in found["present"][0]:
        if name in found[arguments.commit][0]:
            before, now = (_best(name, [each[name] for each in rounds]) for rounds in found.values())
            table.add_row(name, f"{before:g}", f"{now:g}", f"{now / before:.2f}" if before else "")
        else:  # a figure that the earlier version does not have
            table.add_row(name, "", f"{_best(name, [each[name] for each in found['present']]):g}", "")
    Console(highlight=False).print(table)


if __name__ == "__main__":
    main()
