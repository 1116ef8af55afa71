"""What comes back from a job without ``allow_pickle``, and what a hostile job cannot do with it."""

import collections
import dataclasses
import datetime
import decimal
import io
import json
import pathlib
import pickle
import subprocess
import sys
import traceback
import tracemalloc
import types

import cloudpickle
import numpy as np
import pandas as pd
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


def test_the_values_that_release_0_5_has_stored_are_still_read():
    days = array(0, 86_400, dtype="<M8[s]")
    stored = [
        Forged("array", [("a", "<i2"), ("", "|V2"), (("title", "b"), "<U1", (1,))], (1,), "C", bytes(8)),
        Forged(
            "masked array",
            array(1),
            array(1, dtype="|b1"),
            Forged("numpy scalar", Forged("array", "<i8", (), "C", bytes(8))),
        ),
        Forged("sparse", "csc_matrix", (2, 2), array(5), array(0), array(1)),
        Forged("namespace", {"steps": 3}),
        Forged("series", Forged("strings", ["a", None], False), Forged("index", days, None, "D"), "name", {}),
        Forged("index", days, None, "C"),
        Forged("timestamp", Forged("numpy scalar", Forged("array", "<M8[s]", (), "C", bytes(8))), "Asia/Tokyo"),
    ]
    records, masked, sparse, namespace, series, index, stamp = read_value(pickle.dumps(stored))
    assert (records.dtype.names, masked.fill_value, sparse[0, 1]) == (("a", "b"), 0, 5)
    assert (namespace, stamp.hour) == (types.SimpleNamespace(steps=3), 9)
    assert series.equals(pd.Series(["a", None], pd.date_range("1970", periods=2, unit="s")))
    assert (series.index.freq, index.freq) == ("D", None)  # the name of a custom calendar does not describe it


def test_an_address_as_the_fill_value_of_a_masked_array_is_refused():
    masked = np.ma.array([b"x" * 8], mask=[False])
    vars(masked).update(_fill_value=np.array(None, object))
    masked._fill_value[()] = types.SimpleNamespace(__array_interface__=ADDRESS)
    with pytest.raises(RefusedError, match="allow_pickle"):
        read_value(written(masked))


def test_a_sparse_array_shares_no_memory_with_its_indices():
    shared = array(1)
    found = read_value(pickle.dumps(Forged("compressed", "csr_array", (1, 2), shared, shared, array(0, 1))))
    found *= 1 << 20
    assert found.indices.tolist() == [1]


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


def arrow_stream(table, **options):
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, table.schema, options=pyarrow.ipc.IpcWriteOptions(**options)) as stream:
        stream.write(table)
    return sink.getvalue().to_pybytes()


def column_of(extension):
    field = pyarrow.field("a", pyarrow.binary(8), metadata={"ARROW:extension:name": extension})
    return pyarrow.table([[bytes(8)]], schema=pyarrow.schema([field]))


def array(*numbers, dtype="<i4"):
    return Forged("array", dtype, (len(numbers),), "C", np.array(numbers, dtype).tobytes())


def labelled(label, value):
    index = Forged("index", Forged("object array", (1,), [label]), None, None)
    return Forged("series", Forged("object array", (1,), [value]), index, None, {})


def changed_later():
    """The list gets its last element after a tuple has taken it."""
    items = []
    items += [holder := (items,), instance("Hashed")]
    return items, Forged("object array", (1,), [holder])


