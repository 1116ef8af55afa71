"""A declaration for each configuration file. tests/unit/project/test_schemas.py compares it with the parser."""

from scripts.reference.files import (
    admission,
    agent,
    cluster,
    collateral,
    controls,
    coordinator,
    custodian,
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
    coordinator.FILE,
    custodian.FILE,
    gateway.FILE,
    job.FILE,
    pipeline.FILE,
    profile.FILE,
    service.FILE,
    worker.FILE,
)
