"""What a warm job keeps between calls, and what it takes over from the caller."""

import os
import subprocess
import sys

import numpy as np
import pytest

from keyquorum.functions.call_digest import call_digest
from tests.support.software import write

# The caller's script talks to the real program over a socket, without a cluster.
CALLER = """
import dataclasses, enum, functools, socket, subprocess, sys, types
import numpy
import helper
from keyquorum.calls import pickling, program, serving, values

listener = socket.create_server(("127.0.0.1", 0))
address = f"127.0.0.1:{listener.getsockname()[1]}"
job = subprocess.Popen([sys.executable, "-m", "keyquorum.calls.serving", program.PYTHON, address, "60"])
file, variables = listener.accept()[0].makefile("rwb"), pickling.Variables()

def call(function, *arguments):
    content = b"".join(pickling.pickle_call(function, arguments, {}, variables, {"helper"}))
    file.write(serving.HEADER.pack(serving.CALL, len(content), 0) + content)
    file.flush()
    kind, size, _ = serving.HEADER.unpack(file.read(serving.HEADER.size))
    answer = file.read(size)
    return values.read_value(answer, allow_pickle=True) if kind == serving.VALUE else values.read_error(answer)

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
