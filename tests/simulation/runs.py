"""Runs each story in a forked process, on a copy of a stopped cluster. So no story depends on an earlier one."""

import gc
import hashlib
import os
import pickle
import shutil
import signal
import tempfile
import traceback
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from tests.simulation import faults, network, pruning, rules, stories, system  # noqa: F401 - some declare steps
from tests.simulation.decisions import Decisions
from tests.simulation.history import History
from tests.simulation.kernel import clock
from tests.simulation.lies import forks  # noqa: F401 - it declares a step
from tests.simulation.losses import aftermath, readiness, takeovers, timelines  # noqa: F401 - they declare steps
from tests.simulation.model import Model, ViolationError

IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
_OTHER = "2-of-3-other"
"""A second cluster of the same name, whose answers a malicious coordinator can replay."""
_CPU_SECONDS = 300


@dataclass
class Report:
    failure: str = ""
    """Empty if the story has passed."""
    lines: list = field(default_factory=list)
    counts: Counter = field(default_factory=Counter)
    trace: str = ""
    """A digest of the time and the RPC of every message."""
    outputs: str = ""


def run(clusters, kind, steps, seed):
    """``clusters`` is the folder with a stopped cluster of each kind. A missing one is set up first."""
    saved = clusters / kind
    other = clusters / _OTHER
    needs_other = any(step.startswith("lie other_cluster") for step in steps)
    for folder in (saved, other) if needs_other else (saved,):
        if not folder.exists() and (report := _forked(_set_up, folder, 0, {})).failure:
            return report
    answers = _load(other / "answers") if needs_other else {}
    return _forked(lambda history, _: _tell(history, steps), saved, seed, answers)


def _load(file):
    return pickle.loads(file.read_bytes())  # noqa: S301 - the simulation has written it


def _set_up(history, saved):
    cluster = history.cluster
    if saved.name == _OTHER:
        clock.run(60)  # its roster gets another date, and so the cluster another id
    cluster.set_up()
    for step in stories.read(stories.PROLOGUE):
        history.take(step)
    clock.run(10)
    for process in cluster.processes:
        process.kill()
    Path("model").write_bytes(pickle.dumps((history.model, history.decisions, clock.now)))
    Path("answers").write_bytes(pickle.dumps(history.liar.last_answers()))
    shutil.copytree(".", saved)


def _tell(history, steps):
    history.faults.add(("down", ""))
    history.marks.is_planting = True
    for step in ("heal", *steps):
        history.take(step)
    history.lines.append("The story has ended. Everything is tried once more.")
    faults.audit(history)
    history.check_logs()
    history.marks.search(stories.COORDINATOR, *history.cluster.custodians)


def _forked(work, saved, seed, other_cluster):
    with tempfile.TemporaryDirectory(prefix="keyquorum-story-", dir=IN_MEMORY) as folder:
        report = Path(folder, "report")
        if not (child := os.fork()):
            try:
                os.chdir(folder)
                report.write_bytes(pickle.dumps(_in_child(work, saved, seed, other_cluster)))
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(0)
        _, status = os.waitpid(child, 0)
        if not report.exists():
            return Report(f"the story's process ended with {os.waitstatus_to_exitcode(status)}")
        return _load(report)


def _in_child(work, saved, seed, other_cluster):
    signal.setitimer(signal.ITIMER_PROF, _CPU_SECONDS)
    gc.disable()  # a collection would close generators at a moment that the seed does not choose
    for name in ("HOME", "TMPDIR", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"):
        os.environ[name] = tempfile.tempdir = os.getcwd()
    model = Model()
    decisions = Decisions(stories.custodians_of(saved.name))
    if saved.exists():
        shutil.copytree(saved, ".", dirs_exist_ok=True)
        model, decisions, clock.now = _load(Path("model"))
    system.seed((seed, saved.exists()))
    network.chance.seed(seed)
    trace = hashlib.sha256()
    network.taps.append(lambda call, *_: trace.update(f"{clock.now:.3f} {call.method}".encode()))
    history = History(saved.name, model, decisions, other_cluster)
    failure = ""
    try:
        work(history, saved)
    except ViolationError as violation:
        failure = str(violation)
    except Exception as error:
        failure = f"{type(error).__name__}: an unexpected error\n{traceback.format_exc()}"
    history.counts["shares"] = history.shares.counts.total()
    history.counts["votes and decisions"] = decisions.count
    outputs = "".join(f"-- {each.machine.name}\n{each.output.getvalue()}" for each in history.cluster.processes)
    return Report(failure, history.lines, history.counts, trace.hexdigest()[:12], outputs)
