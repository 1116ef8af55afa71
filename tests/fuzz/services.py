"""Targets for services and their agents."""

import json
import tempfile
from pathlib import Path

from keyquorum.jobs.services.folder import read_service
from keyquorum_core.encoding.members import read_given
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.agent.http_interface import SecretServer
from keyquorum_gpu_worker.agent.settings import parse_settings
from scripts.vectors.owners.make_service_vectors import case
from tests.fuzz.target import Target
from tests.support.software import write

SERVICE = (
    b'name = "a"\nshared = true\nclassification = "a"\nregions = "eu"\ndata = ["b/c"]\n[[machines]]\ntdx.image = "a"'
)
AGENT = b'listen = "[::1]:8006"\nfiles = [{secret = "a", path = "b/c", owner = "root", group = 0, mode = "0440"}]'


def _service(data):
    with tempfile.TemporaryDirectory() as folder:
        return read_service(write(Path(folder), {"service.toml": data}))


SERVICES = (
    Target("service-toml", _service, lambda: [SERVICE]),
    Target("agent-toml", lambda data: parse_settings(data, Path("/")), lambda: [AGENT]),
    Target(
        "service-options",
        lambda data: read_given(JobOptions, Fields(loads(data, "options"), "options")),
        lambda: [json.dumps(case("")["options"]).encode()],
    ),
    Target(
        "agent-request",
        lambda data: SecretServer({"a/b/c": b"1"}, lambda: False).answer(data, "::1"),
        lambda: [b"GET /cdh/resource/a/b/c?d HTTP/1.1\r\nHost: [::1]:8006\r\n\r\n"],
    ),
)
