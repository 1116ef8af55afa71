"""Describes what a pipeline has written."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from keyquorum.addons.prepare.budget import Budget
from keyquorum_core.job.provenance import ProvenanceStatement


@dataclass(frozen=True, slots=True)
class PreparedData:
    """The result of a run."""

    statement: ProvenanceStatement
    output: Path
    statement_file: Path
    budget: Budget | None = None

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for ``--json``."""
        made = self.statement
        return {
            "output": str(self.output),
            "statement": str(self.statement_file),
            "pipeline_sha256": made.pipeline_sha256,
            "input_sha256": combined_digest(made.inputs),
            "input_files": len(made.inputs),
            "tool": made.tool,
            "output_sha256": made.output_sha256,
            "columns_in": list(made.columns_in),
            "columns_out": list(made.columns_out),
            "rows_in": made.rows_in,
            "rows_out": made.rows_out,
            "epsilon": made.epsilon_micro / 1_000_000,
            **({} if self.budget is None else {"epsilon_left": self.budget.left_micro / 1_000_000}),
        }


def combined_digest(inputs: Sequence[str]) -> str:
    """The digest of the only file, or else of the files' sorted digests."""
    return inputs[0] if len(inputs) == 1 else hashlib.sha256(bytes.fromhex("".join(inputs))).hexdigest()
