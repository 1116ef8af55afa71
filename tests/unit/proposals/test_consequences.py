"""What a plan says about the things that exist. The board is real; the test supplies what custodians would report."""

import json
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.admin.proposals.completion import key_steps
from keyquorum.admin.proposals.holdings import Holding, Holdings
from keyquorum.admin.proposals.planning import plan
from keyquorum.admin.status.health import KeyHealth
from keyquorum.cli.commands.proposals.plan import _unchanged
from keyquorum.cluster.keys import KeyRecord
from keyquorum_core.attestation.development import development_reference
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan, new_ceremony_id
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.crypto.signing import sign
from keyquorum_core.joining.documents import MEMBERS, read_members
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.policy.facts import DataFacts, JobFacts
from tests.support.board import Scene
from tests.support.boards.founded import OPERATORS, agree, founded, key_of, scene, stated_by

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


THREE = ("ch-1", "de-1", "is-1")
WIDE = {"research": {"data_sets": True, "services": True}}
COHORT = (DataFacts("cohort", "alice", "research"),)
PROGRAM = JobFacts("", "alice", "research", regions=("eu",), key="demo", epoch=1, lifetime_seconds=600)
OF_MALLORY = replace(PROGRAM, owner="mallory")
THINGS = (
    Holding("data", "d", "cohort", ("alice",), "demo", (1,), COHORT),
    Holding("grant", "g", "grant", ("alice", "mallory"), "demo", (1,), COHORT, OF_MALLORY),
    Holding("service", "s", "model", ("alice",), "demo", (1,), (), replace(PROGRAM, egress=("*",))),
    Holding("job", "j", "job", ("mallory",), "demo", (1,), (), OF_MALLORY),
    Holding("files", "", "files", ("alice",), "demo", (1,)),
)
ALL = {each.label for each in THINGS}


class Planner:
    def __init__(self, scene, monkeypatch):
        self.scene = scene
        self.declared = {"operators": scene.words(*OPERATORS), "owners": scene.words("alice", "mallory")}
        self.roster = roster = scene.board.register.roster
        record = KeyRecord("demo", 1, "", "", 0, THREE, (), 3, roster.quorum_of(), "", KeyPolicy(), "active")
        key = KeyHealth("demo", 1, "active", 0, 0, replace(record, roster_digest=roster.digest), None, {}, None)
        self.held = Holdings((key,), THINGS, dict.fromkeys(THREE, frozenset({("demo", 1)})))
        monkeypatch.setattr("keyquorum.admin.proposals.Inbox._holdings", lambda _: self.held)

    def documents(self, **changes):
        return self.scene.plan(**{**self.declared, "classifications": WIDE, **changes})

    def found(self, **changes):
        return self.scene.inbox("olga").consequences(self.documents(**changes))

    def broken(self, **changes):
        return {each.label for each in self.found(**changes) if each.breaks}

    def steps(self, **changes):
        roster, view = self.documents(**changes)[0].roster, self.scene.inbox("olga").view()
        return [(each.kind, each.custodian) for each in key_steps(roster, view, self.held.keys, self.held.holds)]

    def custodians(self, *new, **replaced):
        """The words of custodians, some of which join first."""
        for name in new:
            if name not in THREE:
                self.scene.join("custodian", name)
        for name, folder in replaced.items():
            self.scene.join("custodian", name.replace("_", "-"), folder=folder)
        return self.scene.words(*new) | {
            name.replace("_", "-"): self.scene.request(each).words for name, each in replaced.items()
        }

    def command(self, *arguments):
        return self.scene.client("olga", "cluster", *arguments, self.scene.root / "cluster.yaml")


@pytest.fixture(scope="module")
def widened(founded, tmp_path_factory):
    with Scene(shutil.copytree(founded / "ledger", tmp_path_factory.mktemp("wide") / "scene")).serving() as scene:
        agree(scene, owners=["alice", "mallory"], classifications=WIDE)
    return scene.root


@pytest.fixture
def planner(widened, tmp_path, monkeypatch):
    with Scene(shutil.copytree(widened, tmp_path / "scene")).serving() as scene:
        yield Planner(scene, monkeypatch)


