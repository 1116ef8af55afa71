"""A custodian whose admin reviews each change."""

import pytest

from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.data_sets import FIVE, Scene
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import asked


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path / "cluster", FIVE, 3)
    yield made
    made.committee.close()


def complete(make):
    enter(make.committee, make.confirm().certificate)


def question(committee, name, make):
    refused(Reason.APPROVAL, make.propose_one, name)
    (request,) = asked(committee.nodes[name], "renew")
    return "\n".join(request.difference)
