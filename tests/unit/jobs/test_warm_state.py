"""What a warm job keeps between calls, and what it takes over from the caller."""

import decimal
import functools
import importlib
import os
import subprocess
import sys

import numpy as np
import pytest

from keyquorum.executor.call_digest import call_digest
from keyquorum.executor.module_values import ModuleValues
from keyquorum.executor.project import Project
from keyquorum_core.errors import StateError
from tests.support.software import write

# The caller's script talks to the real program over a socket, without a cluster.
CALLER = """
import dataclasses, enum, functools, itertools, os, socket, subprocess, sys, types
import numpy
import helper
from keyquorum.executor import program, project, snapshots, values, versions
from keyquorum.executor.serving import HEADER, FrameKind as Frame

listener = socket.create_server(("127.0.0.1", 0))
address = f"127.0.0.1:{listener.getsockname()[1]}"
job = subprocess.Popen(
    [sys.executable, "-m", "keyquorum.executor.relay", program.PYTHON, address, "60", "hide"],
    env={**os.environ, "KEYQUORUM_OUTPUT": "."},
)
file, known = listener.accept()[0].makefile("rwb"), snapshots.ValueSnapshots(project.Project([helper]), 1 << 20)
numbers, sent = itertools.count(1), {}

def call(function, *arguments):
    pickled = known.pickle(function, arguments, {})
    for part in pickled.parts:
        if part.number not in sent:
            sent[part.number] = part.size
            file.write(HEADER.pack(Frame.PART, part.number, part.size, 0) + b"".join(part.pieces))
    file.write(HEADER.pack(Frame.CALL, next(numbers), len(pickled.content), 0) + pickled.content)
    file.flush()
    kind = None
    while kind not in (Frame.VALUE, Frame.ERROR):
        kind, _, size, _ = HEADER.unpack(file.read(HEADER.size))
        answer = file.read(size)
    return values.read_value(answer, allow_pickle=True) if kind == Frame.VALUE else values.read_error(answer)

T, W, SEEN = 1.0, numpy.zeros(2), []
Kind = enum.Enum("Kind", "A B")

@dataclasses.dataclass
class Shot:
    kind: Kind
    count: int = 1

    @functools.cached_property
    def heat(self):
        return T

class State:
    model = None
    calls = 0

class Special(State):
    calls = 5

def holding(array):
    return lambda: array.sum()

cost, MISSING = holding(W), object()

def is_missing(given=MISSING):
    return given is MISSING

def load():
    State.model = "loaded"

def use():
    State.calls += 1
    SEEN.append(1)
    return State.model, State.calls, len(SEEN)

@functools.cache
def fib(n):
    return n if n < 2 else fib(n - 1) + fib(n - 2)

try:
    assert call(lambda: T) == 1.0
    T = 2.0
    assert call(lambda other: other.T, types.SimpleNamespace(T=0)) == 0
    assert call(lambda: T) == 2.0

    assert call(lambda: (W.sum(), cost())) == (0, 0)
    W += 1
    assert call(lambda: (W.sum(), cost())) == (2, 2)
    assert [call(is_missing), call(is_missing)] == [True, True]

    call(load)
    assert [call(use), call(use)] == [("loaded", 1, 1), ("loaded", 2, 2)]
    State.calls, SEEN = 10, []
    assert call(use) == ("loaded", 11, 1)
    SEEN.append(0)
    assert "have changed `SEEN` in place" in str(call(use))
    SEEN = []
    assert call(use) == ("loaded", 12, 1)
    assert call(lambda: Special.calls) == 5
    Special.calls = 10
    assert call(lambda: Special.calls) == 10

    assert call(Shot, Kind.A) == Shot(Kind.A)
    T = 3.0
    assert Shot(Kind.A).heat == call(lambda: Shot(Kind.A).heat) == 3.0

    assert [call(lambda shot: shot.kind is Kind.B, Shot(Kind.B)) for _ in range(2)] == [True, True]
    assert call(fib, 30) == 832040
    assert call(lambda: fib.cache_info().currsize) == 31
    assert [call(helper.count), call(lambda: helper.count())] == [1, 2]
    assert call(open, "/nowhere").filename == "/nowhere"
    assert "`modules`" in call(__import__, "nothing").__notes__[0]

    weights = [1]
    optimiser = {"weights": weights, "rate": 1}
    call(lambda: optimiser["weights"].append(2))
    optimiser["rate"] = 2
    assert "have changed `optimiser` in place" in str(call(lambda: weights))

    TABLE, argument, before = numpy.ones(50_000), numpy.zeros(50_000), sum(sent.values())
    assert [call(lambda other: TABLE[0] + other[0], argument) for _ in range(3)] == [1, 1, 1]
    assert 800_000 < sum(sent.values()) - before < 810_000, "each array travels once"
    argument += 1
    assert call(lambda other: TABLE[0] + other[0], argument) == 2

    numpy.linalg.__class__ = type("WithProperties", (types.ModuleType,), {})  # as torch.backends.cudnn
    assert call(lambda: numpy.linalg.norm([3, 4])) == 5

    with numpy.errstate(divide="raise"):
        assert type(call(numpy.divide, 1, 0)) is FloatingPointError
    assert call(numpy.geterr) == numpy.geterr()

    private, before = numpy.arange(50_000), sum(sent.values())
    FIRST_ROWS = private[:3]
    assert call(lambda: FIRST_ROWS.sum()) == 3
    assert sum(sent.values()) - before < 1000, "the rest of the array stays at home"

    numpy.__version__, real_version = "0.1", numpy.__version__
    error = ValueError()
    versions.note_differences(error, call(lambda: sys.modules["keyquorum.executor.versions"].imported_versions()))
    assert f"numpy is 0.1 here and {real_version} in the job" in error.__notes__[0]
finally:
    job.kill()
"""
IN_NO_MODULE = "exec(open('caller.py').read(), {'__name__': '__main__'})"  # as under cProfile
HELPER = "calls = []\ndef count():\n    calls.append(1)\n    return len(calls)"


