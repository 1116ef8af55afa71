"""The Cedar schema of all policies (``schema.cedarschema``).

Cedar checks policies against it when they are loaded. Requests are not checked at runtime: only
:mod:`~keyquorum_core.policy.facts` creates them, and a test checks all their forms against the schema.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Final

import cedarpy

SCHEMA_TEXT: Final = files(__package__).joinpath("schema.cedarschema").read_text("utf-8")

ACTIONS: Final = ("submit", "release", "open", "egress", "enrol", "rotate", "destroy")

PRINCIPALS: Final[Mapping[str, tuple[str, ...]]] = {
    "submit": ("Owner",),
    "release": ("Owner", "Worker"),
    "open": ("Worker",),
    "egress": ("Owner",),
    "enrol": ("Custodian", "Worker"),
    "rotate": ("Custodian",),
    "destroy": ("Custodian",),
}
RESOURCES: Final[Mapping[str, str]] = {
    "submit": "Job",
    "release": "Job",
    "open": "Data",
    "egress": "Job",
    "enrol": "Cluster",
    "rotate": "Key",
    "destroy": "Key",
}


@cache
def schema() -> cedarpy.Schema:
    return cedarpy.Schema.from_str(SCHEMA_TEXT)
