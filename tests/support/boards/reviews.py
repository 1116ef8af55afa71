"""A custodian whose admin reviews each change."""

import pytest

from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.ceremonies import refused
from tests.support.data_sets import FIVE, Scene
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import DAY, asked


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path / "cluster", FIVE, 3)
    yield made
    made.committee.close()


def complete(make):
    enter(make.committee, make.confirm().certificate)


def change(committee, kind, body):
    now = committee.clock.now
    made = Bulletin("demo", kind, 5, now, now + DAY, body, cluster_id=committee.roster.cluster_id)
    return sign_bulletin(made, [committee.operator.identity])


def question(committee, name, make):
    refused(Reason.APPROVAL, make.propose_one, name)
    (request,) = asked(committee.nodes[name], "renew")
    return "\n".join(request.difference)
