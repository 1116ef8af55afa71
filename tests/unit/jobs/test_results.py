"""What comes back from a job without ``allow_pickle``, and what a hostile job cannot do with it."""

import collections
import dataclasses
import datetime
import decimal
import io
import json
import pickle
import subprocess
import sys
import traceback
import tracemalloc

import cloudpickle
import numpy as np
import polars
import pyarrow
import pytest

from keyquorum.executor import writer
from keyquorum.executor.values import read_error, read_value, with_source_lines
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from tests.support.samples import results
from tests.support.samples.results import RAN, Diverged, Fit, Hashed, Kind, numpy_values, standard_values, written

VALUES = standard_values() | numpy_values()
BOTH_READERS = pytest.mark.parametrize("allow_pickle", [False, True])


@BOTH_READERS
@pytest.mark.parametrize("name", VALUES)
def test_a_value_comes_back_as_the_standard_pickle_would_return_it(name, allow_pickle):
    data, expected = written(VALUES[name]), pickle.loads(pickle.dumps(VALUES[name]))  # noqa: S301
    RAN.clear()
    found = read_value(data, allow_pickle=allow_pickle)
    assert RAN == []
    assert (type(found), repr(found)) == (type(expected), repr(expected))
    if isinstance(found, np.ndarray):
        assert found.flags.writeable
        assert found.dtype == VALUES[name].dtype


def test_tables_of_pyarrow_and_polars_come_back():
    columns = {"step": [1, 2, None], "name": ["a", None, "é"]}
    table, frame = pyarrow.table(columns), polars.DataFrame(columns)
    for value in (table, frame, frame["name"]):
        assert read_value(written(value)).equals(value)


@BOTH_READERS
def test_shared_objects_stay_shared_and_cycles_close(allow_pickle):
    fit, weights = Fit(0.5), np.zeros(2)
    fit.history += [fit, weights, weights]
    vars(fit)["best"] = 7
    found, again = read_value(written((fit, fit)), allow_pickle=allow_pickle)
    assert found is again is found.history[0]
    assert found.history[1] is found.history[2]
    assert found.best == 7


def test_a_class_that_only_the_job_has():
    @dataclasses.dataclass
    class Local:
        loss: float

    data = written(Local(0.5))
    with pytest.raises(RefusedError, match="Define or import this class"):
        read_value(data)
    assert read_value(data, allow_pickle=True).loss == 0.5
    assert read_value(written(collections.namedtuple("Local", "low high")(1, 2))).high == 2


def test_each_of_two_sent_classes_with_one_name_gets_its_own_instances():
    versions = [dataclasses.make_dataclass("Fit", ["loss"]) for _ in range(2)]
    cloudpickle.dumps(versions)
    assert [type(fit) for fit in read_value(written([kind(1) for kind in versions]))] == versions


def test_an_array_of_an_earlier_release_is_still_read():
    class Earlier(pickle.Pickler):
        def persistent_id(self, value):
            if not isinstance(value, np.ndarray):
                return None
            np.save(file := io.BytesIO(), value)
            return False, file.getvalue()

    Earlier(file := io.BytesIO()).dump({"a": np.arange(3)})
    assert read_value(file.getvalue())["a"].tolist() == [0, 1, 2]


class Forged:
    """Writes any form, as a hostile job can."""

    def __init__(self, *parts, attributes=None):
        self.parts, self.attributes = parts, attributes

    def __reduce__(self):
        return writer.rebuild, self.parts, self.attributes, None, None, writer.fill


def named(module, name, pickled=None):
    return module, name, None, pickled


def instance(kind, **attributes):
    return Forged("dataclass", named(results.__name__, kind), attributes=attributes)


class Call:
    def __init__(self, function, *arguments):
        self.reduced = function, arguments

    def __reduce__(self):
        return self.reduced


ATTACKS = {
    "a function": Call(RAN.append, "called"),
    "a class that is no dataclass": Forged("dataclass", named("subprocess", "Popen")),
    "a function as a class": Forged("dataclass", named("os", "system")),
    "a module that is not imported": Forged("dataclass", named("this", "s")),
    "a program in a known package": Forged("dataclass", named("numpy.f2py.__main__", "main")),
    "a class as a pickle": Forged("dataclass", named("a", "b", pickle.dumps(Call(print, "called")))),
    "a finaliser": instance("Finalised"),
    "a hidden method": instance("Fit", summary=1),
    "another class": instance("Fit", __class__=1),
    "a key with its own hash": {instance("Hashed"): 1},
    "the same in a tuple in a set": {(1, instance("Hashed"))},
    "the same in a counter": Forged("counter", [(instance("Hashed"), 1)]),
    "the same given to NumPy": Forged("object array", (1,), [instance("Hashed")]),
    "pointers": Forged("array", "|O", (1,), "C", bytes(8)),
    "pointers in a record": Forged("array", [("a", "|O")], (1,), "C", bytes(8)),
    "a short buffer": Forged("array", "<f8", (1 << 20,), "C", bytes(8)),
    "a zone that is a path": Forged("zone", "../../../etc/passwd"),
    "another factory": Forged("defaultdict", "print", []),
    "an unknown form": Forged("eval", "1"),
}


@pytest.mark.parametrize("name", ATTACKS)
def test_a_hostile_value_is_refused_and_runs_no_code(name, capsys):
    data, modules = pickle.dumps(ATTACKS[name]), set(sys.modules)
    RAN.clear()
    with pytest.raises(KeyquorumError):
        read_value(data)
    assert (RAN, capsys.readouterr().out) == ([], "")
    assert (set(sys.modules) - modules) & {"this", "numpy.f2py.__main__"} == set()


