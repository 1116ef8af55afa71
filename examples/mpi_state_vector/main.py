"""Simulates a random quantum circuit whose state vector is spread over all MPI processes.

With 2^k processes, the k highest qubits are the process's number. A gate on one of them swaps halves of the state
between two processes. The result does not depend on the number of processes: ``python main.py 20`` gives it, too.
"""

import json
import os
import sys
from pathlib import Path

import numpy as np
from mpi4py import MPI

LAYERS = 4
PIECE = 1 << 20  # amplitudes in one message
world = MPI.COMM_WORLD
qubits = int(sys.argv[1])
local = qubits - (world.size.bit_length() - 1)
if world.size & (world.size - 1) or local < 1:
    sys.exit("The number of processes must be a power of two, and smaller than 2^qubits.")

state = np.zeros(1 << local, complex)
state[0] = world.rank == 0


def bit(qubit):
    """The value of a high qubit in this process."""
    return world.rank >> (qubit - local) & 1


def where_one(qubit, amplitudes):
    """A view of the amplitudes in which this qubit is 1."""
    if qubit >= local:
        return amplitudes if bit(qubit) else amplitudes[:0]
    return amplitudes.reshape(-1, 2, 1 << qubit)[:, 1]


def apply(gate, qubit):
    if qubit < local:
        zero, one = state.reshape(-1, 2, 1 << qubit).swapaxes(0, 1)
        zero[:], one[:] = gate[0, 0] * zero + gate[0, 1] * one, gate[1, 0] * zero + gate[1, 1] * one
        return
    own, partner = bit(qubit), world.rank ^ 1 << (qubit - local)
    for start in range(0, state.size, PIECE):
        mine = state[start : start + PIECE]
        theirs = np.empty_like(mine)
        world.Sendrecv(mine, partner, recvbuf=theirs, source=partner)
        mine[:] = gate[own, own] * mine + gate[own, 1 - own] * theirs


def controlled_z(low):
    """Entangles the qubits ``low`` and ``low + 1``."""
    if low + 1 < local:
        state.reshape(-1, 4, 1 << low)[:, 3] *= -1
    elif bit(low + 1):
        where_one(low, state)[:] *= -1


angles = np.random.default_rng(2026).uniform(0, np.pi, (LAYERS, qubits, 2))
for layer in range(LAYERS):
    for qubit, (turn, phase) in enumerate(angles[layer]):
        cos, sin = np.cos(turn / 2), np.sin(turn / 2) * np.exp(1j * phase)
        apply(np.array([[cos, -sin.conjugate()], [sin, cos]]), qubit)
    for qubit in range(layer % 2, qubits - 1, 2):
        controlled_z(qubit)

probabilities = np.abs(state) ** 2
ones = world.allreduce(np.array([where_one(qubit, probabilities).sum() for qubit in range(qubits)]))
norm, machines = world.allreduce(probabilities.sum()), sorted(set(world.allgather(MPI.Get_processor_name())))
if world.rank == 0:
    result = {"machines": machines, "norm": norm, "z": list(1 - 2 * ones), "first": [state[0].real, state[0].imag]}
    Path(os.environ.get("KEYQUORUM_OUTPUT", "."), "result.json").write_text(json.dumps(result))
    print(f"{qubits} qubits on {', '.join(machines)}: <Z> of the last qubit is {result['z'][-1]:.12f}")
