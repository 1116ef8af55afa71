"""A call computes with the caller's settings, or fails. The job's real program runs here without a cluster."""

import importlib
import os
import pickle
import subprocess
import sys
import time
from types import SimpleNamespace

import numpy as np
import pytest

from keyquorum.executor import program
from keyquorum.executor.function_job import FunctionJob, program_files
from keyquorum.executor.project import Project
from keyquorum.executor.samples import DrawnSamples
from keyquorum.executor.snapshots import ValueSnapshots
from keyquorum.executor.values import read_value
from keyquorum_core.errors import MalformedError, StateError
from keyquorum_core.job.manifest import Resources
from tests.support.software import write

SETTINGS = """
import dataclasses, functools, logging, os, re, threading
from pathlib import Path
from random import random

HERE = Path(__file__).parent
STEP = 1 / 252
MARKET = dict(rate=0.05)
BOOK = {}
NAMES = {"a", "b", "c", "d"}
OPTIONAL = 1
MISSING = object()
PID = 0
log, pattern, lock = logging.getLogger(__name__), re.compile("a+"), threading.Lock()

@dataclasses.dataclass
class Model:
    depth: int = 1
    shots = 2**3
    def predict(self):
        return self.depth

class Client:
    def __init__(self):
        self.lock, self.retries = threading.Lock(), 1

def remembered(function):
    answers = {}
    @functools.wraps(function)
    def wrapper(x):
        return answers.setdefault(x, function(x))
    return wrapper

@remembered
def scaled(x):
    return x * STEP

def times(factor):
    return lambda x: factor * x * STEP

def helper(given=MISSING, size=1):
    return given is MISSING, size

model, client, double = Model(), Client(), times(2)
"""
PACKAGE = """
from . import settings
from .settings import MARKET, helper

def report():
    s = settings
    plain = s.STEP, s.MARKET, s.BOOK, hasattr(s, "OPTIONAL"), MARKET is s.MARKET, (s.HERE / "data.txt").read_text()
    return *plain, s.model.predict(), s.Model.shots, s.Model().depth, s.scaled(1), s.double(1), s.helper(), helper()
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path / "home")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load(source=PACKAGE):
        write(tmp_path / "home/lab", {"__init__.py": source, "settings.py": SETTINGS, "data.txt": "data"})
        importlib.invalidate_caches()
        return importlib.import_module("lab")

    yield load
    for name in [name for name in sys.modules if name.partition(".")[0] == "lab"]:
        del sys.modules[name]


@pytest.fixture
def run(tmp_path):
    def run(lab, function, per_machine=(), env=None):
        project = Project([lab], per_machine, env or {})
        pickled = ValueSnapshots(project).pickle(function, (), {})
        call = pickle.dumps((pickled.content, {part.number: b"".join(part.pieces) for part in pickled.parts}))
        folder = write(
            tmp_path / f"job-{time.monotonic_ns()}", {**project.files, **program_files(), program.CALL: call}
        )
        done = subprocess.run(
            [sys.executable, "-m", "keyquorum_calls.program", program.PYTHON],
            cwd=folder,
            env={"KEYQUORUM_OUTPUT": str(folder), "TZ": "UTC", **(env or {})},
            capture_output=True,
            text=True,
        )
        if (folder / program.REFUSAL).exists():
            return SimpleNamespace(refusal=(folder / program.REFUSAL).read_text(), sent=call)
        assert done.returncode == 0, done.stderr
        return SimpleNamespace(
            value=read_value((folder / program.VALUE).read_bytes()),
            log=done.stderr,
            sent=call,
            drawn=(folder / program.DRAWN).read_bytes(),
        )

    return run


def test_equal_values_stay_the_jobs_own(load, run):
    lab = load()
    outcome = run(lab, lab.report)
    assert (outcome.value, outcome.log) == (lab.report(), "")


def test_each_kind_of_change_reaches_the_job_and_its_log(load, run):
    lab = load()
    settings = lab.settings
    settings.scaled(1)  # it remembers the old step
    settings.STEP = 1 / 12
    settings.MARKET["rate"] = 0.2
    settings.BOOK["bond"] = np.float32(100)
    settings.Model.shots = settings.model.depth = 5
    settings.Model.__init__.__defaults__ = (7,)
    settings.Model.predict = lambda self: -self.depth
    settings.helper.__defaults__ = (settings.MISSING, 3)
    settings.double = settings.times(4)
    del settings.OPTIONAL
    outcome = run(lab, lab.report)
    assert outcome.value == lab.report()
    assert "`lab.settings.STEP` now has the caller's value" in outcome.log


def test_a_change_after_the_first_call_travels_too(load):
    lab = load()
    snapshots = ValueSnapshots(Project([lab]))
    helper = lab.settings.helper

    def changed():
        snapshots.pickle(lab.report, (), {})
        return {".".join(address[1:]) for address in snapshots.modules.changed}

    assert changed() == set()
    lab.settings.helper = len
    assert changed() == {"helper"}
    lab.settings.helper = helper
    lab.settings.BOOK["bond"] = lab.settings.Model.shots = lab.settings.NEW = 1
    assert changed() == {"BOOK", "Model.shots", "NEW"}
    lab.settings.client.retries = 2
    with pytest.raises(MalformedError, match=r"changed `lab\.settings\.client`.*per_machine"):
        changed()


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("client", lambda settings: setattr(settings.client, "retries", 2)),
        ("helper", lambda settings: setattr(settings, "helper", settings.remembered(settings.helper))),
        ("BOOK", lambda settings: settings.BOOK.update(large=bytes(5 << 20))),
    ],
)
def test_a_differing_value_that_cannot_travel_fails_the_call_by_name(load, run, name, change):
    lab = load()
    change(lab.settings)
    outcome = run(lab, lambda: 1)
    assert f"per_machine=['{name}']" in outcome.refusal
    assert len(outcome.sent) < 100_000
    assert run(lab, lambda: 1, per_machine=[name]).value == 1


def test_a_machines_own_value_is_listed_once(load, run):
    lab = load("import os\nfrom . import settings\nsettings.PID = PID = os.getpid()\ndef pid(own=PID):\n return own")

    def are_own():
        return [pid == os.getpid() for pid in (lab.PID, lab.settings.PID, lab.pid())]

    assert run(lab, are_own).value == [False] * 3
    assert run(lab, are_own, per_machine=["PID"]).value == [True] * 3


def test_two_jobs_that_draw_from_a_modules_seeded_generator_are_noticed(load, run):
    lab, samples = load("import random\nrng = random.Random(0)\ndef draw(): return rng.random()"), DrawnSamples()
    samples.note(run(lab, lambda: 1).drawn, "draws nothing")
    samples.note(run(lab, lab.draw).drawn, "first")
    with pytest.raises(StateError, match="repeated the random samples"):
        samples.note(run(lab, lab.draw).drawn, "second")


READER = """
import os
os.environ.setdefault("LAB_THREADS", "4")

