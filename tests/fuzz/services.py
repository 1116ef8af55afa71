"""Targets for services and their agents."""

import asyncio
import json
import tempfile
from pathlib import Path
from types import SimpleNamespace

from keyquorum.executor import serving
from keyquorum.executor.frames import FrameExchange, JobProcessState
from keyquorum.executor.samples import DrawnSamples
from keyquorum.executor.versions import note_differences
from keyquorum.jobs.outcomes.outcome import outcome_from_bytes
from keyquorum.services.folder import read_service
from keyquorum.services.public_file import PublicFile
from keyquorum_core.channel import Hello, answer_hello
from keyquorum_core.encoding.record_fields import read_given
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.services.http_interface import SecretServer
from keyquorum_gpu_worker.services.settings import parse_settings
from keyquorum_protos.v1.coordinator_pb2 import Outcome
from scripts.vectors.owners.make_channel_vectors import KEYS
from scripts.vectors.owners.make_service_vectors import case
from tests.fuzz.target import Target
from tests.support.software import write

_KEY_BYTES = len(KEYS["worker"].public)
SERVICE = (
    b'name = "a"\nshared = true\nclassification = "a"\nregions = "eu"\ndata = ["b/c"]\n[[machines]]\ntdx.image = "a"'
)
AGENT = b'listen = "[::1]:8006"\nfiles = [{secret = "a", path = "b/c", owner = "root", group = 0, mode = "0440"}]'


def _service(data):
    with tempfile.TemporaryDirectory() as folder:
        return read_service(write(Path(folder), {"service.toml": data}))


def _public_file():
    return PublicFile("keyquorum.service.v1", "example.com:7446", "main", b"{}", b"{}", False, 600).payload()


def _hello(data):
    return answer_hello([data[:_KEY_BYTES], data[_KEY_BYTES:]], bytes(32), KEYS["worker"], KEYS["owner"].public)


def _answers(data):
    """What a job's program sends. Pickles can name any size, so only their frames are read."""
    pieces = iter([data])
    job = JobProcessState(DrawnSamples(), allow_pickle=False, show_output=False)

    async def receive():
        return next(pieces, b"")

    return asyncio.run(FrameExchange(SimpleNamespace(receive=receive), job)._next_answer())


SERVICES = (
    Target("service-public-file", PublicFile.parse, lambda: [_public_file()]),
    Target("channel-proof", outcome_from_bytes, lambda: [Outcome(leaf=b"{}", evidence=b"{}").SerializeToString()]),
    Target("channel-hello", _hello, lambda: [b"".join(Hello(bytes(32), KEYS["worker"].public).message)]),
    Target("channel-answers", _answers, lambda: [serving.HEADER.pack(serving.FrameKind.VALUE, 1, 2, 0) + b"N."]),
    Target("call-versions", lambda data: note_differences(ValueError(), data), lambda: [b'{"numpy": "1.0"}']),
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
