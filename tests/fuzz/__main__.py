"""``python -m tests.fuzz [--seconds N] [TARGET …]``: fuzz each target in a separate process, and print the results.

This needs atheris, which is available for Linux. The corpus grows under ``build/fuzz`` from seeds made at the start.
Findings are saved there as files. Replay one with ``--replay FILE TARGET``.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.fuzz.engine import fuzz_all, instrumented_targets


def main() -> int:
    targets = instrumented_targets()
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(targets)}; default: all")
    parser.add_argument("--seconds", type=int, default=30, help="for each target (30)")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run one input through the one target, and end")
    arguments = parser.parse_args()
    unknown = sorted(set(arguments.targets) - set(targets))
    if unknown:
        parser.error(f"unknown target {', '.join(unknown)}")
    if arguments.replay is not None:
        if len(arguments.targets) != 1:
            parser.error("--replay goes with one target")
        print("accepted" if targets[arguments.targets[0]].accepts(arguments.replay.read_bytes()) else "refused")
        return 0
    return 0 if fuzz_all([targets[name] for name in arguments.targets or targets], arguments.seconds) else 1


if __name__ == "__main__":
    sys.exit(main())
