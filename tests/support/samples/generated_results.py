"""Generates values of NumPy, pandas, SciPy and PyArrow from a seed, and describes all that a user can see of one."""

import datetime
import random
import zoneinfo

import dateutil.tz
import numpy as np
import pandas as pd
import pyarrow as pa
import pytz
import scipy.sparse

ZONES = [
    *(
        None,
        datetime.UTC,
        datetime.timezone(datetime.timedelta(minutes=-90), "odd"),
        zoneinfo.ZoneInfo("Europe/Zurich"),
    ),
    *(pytz.utc, pytz.FixedOffset(330), pytz.timezone("Europe/Zurich"), pytz.timezone("Etc/GMT+5")),
    *(dateutil.tz.tzutc(), dateutil.tz.tzoffset("IST", 19800)),
]
OFFSETS = [
    *map(pd.tseries.frequencies.to_offset, ["D", "-2D", "90min", "B", "W-WED", "ME", "QS-FEB", "SMS-9", "WOM-2TUE"]),
    pd.offsets.CustomBusinessDay(holidays=["2027-11-01", "2027-11-02"]),
    pd.offsets.CustomBusinessDay(weekmask="Sun Mon Tue Wed Thu"),
    pd.offsets.CustomBusinessMonthEnd(holidays=["2027-11-30"]),
    pd.offsets.CustomBusinessHour(start=["08:00", "14:00"], end=["10:00", "15:00"], holidays=["2027-11-01"]),
    pd.offsets.BusinessHour(start="11:00"),
    pd.offsets.BusinessDay(offset=datetime.timedelta(hours=2)),
    pd.offsets.FY5253Quarter(weekday=3, variation="last"),
    pd.DateOffset(months=1, days=2),
]
DTYPES = [
    *map(
        np.dtype,
        ["?", "i1", "u2", ">i4", "u8", "f2", "f8", "g", "c8", "S3", "U2", ">U1", "V3", "M8[3D]", "m8[ms]", "O"],
    ),
    np.dtype("f4", metadata={"unit": "m"}),
    np.dtype("O", metadata={"vlen": "str"}),
    np.dtype([("a", "i1"), ("b", "f8")], align=True),
    np.dtype([(("title", "a"), "i2", (2,)), ("b", [("c", np.dtype("u1", metadata={"enum": 1})), ("d", "U1")])]),
    np.dtype({"names": ["late", "early"], "formats": ["i2", "u1"], "offsets": [4, 1], "itemsize": 8}),
    np.dtype([("name", "O"), ("size", "f4")]),
    np.dtypes.StringDType(),
    np.dtypes.StringDType(na_object=None, coerce=False),
]
ARROW_TYPES = {
    pa.int16(): 3,
    pa.string(): "é",
    pa.string_view(): "long" * 80,
    pa.null(): None,
    pa.timestamp("ms", "Asia/Tokyo"): 86_400_000,
    pa.decimal128(5, 2): 12,
    pa.dictionary(pa.int8(), pa.string(), ordered=True): "a",
    pa.list_(pa.struct([("x", pa.float32()), ("y", pa.binary_view())])): [{"x": 1.5, "y": b"y" * 20}],
    pa.map_(pa.string(), pa.list_(pa.bool_(), 1)): [("k", [True])],
    pa.run_end_encoded(pa.int32(), pa.string()): "run",
    pa.uuid(): bytes(16),
}
NAMES = [None, "name", 7, ("a", 1), pd.Timestamp("2027-01-01")]


def generated(kind, seed):
    return GENERATORS[kind](random.Random(seed))  # noqa: S311


def _array(chance):
    shape = tuple(chance.choice([0, 1, 2, 3, 3]) for _ in range(chance.randrange(4)))
    array = np.array(np.arange(np.prod(shape, dtype=int)).reshape(shape), "u1").astype(chance.choice(DTYPES))
    return chance.choice([array, array.T, array[..., ::-2] if shape else array])


