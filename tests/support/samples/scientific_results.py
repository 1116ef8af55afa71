"""A script that sends the values of SciPy, PyTorch, Qiskit and PennyLane through the writer and the reader.

It runs in an environment that has these libraries, and fails at the first value that does not come back unchanged.
"""

import numpy as np
import pennylane as qml
import qiskit.primitives
import scipy
import torch

from keyquorum.executor.values import read_value
from keyquorum.executor.writer import write_value


def returned(value):
    """The value as each of the two readers returns it."""
    data = b"".join(write_value(value)[0])
    found = [read_value(data, allow_pickle=allowed) for allowed in (False, True)]
    assert [type(each) for each in found] == [type(value)] * 2, value
    return found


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
    assert returned([torch.__version__]) == [[torch.__version__]] * 2


def check_qiskit():
    circuit = qiskit.QuantumCircuit(2)
    circuit.h(0)
    circuit.cx(0, 1)
    circuit.measure_all()
    result = qiskit.primitives.StatevectorSampler(seed=1).run([circuit]).result()
    found = read_value(b"".join(write_value((circuit, circuit.data[0].operation, result))[0]), allow_pickle=True)
    assert found[:2] == (circuit, circuit.data[0].operation)
    assert found[2][0].data.meas.get_counts() == result[0].data.meas.get_counts()


def check_pennylane():
    @qml.qnode(qml.device("default.qubit", wires=1))
    def circuit(angle):
        qml.RX(angle, 0)
        return qml.expval(qml.Z(0))

    angle = qml.numpy.array(0.5, requires_grad=True)
    for value in (circuit(angle), qml.GradientDescentOptimizer().step(circuit, angle), qml.grad(circuit)(angle)):
        assert [repr(found) for found in returned(value)] == [repr(value)] * 2


if __name__ == "__main__":
    for check in (check_scipy, check_torch, check_qiskit, check_pennylane):
        check()
