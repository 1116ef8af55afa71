"""Computes the ground state of the hydrogen molecule with PennyLane, which the job lists in requirements.txt."""

import json
import os
from pathlib import Path

import pennylane as qml
from pennylane import numpy as np

BOND = 0.735 / 0.529177211  # 0.735 Å in bohr
molecule = qml.qchem.Molecule(["H", "H"], np.array([[0, 0, 0], [0, 0, BOND]], requires_grad=False))
hamiltonian, qubits = qml.qchem.molecular_hamiltonian(molecule)


@qml.qnode(qml.device("default.qubit", wires=qubits))
def energy(angle):
    qml.BasisState(qml.qchem.hf_state(2, qubits), wires=range(qubits))
    qml.DoubleExcitation(angle, wires=range(qubits))
    return qml.expval(hamiltonian)


optimiser = qml.GradientDescentOptimizer(stepsize=0.8)
angle = np.array(0.0, requires_grad=True)
for step in range(12):
    angle, before = optimiser.step_and_cost(energy, angle)
    print(f"step {step}: {before:.8f} Ha")

result = {"energy_hartree": float(energy(angle)), "angle": float(angle), "pennylane": qml.__version__}
Path(os.environ.get("KEYQUORUM_OUTPUT", "."), "result.json").write_text(json.dumps(result))
