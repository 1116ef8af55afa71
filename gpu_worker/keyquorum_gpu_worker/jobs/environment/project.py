"""Lets a job or a service import and run its project's own packages (docs/spec/bundle.md)."""

from __future__ import annotations

from collections.abc import Mapping

from keyquorum_core.job.attachments import PROJECT_COMMANDS, PROJECT_MODULES
from keyquorum_gpu_worker.sandbox.specification import PATH


def project_variables(folder: str, variables: Mapping[str, str]) -> dict[str, str]:
    """``variables`` with the project's search paths. The program sees its own files in ``folder``."""
    commands, modules = (f"{folder}/{name}".removesuffix("/") for name in (PROJECT_COMMANDS, PROJECT_MODULES))
    return {
        **variables,
        "PATH": f"{commands}:{variables.get('PATH', PATH)}",
        "PYTHONPATH": ":".join(filter(None, (modules, variables.get("PYTHONPATH")))),
    }
