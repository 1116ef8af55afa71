"""One local cluster of real processes for the whole end-to-end run, with a key made by the ceremony.

Tests that break something (kill a process, stop a custodian) restore it before they return.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.installed.machine import Machine, python_for_the_user
from tests.support.processes.distribution import shared_cluster


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the files in the order of their names, in whichever folder they are. They share the cluster's state."""
    places = [place for place, item in enumerate(items) if item.path.is_relative_to(Path(__file__).parent)]
    ordered = sorted((items[place] for place in places), key=lambda item: item.path.name)
    for place, item in zip(places, ordered, strict=True):
        items[place] = item


_shared: list[Running] = []
_stopping = ExitStack()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Running:
    """Consecutive files get the same cluster."""
    if not _shared:
        layout = lay_out(tmp_path_factory.mktemp("cluster") / "local")
        found = Running(layout, _stopping.enter_context(Cluster(layout, spawn=forked.Popen)))
        with found.connect() as client:
            client.key_create(KEY)
        _shared.append(found)
    return _shared[0]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """An idle cluster would take processor time from all later tests."""
    try:
        return (yield)
    finally:
        if nextitem is None or (nextitem.path != item.path and shared_cluster(nextitem.path) != "running"):
            pytest_sessionfinish()


def pytest_sessionfinish() -> None:
    _shared.clear()
    _stopping.close()


@pytest.fixture(scope="session")
def machine():
    """A home folder with installed environments, for a user who is not root."""
    python = python_for_the_user()
    if python is None:
        pytest.skip("only root can run this version of Python")
    with tempfile.TemporaryDirectory(prefix="keyquorum-") as home:  # only its owner can enter pytest's folder
        yield Machine(Path(home), python)


@pytest.fixture
def job(tmp_path: Path) -> Path:
    """A folder with a small real job: it reads its input, prints a line and writes a result."""
    folder = tmp_path / "job"
    folder.mkdir()
    (folder / "main.py").write_text(
        "import json, os, pathlib, time\n"
        "facts = json.loads(pathlib.Path('input.json').read_text())\n"
        "print('the input says', facts['text'])\n"
        "time.sleep(facts.get('seconds', 0))\n"
        "out = pathlib.Path(os.environ['KEYQUORUM_OUTPUT']) / 'result.json'\n"
        "out.write_text(json.dumps({'echo': facts['text']}))\n"
    )
    (folder / "input.json").write_text('{"text": "a secret of the owner 4711"}')
    (folder / "job.toml").write_text(
        'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
        "[resources]\ncpus = 1\nmemory_mib = 512\ngpus = 0\nwall_seconds = 120\noutput_mib = 8\n"
    )
    return folder