LARGE_PART = " " * (1 << 20) + "1"
MEMORY_BOMBS = {
    "a memo index": b"\x80\x04Nr\x00\x00\x00\x08.",
    "a memo index as text": b"Np134217728\n.",
    "an index behind a frame's end": b"\x95\x02"
    + bytes(7)
    + b"J\x00"
    + b"\x00\x00\x00Cr\x00\x00\x00\x08"
    + bytes(110)
    + b".",
    "a length": b"\x80\x05\x96" + (1 << 32).to_bytes(8, "little") + b".",
    "a range in a deque": pickle.dumps(Call(collections.deque, range(1 << 28))),
    "one part many times": pickle.dumps([Call(decimal.Decimal, LARGE_PART) for _ in range(1100)]),
    "empty rows": pickle.dumps(Forged("sparse", "csr_array", (1 << 30, 1), None, None, None)),
    "a mask for elements without a size": pickle.dumps(
        Forged("masked array", Forged("array", [], (1 << 32,), "C", b""), Forged("array", "?", (1,), "C", b"1"), None)
    ),
}


@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.slow) for name in MEMORY_BOMBS])
def test_a_small_value_cannot_fill_the_callers_memory(name):
    tracemalloc.start()
    try:
        with pytest.raises(KeyquorumError) as raised:
            read_value(MEMORY_BOMBS[name])
        assert tracemalloc.get_traced_memory()[1] < 1 << 26
    finally:
        tracemalloc.stop()
    assert raised.value.reason is (Reason.MALFORMED if "index" in name or "length" in name else Reason.TOO_LARGE)


def test_plain_classes_and_long_arguments_come_back():
    value = [collections.deque, datetime.datetime, "é" * 300, b"r" * 300, bytearray(b"p."), 1 << 4000, "r" * 255]
    value += [bytes(1 << 17), *map(str, range(20_000))]  # several frames, and bytes between them
    assert read_value(written(value)) == value


@pytest.mark.parametrize(("arguments", "text"), [(range(1 << 40), ""), ((), range(3))])
def test_a_forged_description_of_an_exception_is_refused(arguments, text):
    assert type(read_error(pickle.dumps((["ValueError"], arguments, text, b"")))) is MalformedError


TITLE = "\x1b]0;title\x07\x9b2J"


@pytest.mark.parametrize(
    "error",
    [
        ValueError(TITLE),
        OSError(2, TITLE),
        ImportError(TITLE),
        SyntaxError(TITLE, (TITLE, 1, 1, TITLE)),
        ValueError(ValueError(TITLE)),
        ExceptionGroup(TITLE, [ValueError(TITLE)]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_exception_brings_no_escape_sequence_to_the_terminal(error):
    error.add_note(TITLE)
    found = read_error(writer.describe_error(error))
    shown = "".join(traceback.format_exception(found))
    assert type(found) is type(error)
    assert "title" in shown
    assert set(shown).isdisjoint("\x1b\x07\x9b")


def test_a_hostile_value_changes_no_member_of_an_enum():
    forged = Forged("enum", named(results.__name__, "Kind"), "FAST", None, attributes={"_value_": "slow"})
    assert read_value(pickle.dumps(forged)) is Kind.FAST
    assert Kind.FAST.value == "fast"


def test_an_instance_with_special_methods_is_fine_as_an_element():
    assert read_value(written({"a": [Hashed("x")]}))["a"][0].name == "x"


def raised_and_read(error):
    try:
        raise error
    except BaseException as caught:
        data = writer.describe_error(caught)
    RAN.clear()
    return read_error(data)


@pytest.mark.parametrize(
    "error",
    [
        Diverged(7, loss=np.float32(2.5)),
        np.linalg.LinAlgError("Singular matrix"),
        np.exceptions.AxisError(3, 2),
        json.JSONDecodeError("Expecting value", "{", 1),
        subprocess.CalledProcessError(2, ["nvcc"], b"out"),
        FileNotFoundError(2, "No such file", "weights.pt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        KeyError(("a", 1)),
        ExceptionGroup("two trials", [ValueError("a"), KeyError("b")]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_exception_keeps_its_class_and_attributes(error):
    found = raised_and_read(error)
    assert RAN == []
    assert (type(found), str(found)) == (type(error), str(error))
    assert vars(found).pop("__notes__")[0].startswith("On the worker:")
    assert vars(found) == vars(error)


def test_an_exception_arrives_although_its_class_or_an_attribute_cannot():
    class Local(Diverged):
        pass

    found = raised_and_read(Local(7, loss=sys.stdin))
    assert type(found) is Diverged
    assert "Local: step 7 diverged" in str(found)
    assert found.loss == repr(sys.stdin)


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), MalformedError(Reason.REVOKED, "forged")])
def test_a_job_neither_ends_the_caller_nor_speaks_for_the_cluster(error):
    assert type(raised_and_read(error)) in (RuntimeError, Exception)


def test_a_traceback_gets_the_lines_of_sent_files_only(tmp_path):
    script, secret = tmp_path / "train.py", tmp_path / "secret"
    script.write_text("def train():\n    raise ValueError\n")
    secret.write_text("first\nhunter2\n")
    exec(compile(script.read_text(), str(script), "exec"), namespace := {})  # noqa: S102
    writer.CodePickler(file := io.BytesIO()).dump(namespace["train"])
    with pytest.raises(ValueError) as caught:
        pickle.loads(file.getvalue())()  # noqa: S301
    assert traceback.extract_tb(caught.tb)[-1].filename == str(script)
    frames = [f'  File "{path}", line 2, in train\n' for path in (script, secret)]
    assert with_source_lines("".join(frames)) == f"{frames[0]}    raise ValueError\n{frames[1]}"