def _numpy(chance):
    array = _array(chance)
    kind = chance.choice(["array", "array", "dtype", "scalar", "matrix", "records", "masked", "masked"])
    if kind == "matrix" and array.ndim == 2:
        return array.view(np.matrix)
    if kind == "records" and array.dtype.names:
        return chance.choice([array.view(np.recarray), *array.view(np.recarray).flat])
    if kind == "masked" and array.dtype.kind != "T":
        masked = np.ma.array(array, mask=chance.random() < 0.5)
        if array.size and chance.random() < 0.5:
            masked.fill_value = array.flat[-1]
        return masked
    return array.dtype if kind == "dtype" else array.flat[0] if kind == "scalar" and array.size else array


def _times(chance, size):
    unit, zone, offset = chance.choice(["s", "us", "ns"]), chance.choice(ZONES), chance.choice(OFFSETS)
    times = pd.date_range("2027-10-29 12:00", periods=size, freq=offset, tz=zone, unit=unit)
    return times if len(times) == size else _times(chance, size)


def _column(chance, size):
    numbers = [chance.choice([1, 2, 3, None]) for _ in range(size)]
    texts = [number and "é" * number for number in numbers]
    storage, missing = chance.choice(["python", "pyarrow"]), chance.choice([pd.NA, np.nan])
    return chance.choice(
        [
            lambda: np.arange(size).astype(chance.choice(["?", "u1", "i8", "f4", "c16"])),
            lambda: pd.Index(
                [chance.choice([1, "a", (2, 3), None, pd.NaT]) for _ in numbers], object, tupleize_cols=False
            ),
            lambda: pd.Index(texts, object),
            lambda: pd.array(numbers, chance.choice(["Int8", "UInt64", "Float32", "int32[pyarrow]"])),
            lambda: pd.array([number and number > 1 for number in numbers], "boolean"),
            lambda: pd.array(texts, pd.StringDtype(storage, missing)),
            lambda: pd.Categorical(texts, ["ééé", "unused", "é", "éé"], chance.random() < 0.5),
            lambda: pd.Categorical(_times(chance, size)),
            lambda: _times(chance, size),
            lambda: _times(chance, size),
            lambda: pd.timedelta_range("1s", periods=size, freq="5min", unit="s"),
            lambda: pd.period_range("2027-01", periods=size, freq=chance.choice(["2M", "Q-FEB", "W-TUE", "h"])),
            lambda: pd.interval_range(0, periods=size, closed=chance.choice(["left", "both"])),
            lambda: pd.IntervalIndex.from_breaks(pd.date_range("2027", periods=size + 1, tz=chance.choice(ZONES))),
        ]
    )()


def _index(chance, size):
    kind = chance.randrange(5)
    if kind == 0:
        return pd.RangeIndex(9, 9 - 2 * size, -2, name=chance.choice(NAMES))
    if kind == 1:
        return pd.MultiIndex.from_arrays([_times(chance, size), _column(chance, size)], names=["when", None])
    values = _column(chance, size)
    return pd.Index(values, dtype=values.dtype, name=chance.choice(NAMES))


def _pandas(chance):
    rows, count = chance.randrange(4), chance.randrange(4)
    columns = [pd.Series(values := _column(chance, rows), dtype=values.dtype) for _ in range(count)]
    frame = pd.DataFrame(dict(enumerate(columns)), pd.RangeIndex(rows))
    frame.index, frame.columns = _index(chance, rows), _index(chance, count)
    frame.attrs = chance.choice([{}, {"unit": ["m", np.float32(2)]}])
    if frame.index.is_unique and frame.columns.is_unique:
        frame.flags.allows_duplicate_labels = chance.random() < 0.7
    series = [column.set_axis(frame.index).rename(chance.choice(NAMES)) for column in columns]
    parts = [(column.array, column.dtype, *column) for column in columns]
    return chance.choice([frame, frame, frame.index, frame.dtypes, *series, *parts])


def _moment(chance):
    zone = chance.choice(ZONES)
    moment = datetime.datetime(2027, 10, 31, chance.randrange(3), 30, tzinfo=datetime.UTC)  # around a repeated hour
    local = moment.astimezone(zone) if zone else moment.replace(tzinfo=None)
    return local, local.timetz(), pd.Timestamp(local).as_unit(chance.choice(["s", "ns"])), chance.choice(OFFSETS), zone


