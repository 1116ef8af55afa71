"""A declaration for each configuration file. tests/unit/project/test_schemas.py compares it with the parser."""

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_custodian.config import CustodianConfig
from scripts.reference.declaration import declared_file
from scripts.reference.files import (
    admission,
    agent,
    cluster,
    collateral,
    controls,
    gateway,
    job,
    pipeline,
    profile,
    service,
    worker,
)

FILES = (
    admission.FILE,
    agent.FILE,
    cluster.FILE,
    collateral.FILE,
    controls.FILE,
    declared_file("coordinator.toml", "configuration.md", CoordinatorConfig),
    declared_file("custodian.toml", "configuration.md", CustodianConfig),
    gateway.FILE,
    job.FILE,
    pipeline.FILE,
    profile.FILE,
    service.FILE,
    worker.FILE,
)
