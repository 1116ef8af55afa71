"""A returned value is what pickle would deliver, or it is refused with an error that names the remedy."""

import collections
import dataclasses
import datetime
import fractions
import pickle
import types

import dateutil.tz
import numpy as np
import pandas as pd
import polars
import pyarrow as pa
import pytest
import pytz
import scipy

from keyquorum.executor.values import read_error, read_value
from keyquorum.executor.writer import describe_error
from keyquorum_core.errors import RefusedError
from tests.support.samples.generated_results import GENERATORS, described, generated
from tests.support.samples.results import Diverged, Fit, written


def pickled(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


@pytest.mark.parametrize("kind", GENERATORS)
def test_generated_values_come_back_exactly(kind):
    for seed in range(150):
        value = generated(kind, seed)
        data = written(value)
        # pickle itself loses a few things, such as the byte order of a masked array.
        expected = [described(pickled(value)), described(value)]
        assert described(read_value(data)) in expected, seed
        assert seed % 5 or described(read_value(data, allow_pickle=True)) in expected, seed


@pytest.mark.parametrize(
    ("days", "following"),
    [
        (pd.offsets.CustomBusinessDay(holidays=["2027-12-24", "2027-12-27"]), "2027-12-28"),
        (pd.offsets.CustomBusinessDay(weekmask="Sun Mon Tue Wed Thu"), "2027-12-26"),
        (pd.offsets.CustomBusinessDay(calendar=np.busdaycalendar("1111010")), "2027-12-25"),
    ],
)
def test_a_series_keeps_its_calendar(days, following):
    series = read_value(written(pd.Series(1.0, pd.date_range("2027-12-21", periods=3, freq=days))))
    assert series.index.shift(1)[-1] == pd.Timestamp(following)


def test_a_timestamp_keeps_a_fixed_offset_of_pytz():
    opening = pd.Timestamp("2027-01-04 09:15", tz=pytz.FixedOffset(330))
    assert str(read_value(written(opening))) == "2027-01-04 09:15:00+05:30"


def ordinary_values():
    x, y = np.arange(8.0), np.array([1.0, 3, 2, 5, 4, 7, 9, 8])
    frame = pd.DataFrame({"name": ["a", None], "size": [1.5, 2]})
    columns = {
        "text": ["long" * 99, None],
        "list": [[1], []],
        "kind": polars.Series(["a", "b"], dtype=polars.Categorical),
    }
    return [
        *(frame.dtypes, frame.to_records(), frame.groupby(["name", "size"], dropna=False).size(), frame.describe()),
        pd.Series([np.str_("a")], dtype="string[python]"),
        pd.DateOffset(months=np.int32(1)),
        *(pa.Table.from_pandas(frame.assign(month=pd.Period("2027-01"))), polars.DataFrame(columns)),
        *(np.eye(2).view(np.matrix), np.ma.masked, np.ma.array(np.int8([1, 2]), mask=[True, False], hard_mask=True)),
        *(scipy.sparse.eye(3), scipy.stats.linregress(x, y)),
        *(scipy.stats.ttest_ind(x, y), scipy.optimize.minimize(np.cos, [3.0], bounds=[(0, 4)])),
    ]


@pytest.mark.slow
def test_ordinary_results_need_no_pickle():
    for value in ordinary_values():
        found = read_value(written(value))
        assert (repr(found), described(found)) == (repr(value), described(value))


class Tagged(np.ndarray):
    pass


class Prices(pd.Series):
    pass


@dataclasses.dataclass
class Length(float):
    pass


class Gate:
    """As in Qiskit, the class of a singleton has no module."""

    def __reduce__(self):
        return str, ("H",)


Gate.__module__ = None


def with_attribute(value):
    value.unit = "m"
    return value


def containing_itself():
    array = np.empty(1, object)
    array[0] = array
    return array


BEYOND_DATA = {
    "a subclass of an array": np.arange(2).view(Tagged),
    "a subclass of a series": Prices([1.5]),
    "a dataclass that is a number": Length.__new__(Length, 2.5),
    "a class without a module": [np.arange(2), Gate()],
    "a sparse array with an attribute": with_attribute(scipy.sparse.eye_array(2).tocsr()),
    "fields that overlap": np.zeros(1, {"names": ["a", "b"], "formats": ["i4", "i4"], "offsets": [0, 0]}),
    "a sparse column": pd.Series(pd.arrays.SparseArray([0, 1])),
    "a zone from a file": datetime.datetime(2027, 1, 1, tzinfo=dateutil.tz.gettz("Asia/Tokyo")),
    "a list view": pa.array([[1]], pa.list_view(pa.int8())),
    "a fraction of NumPy's integers": fractions.Fraction(np.int64(1), np.int64(3)),
    "a special attribute": types.SimpleNamespace(__version__="1"),
    "a returned exception with a function": Diverged(1, loss=len),
    "a returned SystemExit": SystemExit(3),
    "an array that contains itself": containing_itself(),
}


@pytest.mark.parametrize("name", BEYOND_DATA)
def test_any_other_value_is_refused_and_comes_back_with_allow_pickle(name):
    value = BEYOND_DATA[name]
    with pytest.raises(RefusedError, match="set allow_pickle=True"):
        read_value(written(value))
    found = read_value(written(value), allow_pickle=True)
    expected = value if isinstance(value, Diverged) else pickled(value)
    assert described(found) == described(expected)
    assert repr(getattr(found, "__dict__", None)) == repr(getattr(expected, "__dict__", None))


def test_a_refusal_names_the_class_that_is_no_data():
    with pytest.raises(RefusedError, match=r"test_exact_results\.Prices"):
        read_value(written({"fine": np.arange(2), "prices": Prices([1.5])}))


def test_an_attribute_of_an_ordered_dict_is_rebuilt():
    state = collections.OrderedDict(weight=1)
    vars(state).update(_metadata={"scale": np.float32(2), "fit": Fit(0.5)})  # as in a state dict of PyTorch
    assert repr(read_value(written(state))._metadata) == repr(state._metadata)


def test_a_raised_exception_keeps_its_objects_with_allow_pickle():
    data = describe_error(Diverged(1, loss=len))
    assert (read_error(data).loss, read_error(data, allow_pickle=True).loss) == (repr(len), len)


LARGE = {
    "numbers": lambda number: number / 3,
    "records": lambda number: {"step": number, "name": f"é{number}", "note": "x" * (number % 300), "at": (1, 2.5)},
    "rows": lambda number: ("same", number, (None, [1 << 70, b"b"])),
    "keys": lambda number: {("same", (number,)): {number}},
    "mixed": lambda number: np.int8(1) if number % 1500 == 0 else [str(number), number, "same"][number % 700 // 300],
}


@pytest.mark.parametrize("name", LARGE)
def test_a_large_value_comes_back_on_each_path_of_the_reader(name):
    items = list(map(LARGE[name], range(9000)))
    found = read_value(written((items, items[8801], items[1])))
    assert found == (items, items[8801], items[1])
    assert isinstance(items[8801], int | float) or (found[1] is found[0][8801] and found[2] is found[0][1])
