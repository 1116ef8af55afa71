"""Random histories of one name at real custodians: lists, ``owner add``, withheld requests and transfers.

The model knows only who has used each epoch. Another identity gets it only from an admin, or by transfers. And while
no request is withheld, no one loses an epoch in another way.
"""

import os
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD, Scene

pytestmark = pytest.mark.slow

PERSON = st.integers(0, 2)
HIDDEN = st.sampled_from([0, 0, 0, 1, 3])
"""From how many custodians the coordinator withholds a request."""


def fingerprint(keys):
    return keys.identity.public.fingerprint


class Histories(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.scene = Scene(Path(self.folder.name) / "c")
        self.scene.lists()
        self.people = [self.fresh() for _ in range(3)]
        self.users = {"key-1": None, "key-2": None}
        self.heirs, self.requests, self.board, self.kept = {}, [], [], []
        self.has_lied = False

    def teardown(self):
        self.scene.committee.close()
        self.folder.cleanup()

    def fresh(self):
        return replace(self.scene.hospital, name="dora", identity=Identity.generate())

    def hide(self, count):
        self.has_lied |= count > 0
        return list(self.scene.committee.ids)[:count]

    @rule(who=PERSON, hidden=HIDDEN)
    def joins(self, who, hidden):
        self.board = [self.scene.joins(self.people[who], hidden_from=self.hide(hidden))]
        self.requests += self.board

    @precondition(lambda self: self.requests)
    @rule(which=st.integers(0, 3), hidden=HIDDEN)
    def returns(self, which, hidden):
        self.board = [self.requests[which % len(self.requests)]]
        self.scene.lists(*self.board)
        self.scene.deliver(*self.board, hidden_from=self.hide(hidden))

    @precondition(lambda self: self.board)
    @rule()
    def leaves(self):
        self.board = []
        self.scene.lists()
        self.scene.deliver()

    @precondition(lambda self: self.scene.node.control.acting_for("dora") == {"dora"})
    @rule(who=PERSON, hidden=HIDDEN)
    def admins_add(self, who, hidden):
        self.scene.remove("dora")
        self.scene.owner_add(self.people[who])
        self.users = dict.fromkeys(self.users, fingerprint(self.people[who]))
        self.scene.deliver(*self.board, hidden_from=self.hide(hidden))

    @precondition(lambda self: "dora" in self.scene.node.owners.by_hand())
    @rule()
    def admins_remove(self):
        self.scene.remove("dora")
        self.scene.deliver(*self.board)

    @rule(to=st.sampled_from([1, 1, 2, "bob"]), by_operators=st.booleans(), is_kept=st.booleans())
    def transfers(self, to, by_operators, is_kept):
        present = self.scene.node.owners.fingerprint_in_file("dora")
        who = next((index for index, each in enumerate(self.people) if fingerprint(each) == present), 0)
        giver, heir = self.people[who], self.scene.bob if to == "bob" else self.people[(who + to) % 3]
        self.scene.announce(giver, heir, by_operators=by_operators, name="dora")
        self.heirs[fingerprint(giver)] = fingerprint(heir), by_operators
        self.scene.passes(PERIOD)
        self.kept = self.scene.offers()
        if not is_kept:
            self.enters_words()

    @precondition(lambda self: self.kept)
    @rule()
    def enters_words(self):
        enter(self.scene.committee, *self.kept)
        self.kept = []
        is_retired = self.scene.node.control.is_retired
        self.people = [self.fresh() if is_retired(each.identity.public) else each for each in self.people]

    def passes_on(self, earlier, later):
        """None without a chain of finished transfers. Otherwise whether the operators have ordered one of them."""
        by_operators, active = False, set(map(fingerprint, self.people))
        while earlier in self.heirs and earlier not in active:
            earlier, ordered = self.heirs[earlier]
            by_operators |= ordered
        return by_operators if earlier == later else None

    @invariant()
    def no_one_gets_or_loses_an_epoch(self):
        self.scene.generate(key_id := f"key-{len(self.users) + 1}")
        self.users[key_id] = None
        served = []
        for node in self.scene.committee.nodes.values():
            with suppress(KeyquorumError):
                served.append((node, node.control.identity("dora").fingerprint))
        for node, user in served:
            is_by_hand = node.control.acting_for("dora") == {"dora"} and not node.owners.request_of("dora")
            for key_id, earlier in self.users.items():
                gets, ordered = releases(node, key_id), self.passes_on(earlier, user)
                is_entitled = ordered is False or (ordered and key_id == "key-2")
                is_recovered = key_id == "key-2" and any(self.passes_on(each, user) for each in self.heirs)
                if gets:
                    assert earlier is None or is_by_hand or is_entitled or is_recovered, f"{key_id} has leaked"
                    self.users[key_id] = earlier if earlier and is_recovered else user
                else:
                    assert self.has_lied or not is_entitled, f"{key_id} is lost"


def releases(node, key_id):
    try:
        node.gate.checks.require_holder("dora", node.epochs.active(key_id, 1))
    except KeyquorumError as error:
        if error.reason is not Reason.POLICY:
            raise
        return False
    return True


@pytest.mark.sampled
@pytest.mark.timeout(3600)
def test_no_history_gives_away_or_loses_an_epoch():
    count = 300 if os.environ.get("KEYQUORUM_RELEASE_CHECK") else 3
    how = settings(max_examples=count, stateful_step_count=14, phases=[Phase.generate])
    run_state_machine_as_test(Histories, settings=how)
