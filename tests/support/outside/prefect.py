"""A real Prefect server on loopback."""

import urllib.request

import pytest

from tests.support.outside.programs import free_port, running

NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
    "PREFECT_TELEMETRY_ENABLE_RESOURCE_METRICS": "false",
    "PREFECT_SERVER_UI_ENABLED": "false",
}


@pytest.fixture
def prefect(tmp_path):
    """The variables of a Prefect server's clients."""
    port = free_port()
    api = f"http://127.0.0.1:{port}/api"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ready():
        with direct.open(f"{api}/health", timeout=5):
            return True

    arguments = "server", "start", "--host", "127.0.0.1", "--port", port, "--no-services"
    with running("prefect", *arguments, folder=tmp_path, ready=ready, **NO_TELEMETRY):
        yield {"PREFECT_API_URL": api, **NO_TELEMETRY}