def setting(name):
    try:
        return os.getenv(name)
    except Exception:
        return "swallowed"
"""


def test_a_variable_that_is_set_only_at_home_fails_the_code_that_reads_it(load, run, monkeypatch):
    monkeypatch.setenv("LAB_SHOCK", "hunter2")
    monkeypatch.setenv("LAB_THREADS", "4")
    lab = load(READER)

    def read():
        return lab.setting("LAB_" + "SHOCK"), os.environ["LAB_THREADS"], os.getenv("LAB_UNSET")

    failed = run(lab, read)
    assert "LAB_SHOCK" in failed.refusal
    assert "`env` or `secrets`" in failed.refusal
    assert b"hunter2" not in failed.sent
    assert "LAB_SHOCK" in run(lab, lambda: "LAB_SHOCK" in os.environ).refusal
    assert run(lab, read, env={"LAB_SHOCK": "0.3"}).value == ("0.3", "4", None)
    assert run(lab, read, per_machine=["LAB_SHOCK"]).value == (None, "4", None)
    monkeypatch.setenv("LAB_THREADS", "77")
    assert "LAB_THREADS" in run(lab, lambda: lab.setting("OTHER")).refusal


def test_a_modules_copy_of_the_environment_stays_at_home(load, run, monkeypatch):
    monkeypatch.setenv("LAB_TOKEN", "hunter2")
    lab = load("from os import environ\nHEADERS = {'authorization': 'Bearer ' + environ['LAB_TOKEN']}")
    outcome = run(lab, lambda: lab.HEADERS)
    assert "LAB_TOKEN" in outcome.refusal
    assert b"hunter2" not in outcome.sent


@pytest.mark.parametrize(
    ("name", "source", "per_machine"),
    [
        ("LAB_OTHER", "dict(os.environ)", []),
        ("LAB_TOKEN", "{name.lower(): value for name, value in os.environ.items()}.get('lab_token')", []),
        ("LAB_OTHER", "os.getenv('LAB_OTHER')", ["LAB_OTHER"]),
        ("KEYQUORUM_PASSPHRASE", "os.getenv('KEYQUORUM_PASSPHRASE')", []),
    ],
)
def test_no_way_of_copying_the_environment_sends_it(load, run, monkeypatch, name, source, per_machine):
    monkeypatch.setenv(name, "hunter2")
    outcome = run(load(f"import os\nCOPY = {source}"), lambda: 1, per_machine)
    assert "lab.COPY" in outcome.refusal
    assert b"hunter2" not in outcome.sent


@pytest.mark.parametrize(
    "source",
    [
        "[value for name, value in os.environ.items() if name.startswith('LAB_')]",
        "os.environ.copy().get('LAB_SHOCK')",
        "collections.ChainMap({}, os.environ).get('LAB_SHOCK')",
    ],
)
def test_a_loop_a_copy_or_a_library_does_not_hide_a_missing_variable(load, run, monkeypatch, source):
    monkeypatch.setenv("LAB_SHOCK", "0.3")
    lab = load(f"import collections, os\ndef read():\n return {source}\ndef child():\n return bool(dict(os.environ))")
    assert "LAB_SHOCK" in run(lab, lab.read).refusal
    assert run(lab, lab.child).value


def test_the_callers_default_does_not_replace_what_the_option_env_has_set(load, run, monkeypatch):
    lab = load("import os\nSHOCK = float(os.getenv('LAB_SHOCK', 0.1))\nSTEP = 1\ndef read():\n return SHOCK, STEP")
    lab.STEP, env = 2, {"LAB_SHOCK": "0.3"}
    assert "lab.SHOCK, lab.STEP. Pass per_machine=['LAB_SHOCK']" in run(lab, lab.read, env=env).refusal
    assert run(lab, lab.read, ["LAB_SHOCK", "SHOCK"], env).value == (0.3, 2)
    monkeypatch.setenv("LAB_SHOCK", "0.1")
    assert run(lab, lab.read, env={"LAB_SHOCK": "0.1"}).value == (0.1, 2)


def test_only_a_variable_that_the_job_gets_with_another_value_counts_as_differing(monkeypatch):
    for name in ("LAB_SAME", "LAB_SOURCE", "LAB_TOKEN", "LAB_CHANGED"):
        monkeypatch.setenv(name, "1")
    secrets = {"LAB_TOKEN": {"env": "LAB_SOURCE"}, "LAB_FILE": {"file": "token"}}
    options = {"env": {"LAB_SAME": "1", "LAB_CHANGED": "2"}, "secrets": secrets}
    job = FunctionJob.read("job", (), False, options, Resources())
    assert Project(given=job.variables).environment().differing == {"LAB_CHANGED", "LAB_FILE"}


def test_a_module_keeps_the_jobs_output_folder(load, run, tmp_path):
    lab = load("import os, pathlib\nMODEL = pathlib.Path(os.getenv('KEYQUORUM_OUTPUT', 'out'), 'model')")
    assert run(lab, lambda: str(lab.MODEL)).value.startswith(f"{tmp_path}/job-")
    lab.OTHER = 1
    assert "KEYQUORUM_OUTPUT" in run(lab, lambda: 1).refusal


def test_a_pool_and_a_temporary_folder_stay_the_jobs_own(load, run):
    lab = load(
        "import concurrent.futures as f, tempfile\nPOOL, TMP = f.ThreadPoolExecutor(), tempfile.TemporaryDirectory()"
    )
    with lab.POOL, lab.TMP as at_home:
        lab.POOL.submit(int).result()
        outcome = run(lab, lambda: lab.POOL.submit(str, lab.TMP.name).result())
    assert (outcome.value != at_home, outcome.log) == (True, "")


@pytest.mark.parametrize("zone", ["JST-9", "CET-1CEST,M3.5.0,M10.5.0/3", "America/New_York"])
def test_the_time_zone_travels(load, run, zone):
    def local_times():
        return [time.ctime(moment) for moment in (1800036000, 1815000000)]

    lab = load("")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", zone)
        time.tzset()
        outcome, at_home = run(lab, local_times), local_times()
    time.tzset()
    assert outcome.value == at_home


def test_a_library_setting_that_an_import_has_made_and_the_caller_has_undone_is_undone_in_the_job(load, run):
    with np.errstate():
        lab = load("import numpy\nnumpy.seterr(divide='ignore')")
        np.seterr(divide="warn")
        assert run(lab, np.geterr).value == np.geterr()
