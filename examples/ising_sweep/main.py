"""Computes the magnetisation of the two-dimensional Ising model. Each job of an array simulates one temperature."""

import json
import math
import os
import random
from pathlib import Path

SIDE, WARM_UP, SWEEPS = 24, 200, 800
index = int(os.environ.get("KEYQUORUM_ARRAY_INDEX", "0"))
temperature = 1.5 + 0.2 * index  # the magnetisation vanishes at 2.269
chance = random.Random(index)  # noqa: S311 - a simulation
spins = [[1] * SIDE for _ in range(SIDE)]
magnetisation = 0.0

for sweep in range(WARM_UP + SWEEPS):
    for y, row in enumerate(spins):
        for x in range(SIDE):
            neighbours = row[x - 1] + row[(x + 1) % SIDE] + spins[y - 1][x] + spins[(y + 1) % SIDE][x]
            if chance.random() < math.exp(-2 * row[x] * neighbours / temperature):  # the Metropolis rule
                row[x] = -row[x]
    if sweep >= WARM_UP:
        magnetisation += abs(sum(map(sum, spins))) / SIDE**2 / SWEEPS

result = {"temperature": round(temperature, 2), "magnetisation": magnetisation}
Path(os.environ.get("KEYQUORUM_OUTPUT", "."), "result.json").write_text(json.dumps(result))
