"""Trains a small network that tells two spirals apart, and writes its weights: ``python train.py FILE``."""

from __future__ import annotations

import sys

import numpy as np


def train(path: str) -> float:
    """Fit the output layer over random features by least squares. Returns the accuracy on new points."""
    random = np.random.default_rng(7)
    radius, label = random.uniform(0.2, 2, 3000), random.integers(2, size=3000)
    angle = np.pi * (radius + label)
    points = radius[:, None] * np.stack([np.cos(angle), np.sin(angle)], axis=1) + random.normal(0, 0.08, (3000, 2))
    hidden, bias = random.normal(0, 2, (2, 96)), random.normal(0, 2, 96)
    features = np.tanh(points @ hidden + bias)
    output = np.linalg.lstsq(features[:2000], np.eye(2)[label[:2000]], rcond=1e-4)[0]
    with open(path, "wb") as file:
        np.savez(file, hidden=hidden, bias=bias, output=output)
    return float(np.mean((features[2000:] @ output).argmax(axis=1) == label[2000:]))


if __name__ == "__main__":
    print(f"accuracy {train(sys.argv[1]):.3f}")
