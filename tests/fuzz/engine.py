"""Fuzzes targets with atheris, each in a child process of its own.

The product's code is instrumented for coverage when it is imported, so no module may import it earlier. That takes
longer than a short run of one target, so the parent does it once, and forks.
"""

from __future__ import annotations

import io
import os
import re
import sys
import time
import traceback
import warnings
from collections import deque
from contextlib import redirect_stderr
from pathlib import Path

import atheris

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build" / "fuzz"
HANG_SECONDS = 10
"""The time limit for one input. Every parser here normally answers within milliseconds."""
_EXECUTIONS = re.compile(r"stat::number_of_executed_units: +(\d+)")
_COVERAGE = re.compile(r"cov: (\d+) ft: (\d+)")


def instrumented_targets():
    """Import all targets, with coverage of every package of the product."""
    packages = [path.name for parent in ("*", "deploy/*") for path in ROOT.glob(f"{parent}/keyquorum*/")]
    warnings.simplefilter("ignore")  # X.509 parsers warn about what they then refuse
    with atheris.instrument_imports(include=packages), redirect_stderr(io.StringIO()):  # atheris lists every module
        from tests.fuzz.table import TARGETS
    return TARGETS


def _fuzz(target, folder, seconds):
    """Run libFuzzer, which ends this process."""
    seeds, corpus = folder / "seeds", folder / "corpus"
    seeds.mkdir(exist_ok=True)
    corpus.mkdir(exist_ok=True)
    for outdated in seeds.iterdir():
        outdated.unlink()
    for number, data in enumerate(target.seeds()):
        (seeds / str(number)).write_bytes(data)
    options = [f"-max_len={target.max_length}", f"-max_total_time={seconds}", f"-timeout={HANG_SECONDS}",
               "-rss_limit_mb=2048", "-print_final_stats=1", f"-artifact_prefix={folder}/"]  # fmt: skip
    atheris.Setup([sys.argv[0], str(corpus), str(seeds), *options], lambda data: target.accepts(data))
    atheris.Fuzz()


def _start(target, seconds):
    """Start a child that fuzzes the target and writes to the target's log. Return its process id."""
    folder = FOLDER / target.name
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "log").open("wb") as log:
        if child := os.fork():
            return child
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    try:
        _fuzz(target, folder, seconds)
    except BaseException:
        traceback.print_exc()
    os._exit(1)


def _report(name, status, seconds):
    """Print one line about a finished target. Return True if nothing was found."""
    log = (FOLDER / name / "log").read_text("utf-8", errors="replace")
    executions, coverage = _EXECUTIONS.findall(log), _COVERAGE.findall(log)
    done = f"{int(executions[-1]):>10} executions" if executions else "no executions"
    covered = f"{coverage[-1][0]} edges" if coverage else "no coverage"
    is_clean = status == 0 and bool(executions)
    verdict = "ok" if is_clean else f"FINDING: see {FOLDER / name}"
    print(f"{name:<24} {seconds:6.0f} s {done}, {covered}: {verdict}", flush=True)
    return is_clean


def fuzz_all(targets, seconds):
    """Fuzz one target on each core until all have had their turn. Return True if nothing was found."""
    waiting, running, is_clean = deque(targets), {}, True
    while waiting or running:
        while waiting and len(running) < len(os.sched_getaffinity(0)):
            target = waiting.popleft()
            running[_start(target, seconds)] = target.name, time.monotonic()
        child, status = os.wait()
        name, started = running.pop(child)
        is_clean &= _report(name, status, time.monotonic() - started)
    return is_clean
