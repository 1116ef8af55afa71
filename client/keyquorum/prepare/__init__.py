"""Prepares data on the owner's machine before a job uses it elsewhere (docs/guides/owner/prepare.md).

A pipeline drops, tokenizes, masks or generalises columns, or releases only noisy aggregates.

::

    from keyquorum import prepare

    made = prepare.prepare("profile.toml", "cohort.toml", "cohort.csv", "job/cohort.parquet", mapping="cohort.mapping")

PyArrow, and OpenDP for aggregates, are in the extra ``keyquorum[prepare]``. They are imported on first use.
"""

from __future__ import annotations

from keyquorum.addons.prepare.api import check, detokenize, prepare
from keyquorum.addons.prepare.budget import Budget, PrivacyLedger, Spending, ledger_path
from keyquorum.addons.prepare.pipeline import Pipeline, load_pipeline, parse_pipeline
from keyquorum.addons.prepare.result import PreparedData

__all__ = [
    "Budget",
    "Pipeline",
    "PreparedData",
    "PrivacyLedger",
    "Spending",
    "check",
    "detokenize",
    "ledger_path",
    "load_pipeline",
    "parse_pipeline",
    "prepare",
]