def test_owners_and_policies(planner):
    words = planner.scene.words
    assert planner.found(days_later=340) == ()
    assert planner.found(owners=words("alice", "mallory", "bob"), classifications={**WIDE, "medical": {}}) == ()
    assert planner.broken(owners=words("mallory")) == ALL - {"job"}
    assert planner.broken(owners=words("alice")) == {"grant", "job"}
    assert planner.broken(classifications={"research": {"data_sets": True}}) == {"model"}
    assert planner.broken(classifications={"research": {"services": True}}) == {"grant"}
    assert planner.broken(classifications=["medical"]) == ALL - {"files"}
    planner.held = replace(planner.held, heirs={"alice": "mallory"})
    assert planner.broken(owners=words("mallory")) == set()
    assert planner.broken(owners=words("alice")) == ALL


def test_custodians(planner):
    five = planner.custodians(*THREE, "fr-1", "no-1")
    grown = planner.found(custodians=five, quorum=3)
    assert {each.label for each in grown} == {"key demo", *ALL}
    assert not any(each.breaks for each in grown)
    assert "stays with ch-1, de-1, is-1, and can lose 1 of them" in grown[-1].effect
    assert planner.steps(custodians=five, quorum=3) == [("renew", "")]

    others = {name: five[name] for name in ("ch-1", "fr-1", "no-1")}
    assert planner.broken(custodians=others) == {"key demo epoch 1", *ALL}

    replaced = planner.custodians("ch-1", "de-1", is_1="new-is-1")
    assert planner.broken(custodians=replaced) == set()
    assert planner.steps(custodians=replaced) == [("replace", "is-1"), ("rotate", "")]
    assert "confirm the departure of is-1. The admins of ch-1, de-1 run" in planner.command("plan")
    # A custodian that lacks the epoch does not count as one of its holders.
    planner.held = replace(planner.held, holds={**planner.held.holds, "de-1": frozenset()})
    assert planner.broken(custodians=replaced) == {"key demo epoch 1", *ALL}


def test_new_keys_for_custodians_that_are_down_break_nothing(planner):
    restored = planner.custodians("is-1", ch_1="new-ch-1", de_1="new-de-1")
    assert planner.broken(custodians=restored) == {"key demo epoch 1", *ALL}
    outage = {"holds": {"is-1": frozenset({("demo", 1)})}, "absent": {"ch-1", "de-1"}, "unknown": "no quorum answers"}
    for keys in (planner.held.keys, ()):  # a coordinator from an old backup knows no key yet
        planner.held = replace(planner.held, keys=keys, **outage)
        found = planner.found(custodians=restored)
        assert not any(each.breaks for each in found)
        assert "only if enough of ch-1, de-1 were restored from backups" in found[-1].effect
    planner.held = replace(planner.held, absent={"ch-1"})
    assert planner.broken(custodians=restored) == {"whatever may depend on it"}
    planner.held = Holdings(unknown="the coordinator is away")
    assert planner.broken(custodians=restored) == {"whatever may depend on it"}


def test_a_removal_needs_force_and_the_cosigner_sees_why(planner):
    scene = planner.scene
    planner.documents(owners=scene.words("alice"))
    said = planner.command("plan", "--json")
    assert [each["id"] for each in json.loads(said[said.index("{") :])["consequences"]] == ["g", "j"]
    assert "nothing was signed, because the change would break grant, job" in planner.command("apply", "--yes")
    assert [each.title for each in scene.inbox("per").items()] == ["request of owner bob"]
    assert "Signatures missing: 1" in planner.command("apply", "--yes", "--force")
    assert "nothing was signed" not in planner.command("apply", "--yes")
    shown = scene.client("per", "sign")
    for label in ("grant", "job"):
        assert f"! BREAKS {label}\n    It needs owner mallory, who is removed" in shown


@pytest.mark.parametrize(("stays", "advice"), [("alice", "grant revoke"), ("mallory", "identity transfer")])
def test_a_transfer_saves_a_grant_only_if_the_datas_owner_leaves(planner, stays, advice):
    [grant] = [each for each in planner.found(owners=planner.scene.words(stays)) if each.label == "grant"]
    assert advice in grant.effect


def test_an_order_to_destroy_names_what_is_lost(planner):
    roster, inbox = planner.roster, planner.scene.inbox("per")
    about = {"cluster": "demo", "roster_digest": roster.digest, "quorum": roster.quorum_of(), "policy": KeyPolicy()}
    order = CeremonyPlan(
        ceremony_id=new_ceremony_id(),
        key_id="demo",
        epoch=1,
        suite="MLKEM768_X25519",
        created_at=roster.issued_at,
        kind=CeremonyKind.DESTROY,
        certificate="ab" * 32,
        **about,
    )
    item = inbox.add(sign(key_of(planner.scene, "olga"), PLAN_TYPE, order.to_payload()))
    assert {each.label for each in item.consequences if each.breaks} == {"key demo epoch 1", *ALL}


