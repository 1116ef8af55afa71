"""A logistic score for the risk of a loan. The same code works on NumPy's arrays and on encrypted vectors."""

from typing import Any

SECRET = ("income", "debt", "missed_payments")
"""These columns leave home only under homomorphic encryption."""
PLAIN = ("amount", "months")
BIAS = -1.0
WEIGHTS = {"income": -0.02, "debt": 0.03, "missed_payments": 0.5, "amount": 0.02, "months": 0.01}
SIGMOID = [0.5, 0.197, 0.0, -0.004]
"""Encrypted numbers can only be added and multiplied. This polynomial is near the sigmoid between -5 and 5."""


def logit(columns: dict[str, Any]) -> Any:
    plain = sum(columns[name] * WEIGHTS[name] for name in PLAIN) + BIAS
    first, *others = (columns[name] * WEIGHTS[name] for name in SECRET)
    return sum(others, first) + plain