def _sparse(chance):
    rows, columns = chance.choice([2, 4]), chance.choice([2, 6])
    count, index_type = chance.randrange(6), chance.choice(["i4", "i8"])
    places = [np.array([chance.randrange(length) for _ in range(count)], index_type) for length in (rows, columns)]
    values = np.array([chance.randrange(3) for _ in range(count)], chance.choice(["?", "i1", "f4", "c16"]))
    entries = chance.choice([scipy.sparse.coo_array, scipy.sparse.coo_matrix])((values, places), (rows, columns))
    unsorted = scipy.sparse.csr_array((values, places[1], [0] + [count] * rows), (rows, columns))
    flat = scipy.sparse.coo_array(entries).reshape(-1)
    others = [unsorted, flat, flat.tocsr(), flat.todok(), flat.reshape(2, 1, -1), entries.tobsr((2, 2))]
    return chance.choice([*others, *map(entries.asformat, ["coo", "csr", "csc", "dia", "dok", "lil"])])


def _arrow(chance):
    kind, element = chance.choice(list(ARROW_TYPES.items()))
    array = pa.array([element, None, element], kind)[chance.randrange(4) :]
    field = pa.field("values", kind, metadata={"unit": "m"})
    batch = pa.record_batch([array], pa.schema([field], {"source": "job"}))
    table = pa.Table.from_batches([batch, batch])
    scalars = [] if pa.types.is_run_end_encoded(kind) else array[:1]  # pickle cannot carry these
    return chance.choice(
        [array, array, table, table.column(0), table.select([]), batch, batch.schema, field, kind, *scalars]
    )


GENERATORS = {"numpy": _numpy, "pandas": _pandas, "moments": _moment, "sparse": _sparse, "arrow": _arrow}


def described(value):
    """Built-in values that are equal only if a user cannot tell two values apart."""
    return type(value), [part if type(part) in (str, bool, int) else described(part) for part in _parts(value)]


def _parts(value):
    if isinstance(value, list | tuple):
        return value
    if type(value) is np.ma.MaskedArray:
        return value.data, np.ma.getmaskarray(value), repr(value.fill_value), value.hardmask
    if isinstance(value, np.ndarray | np.generic) and value is not np.ma.masked:
        return value.dtype, value.shape, repr(value.tolist())
    if isinstance(value, np.dtype):
        fields = [value[name] for name in value.names or ()]
        return repr(value), repr(value.metadata), repr(value.type), value.alignment, fields
    if isinstance(value, pd.DataFrame | pd.Series):
        columns = [column.array for _, column in value.items()] if value.ndim == 2 else [value.array, value.name]
        return columns, value.axes, repr(value.attrs), repr(value.flags)
    if isinstance(value, pd.MultiIndex):
        return value.levels, value.codes, value.names, value.sortorder
    if isinstance(value, pd.Index):
        return value.array, value.name, getattr(value, "freq", None)
    if isinstance(value, pd.api.extensions.ExtensionArray):
        return value.dtype, list(value)
    if isinstance(value, pd.api.extensions.ExtensionDtype):
        return repr(value), [getattr(value, name, None) for name in ("storage", "categories", "tz", "subtype")]
    if isinstance(value, pd.offsets.BaseOffset):
        return repr(value), repr([pd.Timestamp("2027-10-28 09:30") + value * steps for steps in range(1, 5)])
    if isinstance(value, datetime.datetime | datetime.time) and value is not pd.NaT:
        return repr(value), value.fold, value.tzinfo, repr(value.utcoffset()), getattr(value, "unit", "")
    if scipy.sparse.issparse(value):
        names = "data", "indices", "indptr", "coords", "offsets", "rows"
        return value.shape, value.nnz, value.toarray(), [vars(value).get(name) for name in names]
    if isinstance(value, pa.Table | pa.RecordBatch):
        return value.schema, value.num_rows, value.columns
    if isinstance(value, pa.Array | pa.ChunkedArray):
        return value.type, repr(value.to_pylist())
    if isinstance(value, pa.Field):
        return repr(value), repr(value.metadata)
    return [repr(value)]