def test_while_the_cluster_is_silent_only_a_removal_needs_force(scene):
    declared, file = {"operators": scene.words(*OPERATORS)}, scene.root / "cluster.yaml"
    scene.plan(**declared, owners=scene.words("alice"))
    said = scene.client("olga", "cluster", "apply", file, "--yes")
    assert "It is NOT KNOWN what depends on this change" in said
    assert "nothing was signed" in said
    scene.plan(**declared, owners=scene.words("alice", "mallory", "bob"))
    assert "Signatures missing: 1" in scene.client("olga", "cluster", "apply", file, "--yes")


def test_a_plan_starts_from_the_members_in_the_ledger_and_not_from_an_old_board(scene, monkeypatch):
    scene.inbox("quinn").items()
    before = list(scene.board.truth.values())
    agree(scene, owners=["alice"])
    scene.deliver("ch-1")
    stated_by(scene, monkeypatch)
    scene.board.lie = lambda _: before
    scene.plan(operators=scene.words(*OPERATORS))
    file = scene.root / "cluster.yaml"
    declared = json.loads(file.read_text())
    del declared["owners"]  # they are to stay as they are
    file.write_text(json.dumps(declared))
    quinn = scene.inbox("quinn")
    view = quinn.view()
    assert "owner mallory" in view.register.members()
    in_a_year = view.base(MEMBERS).expires_at - 86400
    (members,) = (each for each in plan(file, view, quinn.request, in_a_year) if each.kind == MEMBERS)
    assert [name for name in read_members(members.body) if name.startswith("owner ")] == ["owner alice"]


def test_a_replaced_custodian_also_gets_a_key_from_before_the_operators_first_roster(planner):
    (key,) = planner.held.keys
    planner.held = replace(planner.held, keys=(replace(key, record=replace(key.record, roster_digest="0" * 64)),))
    assert planner.steps(days_later=340) == [("rotate", "")]  # the unknown roster can have had other keys
    replaced = planner.custodians("ch-1", "de-1", is_1="new-is-1")
    assert planner.steps(custodians=replaced) == [("replace", "is-1"), ("rotate", "")]


def test_an_operator_whose_chain_begins_after_a_replacement_still_rotates(planner):
    scene, first = planner.scene, planner.scene.board.register.chain[-1]
    second = planner.documents(custodians=planner.custodians("ch-1", "de-1", is_1="new-is-1"))[0]
    signed = sign_roster(second.roster, [key_of(scene, name) for name in OPERATORS])
    view = Mock(register=Register("demo", None, [signed], [first.envelope], 0))
    holds = {**planner.held.holds, "is-1": frozenset()}
    steps = [each.kind for each in key_steps(second.roster, view, planner.held.keys, holds)]
    assert steps == ["replace", "rotate"]


def test_a_plan_says_that_custodians_of_release_0_4_cannot_read_new_reference_values(planner):
    values = development_reference(["ab" * 32])
    assert not [each for each in planner.found(evidence=values) if each.kind == "custodian"]
    values["sev-snp"]["required_mitigations"] = {"Milan": [1]}
    (notice,) = [each for each in planner.found(evidence=values) if each.kind == "custodian"]
    assert "(required_mitigations). A custodian of release 0.4 rejects them" in notice.effect
    assert not notice.breaks


def test_a_plan_expects_no_statement_of_the_custodians_that_it_replaces(planner, capsys):
    away = Confirmation(ChangeOutcome.DECIDED, {"is-1": "unreachable"})
    inbox = Mock(outcomes=lambda digests, **_: dict.fromkeys(digests, away))
    view = Mock(in_ledger={"policy": None}, base=lambda slot: Mock(title=slot), is_revoked=lambda _: False)
    view.register.roster = Mock(custodians=planner.roster.custodians)
    *others, last = planner.roster.custodians
    after = Mock(custodians=[*others, replace(others[0], id=last.id)])
    for planned, is_expected in (([], False), ([Mock(kind="roster", slot="roster", roster=after)], True)):
        _unchanged(inbox, view, planned)
        assert ("because this plan replaces their keys" in capsys.readouterr().err) is is_expected