ADDRESS = {"version": 3, "shape": (), "typestr": "|S8", "data": (8, True)}
ORDERED = collections.OrderedDict()
ORDERED.__array_interface__ = ADDRESS
ZEROS = pyarrow.table({"zero": pyarrow.repeat(0, 1000)})
OLD_ARROW = pyarrow.ipc.MetadataVersion.V4
ATTACKS = {
    "an address in a namespace": Forged("namespace", {"__array_interface__": ADDRESS}),
    "an address as its attribute": Forged("namespace", attributes={"__array_interface__": ADDRESS}),
    "an address for ctypes": Forged("namespace", {"_as_parameter_": 8}),
    "an address in an ordered dict": ORDERED,
    "an address in a result of SciPy": Forged("scipy result", named("scipy.a", "b"), {"__array_interface__": ADDRESS}),
    "an address as a label": labelled("__cuda_array_interface__", ADDRESS),
    "a class that forwards attributes": instance("Forwarding", settings={"__array_interface__": ADDRESS}),
    "an object as a fill value": Forged("masked array", array(1), array(0, dtype="?"), Forged("namespace")),
    "an object as a data type": Forged("dtype", Forged("namespace", {"dtype": Forged("dtype", "<f8")})),
    "an attribute of an array": Forged("array", "<f8", (0,), "C", b"", attributes={"shape": (9,)}),
    "an escape sequence as a name": Forged("namespace", {"\x1b[2J": 1}),
    "a module for a traceback to import": Forged(
        "exception", [named("builtins", "ImportError")], (), "", attributes={"name": "this", "name_from": "a"}
    ),
    "a list that changes later": changed_later(),
    "a day that does not exist": Call(datetime.date, b"\x07\xeb\x02\xff"),
    "a character beyond Unicode": Forged("array", "<U1", (1,), "C", b"\xff" * 4),
    "a unit of no time": Forged("dtype", "<M8[0s]"),
    "fields without a size": Forged("dtype", [("a", [], (1 << 30,))]),
    "an index beyond a sparse array": Forged("compressed", "csr_array", (1, 2), array(1), array(9), array(0, 1)),
    "a row beyond its entries": Forged("compressed", "csr_array", (2, 2), array(), array(), array(0, 1 << 30, 0)),
    "a diagonal far outside": Forged(
        "diagonals", "dia_array", (1, 1), Forged("array", "?", (1, 1), "C", b"1"), array(9)
    ),
    "a new offset for a shared zone": Forged("pytz zone", "Asia/Tokyo", *[datetime.timedelta(1)] * 2, "X"),
    "a frequency that does not fit": Forged(
        "index", array(0, 1 << 33, dtype="<M8[s]"), None, Forged("offset", "Second", 1, False, {})
    ),
    "a compressed table": Forged("arrow table", arrow_stream(ZEROS, compression="zstd")),
    "a compressed batch": Forged("arrow batch", arrow_stream(ZEROS, compression="lz4")),
    "a compressed table for Polars": Forged("polars frame", arrow_stream(ZEROS, compression="zstd")),
    "the compression of old streams": Forged(
        "arrow table", arrow_stream(ZEROS, compression="zstd", metadata_version=OLD_ARROW)
    ),
    "an extension with its own code": Forged("arrow table", arrow_stream(column_of("ray.data.arrow_pickled_object"))),
    "an extension with pointers": Forged("polars frame", arrow_stream(column_of("_POLARS_PYTHON_OBJECT"))),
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


def doubled(kind, levels=60):
    value = kind()
    for _ in range(levels):
        value = kind((value, value))
    return value


def in_a_frame(opcodes):
    """Large enough for the fast path."""
    opcodes = b"]\x94(" + b"N" * 40_000 + opcodes + b"e."
    return b"\x80\x05\x95" + len(opcodes).to_bytes(8, "little") + opcodes


def one_string_many_times():
    views = pyarrow.py_buffer(((1 << 20).to_bytes(4, "little") + bytes(12)) * 2000)
    buffers = [None, views, pyarrow.py_buffer(bytes(1 << 20))]
    return pyarrow.table({"a": pyarrow.Array.from_buffers(pyarrow.binary_view(), 2000, buffers)})


NULLS = pyarrow.table({"a": pyarrow.Array.from_buffers(pyarrow.null(), 1 << 30, [None], 1 << 30)})
LARGE_PART = "a" * (1 << 20)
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
    "one part many times": pickle.dumps([Forged("object array", (1100,), [LARGE_PART] * 1100)]),
    "empty rows": pickle.dumps(Forged("sparse", "csr_array", (1 << 30, 1), None, None, None)),
    "a key that overflows the stack": in_a_frame(b"})" + b"\x85" * 200_000 + b"Ns"),
    "the same as an element": in_a_frame(b")" + b"\x85" * 200_000),
    "a list that doubles at each level": pickle.dumps(doubled(list)),
    "the same in a large value": pickle.dumps([doubled(tuple), [None] * 40_000]),
    "countless nulls": pickle.dumps(Forged("arrow table", arrow_stream(NULLS))),
    "one string in many views": pickle.dumps(Forged("polars frame", arrow_stream(one_string_many_times()))),
    "countless rows without columns": pickle.dumps(Forged("array", "<f8", (1 << 40, 0), "C", b"")),
    "one array in many columns": pickle.dumps(
        Forged("data frame", [Forged("array", "?", (1 << 20,), "C", bytes(1 << 20))] * 2000, None, None, {})
    ),
    "a range in an exception": pickle.dumps(
        Forged("exception", [named("builtins", "SyntaxError")], ("", range(1 << 28)), "")
    ),
    "a huge exponent": pickle.dumps(decimal.Decimal("1e999999999")),
    "a huge fraction": pickle.dumps(Forged("fraction", 1 << (1 << 22), 3)),
    "a mask for elements without a size": pickle.dumps(
        Forged("masked array", Forged("array", [], (1 << 32,), "C", b""), Forged("array", "?", (1,), "C", b"1"), None)
    ),
}


@pytest.mark.parametrize("name", MEMORY_BOMBS)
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
        ValueError(pathlib.Path(TITLE)),
        ValueError(np.str_(TITLE)),
        ValueError("title\r\u202e\udc9b"),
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
    assert set(shown).isdisjoint("\x1b\x07\x9b\r\u202e\udc9b")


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
        OSError(18, "Invalid cross-device link", "old", None, "new"),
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
