"""A liar, or a quorum of an earlier roster, tries to move the date of a continuation."""

from contextlib import closing

import pytest

from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from tests.support.data_sets import SECRET, sealing_key_of
from tests.support.restores.custodians import offers
from tests.support.restores.older_notices import restore
from tests.support.rights.runs_after_growth import continued, renewed, run, word
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import Scene
from tests.support.scenes.transitions import continue_log, enter_offers, next_roster, vouch

pytestmark = pytest.mark.slow


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("honest_words", ["entered", "withheld"])
def test_an_earlier_quorum_cannot_bring_back_spent_runs(tmp_path, honest_words):
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        honest, *corrupt = committee.ids
        grant = scene.listed(runs=1, issued_at=committee.clock.now)
        assert run(scene, grant, scene.header, [honest]) == {"ok"}

        committee.clock.now += 10  # a roster is a minute old when it is installed, so it is older than the grant
        continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
        assert not vouch(committee)
        continued, continued_at = committee.nodes[honest].changes.newest(ROSTER), committee.clock.now
        if honest_words == "entered":
            enter_offers(committee, *committee.ids)
        next_roster(committee, add=("de-1", "DE"), rule={"at_least": 3})
        vouch(committee)
        next_roster(committee, add=("se-1", "SE"), rule={"at_least": 3})
        vouch(committee)
        scene.generate("key-3")
        to = sealing_key_of(committee, "key-3")
        rewrapped = make_header(scene.header.description, SECRET, to, scene.hospital.identity)
        assert committee.nodes[honest].reader.since == continued_at

        for node in map(committee.nodes.get, corrupt):
            word = node.changes.commit_declaration(continued, node.identity.public)
            enter(committee, word.sign(node.identity, committee.roster, 1))
        assert run(scene, grant, rewrapped, [honest]) == {Reason.GRANT}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("late_word", ["entered", "lost"])
def test_one_false_date_ends_no_later_grant_at_a_restored_custodian(tmp_path, late_word):
    scene = Scene(tmp_path)
    with closing(scene.committee) as committee:
        first, slow, liar = committee.ids
        enter(committee, *offers(committee))
        continued(committee)
        now = committee.clock.now
        late = word(committee, slow, now)
        enter(committee, word(committee, first, now), word(committee, liar, now + 365 * 86400))
        renewed(committee)
        enter(committee, *([late] if late_word == "entered" else []), *offers(committee))
        scene.passes(100)
        grant = scene.listed(runs=2, issued_at=committee.clock.now)
        assert run(scene, grant, scene.header, [first]) == {"ok"}
        scene.passes(100)
        restore(committee, first)
        assert run(scene, grant, scene.header, [first]) == {"ok"}
