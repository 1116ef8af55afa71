"""A script that sends the values of pandas, SciPy, PyTorch and PennyLane through the writer and the reader.

It runs in an environment that has these libraries, and fails at the first value that does not come back unchanged.
"""

import io

import numpy as np
import pandas as pd
import pennylane as qml
import scipy
import torch

from keyquorum.executor.values import read_value
from keyquorum.executor.writer import ValuePickler


def returned(value):
    """The value as each of the two readers returns it."""
    ValuePickler(file := io.BytesIO()).dump(value)
    found = [read_value(file.getvalue(), allow_pickle=allowed) for allowed in (False, True)]
    assert [type(each) for each in found] == [type(value)] * 2, value
    return found


def check_pandas():
    days = pd.date_range("2027-03-27", periods=3, tz="Europe/Zurich", name="day")
    frame = pd.DataFrame(
        {
            "float": [1.5, np.nan, 3.0],
            "text": ["a", None, "é"],
            "string": pd.array(["a", None, "b"], "string"),
            "object": pd.Series(["a", "b", "c"], dtype=object).array,
            "mixed": [1, "a", (2, 3)],
            "nullable": pd.array([1, None, 3], "Int32"),
            "flag": pd.array([True, None, False], "boolean"),
            "category": pd.Categorical(["b", None, "a"], ["b", "a"], ordered=True),
            "bin": pd.cut([1, 5, 9], 2),
            "zoned": days,
            "naive": days.tz_localize(None),
            "span": pd.to_timedelta([1, 2, None], "s"),
            "month": pd.period_range("2027-01", periods=3, freq="M"),
            "arrow": pd.array([1, None, 3], "int64[pyarrow]"),
        },
        index=days,
    )
    frame.attrs["unit"] = "hartree"
    numbers = pd.DataFrame(np.arange(6).reshape(3, 2), index=["x", "x", "y"], columns=["a", "a"])
    grouped = frame.groupby(["text", "nullable"], dropna=False)[["float"]].agg(["mean", "count"])
    for table in (frame, frame.iloc[:0], frame.iloc[:, :0], numbers, numbers.T, grouped, pd.DataFrame()):
        for found in returned(table):
            pd.testing.assert_frame_equal(found, table, check_exact=True)
            assert found.attrs == table.attrs
    for series in (*(frame[name] for name in frame), frame["bin"].value_counts(), numbers.describe().iloc[0]):
        for found in returned(series):
            pd.testing.assert_series_equal(found, series, check_exact=True)
    scalars = (days[0], days[0].tz_convert("UTC"), frame["span"].iloc[0], frame["month"].iloc[0], frame["bin"].iloc[0])
    assert returned([*scalars, pd.NA, pd.NaT]) == [[*scalars, pd.NA, pd.NaT]] * 2
    changed = returned(numbers)[0]
    changed.iloc[0, 0] = 7
    assert changed.iloc[0, 0] == 7


def check_scipy():
    x, y = np.arange(8.0), np.array([1.0, 3, 2, 5, 4, 7, 9, 8])
    for result in (
        scipy.optimize.minimize(scipy.optimize.rosen, [0, 0]),
        scipy.optimize.minimize(scipy.optimize.rosen, [0, 0], bounds=[(0, 2)] * 2),
        scipy.optimize.minimize(scipy.optimize.rosen, [0, 0], method="COBYLA"),
        scipy.optimize.least_squares(lambda point: point - 1, [0.0]),
        scipy.optimize.root_scalar(np.cos, bracket=[1, 2]),
        scipy.optimize.linprog([1, 1]),
        scipy.integrate.solve_ivp(lambda time, state: -state, (0, 1), [1]),
        scipy.stats.linregress(x, y),
        scipy.stats.describe(y),
        scipy.stats.ttest_ind(x, y),
        scipy.stats.pearsonr(x, y),
        scipy.stats.spearmanr(x, y),
        scipy.stats.kstest(x, y),
        scipy.stats.mannwhitneyu(x, y),
        scipy.stats.bootstrap((y,), np.mean, n_resamples=20),
    ):
        for found in returned(result):
            assert repr(found) == repr(result), result
    tested = scipy.stats.ttest_ind(x, y)
    assert returned(tested)[0].confidence_interval() == tested.confidence_interval()
    for matrix in (scipy.sparse.eye_array(3, format="csr"), scipy.sparse.csc_matrix(np.eye(2))):
        assert all((found != matrix).nnz == 0 for found in returned(matrix))


def check_torch():
    model = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3))
    optimiser = torch.optim.Adam(model.parameters())
    loss = model(torch.randn(4, 2)).square().sum()
    loss.backward()
    optimiser.step()
    for state in returned(model.state_dict()):
        torch.testing.assert_close(state, model.state_dict(), rtol=0, atol=0)
        assert state._metadata == model.state_dict()._metadata
        model.load_state_dict(state)
    optimiser.load_state_dict(returned(optimiser.state_dict())[0])
    table = torch.arange(6.0).reshape(2, 3)
    for tensor in (loss, table.T, table.bfloat16(), table > 2, table[:0], (table * 1j).conj(), model[0].weight):
        for found in returned(tensor):
            torch.testing.assert_close(found, tensor, rtol=0, atol=0)
            assert found.requires_grad == (tensor.requires_grad and tensor.is_leaf)
    assert returned(table.max(1))[0].indices.tolist() == [2, 2]
    assert returned((table.shape, table.dtype))[0] == (torch.Size([2, 3]), torch.float32)
    assert returned(torch.device("cuda:1")) == [torch.device("cuda:1")] * 2
    assert returned([torch.__version__]) == [[str(torch.__version__)]] * 2


def check_pennylane():
    @qml.qnode(qml.device("default.qubit", wires=1))
    def circuit(angle):
        qml.RX(angle, 0)
        return qml.expval(qml.Z(0))

    angle = qml.numpy.array(0.5, requires_grad=True)
    for value in (circuit(angle), qml.GradientDescentOptimizer().step(circuit, angle), qml.grad(circuit)(angle)):
        assert [repr(found) for found in returned(value)] == [repr(value)] * 2


if __name__ == "__main__":
    for check in (check_pandas, check_scipy, check_torch, check_pennylane):
        check()
