"""Runs random histories of a cluster. A failure is shortened, and printed with the command that repeats it."""

import argparse
import json
import os
import secrets
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.simulation import disks, network, signatures, stories, system

END = "exit status "


def _parser():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, help="that of the first history; default: random, or 0 with --story")
    parser.add_argument("--runs", type=int, default=20, help="the number of histories")
    parser.add_argument("--steps", type=int, default=100, help="the length of each history")
    parser.add_argument("--topics", default="", help="use only these, such as keys,crashes; default: random ones")
    parser.add_argument("--story", help="run only this story, and print each step")
    parser.add_argument("--outputs", type=Path, help="write the output of the last history's processes to this file")
    parser.add_argument("--clusters", type=Path, help="keep the clusters' set-up in this folder for later runs")
    parser.add_argument("--keep-going", action="store_true", help="list all failures, and do not shorten them")
    parser.add_argument("--serve", action="store_true", help="read one list of these options from each line, as JSON")
    return parser


def _isolate():
    """Starts again with a fixed order of sets, and without the user's settings."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("KEYQUORUM_", "OTEL_"))}
    clean = {name: value for name, value in clean.items() if not name.lower().endswith("_proxy")}
    clean["PYTHONHASHSEED"] = "0"
    if clean != os.environ:
        os.execve(sys.executable, sys.orig_argv, clean)  # noqa: S606 - this very interpreter


def _explain(run, kind, steps, seed, report):
    def fails_alike(shorter):
        nonlocal report
        attempt = run(kind, shorter, seed)
        is_alike = attempt.failure.partition(":")[0] == report.failure.partition(":")[0]
        report = attempt if is_alike else report
        return is_alike

    print("Shortening the story. That takes some minutes.", flush=True)
    story = "; ".join([kind, *stories.shorten(steps, fails_alike)])
    print(*report.lines, report.failure, f"Repeat it with:\n  make simulate SEED={seed} STORY='{story}'", sep="\n")


def _histories(parser, options):
    if options.story is None:
        first = secrets.randbelow(10**6) if options.seed is None else options.seed
        topics = options.topics.replace(",", " ").split()
        if not set(topics) <= set(stories.topics()):
            parser.error(f"the topics are: {', '.join(stories.topics())}")
        return [(seed, *stories.invent(seed, options.steps, topics)) for seed in range(first, first + options.runs)]
    kind, _, steps = options.story.partition(";")
    if kind not in stories.KINDS:
        parser.error(f"a story begins with one of: {', '.join(stories.KINDS)}")
    try:
        return [(options.seed or 0, kind, stories.read(steps))]
    except ValueError as error:
        return parser.error(str(error))


def main(parser, options, clusters):
    from tests.simulation import runs

    def run(*story):
        report = runs.run(clusters, *story)
        if options.outputs:
            options.outputs.write_text(report.outputs)
        return report

    counts = Counter()
    for seed, kind, steps in _histories(parser, options):
        report = run(kind, steps, seed)
        counts += report.counts + Counter(histories=1, failures=bool(report.failure))
        if options.story or (report.failure and options.keep_going):
            print(*report.lines, sep="\n")
        print(f"seed {seed}, {kind}, messages {report.trace}: {report.failure or 'no failure'}", flush=True)
        if report.failure and not (options.story or options.keep_going):
            _explain(run, kind, steps, seed, report)
            return 1
    tried = [name for name in stories.STEPS if counts[f"{name} ok"] or counts[f"{name} failed"]]
    print("succeeded/failed:", ", ".join(f"{name} {counts[f'{name} ok']}/{counts[f'{name} failed']}" for name in tried))
    names = "histories", "steps", "operations", "overlaps", "votes and decisions", "shares", "failures"
    totals = ", ".join(f"{counts[name]} {name}" for name in names)
    print(f"{totals}; {sum(os.times()[:4]):.0f} s of processor time")
    return int(counts["failures"] > 0)


def _serve(clusters):
    """Answers each line with the output, and then the exit status. So the tests import the roles only once."""
    for line in sys.__stdin__:
        print(f"{END}{main(_parser(), _parser().parse_args(json.loads(line)), clusters)}", flush=True)
    return 0


if __name__ == "__main__":
    _options = _parser().parse_args()
    _isolate()
    for _layer in (system, disks, network, signatures):
        _layer.install()
    from tests.simulation import programs

    programs.install()
    with tempfile.TemporaryDirectory(prefix="keyquorum-clusters-") as _folder:
        _clusters = (_options.clusters or Path(_folder)).absolute()
        sys.exit(_serve(_clusters) if _options.serve else main(_parser(), _options, _clusters))