@pytest.mark.parametrize("runner", [["caller.py"], ["-c", IN_NO_MODULE]], ids=["script", "in no module"])
def test_a_variable_keeps_its_value_in_the_job_until_the_caller_changes_it(tmp_path, runner):
    write(tmp_path, {"caller.py": CALLER, "helper.py": HELPER})
    done = subprocess.run([sys.executable, *runner], cwd=tmp_path, env=os.environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_an_idempotency_key_covers_class_variables_and_the_order_of_a_dictionary():
    class Settings:
        layers = (1,)
        _weights = np.zeros(2)

    def train(table):
        return Settings.layers, list(table)

    digests = [call_digest(train, ({"a": 1, "b": 2},), {}) for _ in range(2)]
    digests.append(call_digest(train, ({"b": 2, "a": 1},), {}))
    for name, value in (("layers", (2,)), ("_weights", np.ones(2))):
        setattr(Settings, name, value)
        digests.append(call_digest(train, ({"a": 1, "b": 2},), {}))
    assert digests[0] == digests[1]
    assert len(set(digests)) == 4


def scaled(factor):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*arguments):
            return factor * function(*arguments)

        return wrapper

    return decorate


def bound_method(weight):
    class Model:
        @scaled(1)
        def predict(self):
            return self.weight

    model = Model()
    model.weight = weight
    return model.predict


def decorated_method(factor):
    class Model:
        @scaled(factor)
        def predict(self):
            return 1

    return Model()


def with_attribute(factor):
    def function():
        pass

    function.factor = factor
    return function


@pytest.mark.parametrize(
    "argument",
    [
        bound_method,
        decorated_method,
        with_attribute,
        lambda number: functools.update_wrapper(functools.partial(pow, number), pow),
        lambda number: scaled(number)(os.path.getsize),
    ],
)
def test_an_idempotency_key_covers_what_a_wrapper_holds(argument):
    first, same, other = (call_digest(lambda value: value, (argument(number),), {}) for number in (1, 1, 7))
    assert first == same != other


@pytest.fixture
def lab(tmp_path, monkeypatch):
    files = {"__init__.py": "RATE = 1\ndef energy():\n    return 1", "data/basis.json": "3", ".env": "TOKEN=1"}
    write(tmp_path / "lab", files)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield importlib.import_module("lab")
    del sys.modules["lab"]


def test_a_package_travels_with_its_data_and_an_idempotency_key_covers_it(lab, tmp_path):
    def digest():
        values = ModuleValues(Project([lab]))
        values.update()
        return call_digest(lambda: None, (), {}, values)

    assert set(Project([lab]).files) == {"lab/__init__.py", "lab/data/basis.json"}
    digests = [digest(), digest()]
    write(tmp_path, {"lab/data/basis.json": "4"})
    digests.append(digest())
    lab.RATE = 2
    assert digests[0] == digests[1]
    assert len({*digests, digest()}) == 3


def test_a_package_that_pip_has_put_into_any_folder_counts_as_installed(lab, tmp_path):
    write(tmp_path, {"lab-1.0.dist-info/RECORD": "lab/__init__.py,sha256=x,1"})
    assert not Project().is_missing("lab")
    assert Project().is_missing(__name__)


def test_a_call_is_refused_if_the_job_would_have_other_files_than_the_caller_uses(lab, tmp_path):
    earlier = Project([lab])
    assert earlier.imported() == [lab]
    write(tmp_path, {"lab/__init__.py": "def energy():\n    return 22"})
    with pytest.raises(StateError, match="edited after it was imported"):
        Project([lab]).imported()
    importlib.reload(lab)
    with pytest.raises(StateError, match="edited after this executor was created"):
        earlier.imported()
    later = Project([lab])
    assert later.imported() == [lab]
    write(tmp_path, {"lab/data/basis.json": "44"})
    with pytest.raises(StateError, match=r"basis\.json has changed"):
        later.imported()


def test_an_idempotency_key_covers_the_settings_of_libraries():
    plain = call_digest(lambda: None, (), {})
    with decimal.localcontext(prec=5):
        assert call_digest(lambda: None, (), {}) != plain
