"""The folder of a worker, for a guest's volume."""

import base64
import json

import pytest

from tests.support.client_world import CLUSTER, the_world

CONFIG = f"""
name = "gpu-1"
cluster = "{CLUSTER}"
coordinator = "127.0.0.1:7400"
coordinator_name = "main"
roster = "roster.json"
operators = "operators.json"
tls_certificate = "cert.pem"
tls_key = "key.pem"
egress_networks = ["127.0.0.0/8"]
[sev-snp]
endorsements = "endorsements/amd"
vmpl = 1
"""


@pytest.fixture
def worker(tmp_path):
    operators = {"oscar": base64.b64encode(the_world().operator.public.to_bytes()).decode()}
    (tmp_path / "operators.json").write_text(json.dumps({"threshold": 1, "operators": operators}))
    (tmp_path / "roster.json").write_bytes(the_world().roster_envelope)
    (tmp_path / "worker.toml").write_text(CONFIG)
    (tmp_path / "endorsements/amd").mkdir(parents=True)
    for name in ("cert.pem", "key.pem", "endorsements/amd/vcek.der"):
        (tmp_path / name).write_text(f"contents of {name}")
    return tmp_path
