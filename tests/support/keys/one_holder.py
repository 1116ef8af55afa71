"""A cluster in which one custodian may be the only holder of an epoch."""

from dataclasses import replace

import pytest

from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import Scene


@pytest.fixture
def scene(tmp_path, request):
    made = Scene(tmp_path / "c", *getattr(request, "param", ()))
    made.lists()
    yield made
    made.committee.close()


def everywhere(scene, keys, key_id="key-3", epoch=1):
    found = set()
    for node in scene.committee.nodes.values():
        scene.node = node
        found.add(scene.asks(replace(keys, name="dora"), key_id=key_id, epoch=epoch))
    scene.passes(0)
    return found


def finish(scene, making):
    making.confirm()
    enter(scene.committee, making.certificate)
