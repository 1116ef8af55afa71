"""One local cluster for all tests on a GPU, and the report of their figures."""

import json
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.gpu.harness import DEVICE, Harness, choose_python
from tests.support.cluster import KEY, Running, lay_out

_FIGURES = pytest.StashKey[dict]()
_FIGURES_FILE = Path(__file__).parents[2] / "build" / "gpu-figures.json"


@pytest.fixture(scope="session")
def harness(tmp_path_factory):
    python, layout = choose_python(), lay_out(tmp_path_factory.mktemp("cluster") / "local")
    with Cluster(layout) as cluster, (running := Running(layout, cluster)).connect() as client:
        client.key_create(KEY)
        harness = Harness(running, client, python, tmp_path_factory)
        if DEVICE == "cuda" and not (worker := harness.worker()).gpus:
            pytest.exit(f"The worker offers no GPU: {worker.provides.get('check gpus', 'it has found none')}", 1)
        yield harness


@pytest.fixture
def figures(request):
    """The measurements of this run, by name."""
    return request.config.stash.setdefault(_FIGURES, {"device": DEVICE})


def pytest_terminal_summary(terminalreporter, config):
    if measured := config.stash.get(_FIGURES, None):
        text = json.dumps(measured, indent=1)
        _FIGURES_FILE.parent.mkdir(exist_ok=True)
        _FIGURES_FILE.write_text(text + "\n")
        terminalreporter.write_line(text)
