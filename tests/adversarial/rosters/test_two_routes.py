"""A roster can reach a member in two ways. The coordinator chooses the way, and gains nothing by that."""

from dataclasses import replace

import pytest

from keyquorum.admin.proposals.joining import catch_up
from keyquorum.cli import run
from keyquorum.cli.commands.audit.exposure import _inventories
from keyquorum.cluster.profile import follow_profile, load_profile
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_gpu_worker.config import load_config
from tests.support.boards.former_operators import QUINN, following, joined_before_per_leaves, left
from tests.support.boards.lying_board import called, key_of, made

__all__ = ["called", "left", "made"]
pytestmark = pytest.mark.slow


def test_a_former_operator_gives_no_inventory_to_a_profile_with_the_present_roster(left):
    s, profile = left.scene, left.scene.root / "bob/profile.toml"
    joined_before_per_leaves(left, "owner", "bob")
    true = s.board.register
    load_profile(profile).advance([true.chain[-1].envelope])  # as after a quorum's statements
    assert left.pinned() == true.roster.digest
    false = sign_bulletin(replace(true.accepted["inventory"].content, version=10**6), [key_of(s, "per")])
    # The board fails when the command begins, and answers only its second look.
    s.board.lie = lambda items: [*(each for each in items if each != true.chain[-1].envelope), false]
    (during,) = _inventories([], profile)
    s.board.lie = list
    catch_up(profile)
    (afterwards,) = _inventories([], profile)
    assert {during.version, afterwards.version} == {true.accepted["inventory"].version}


def test_an_operators_words_cover_the_roster_that_its_profile_pins(left):
    s, second = left.scene, following(left.first)
    load_profile(s.root / "olga/profile.toml").advance([sign_roster(second, [key_of(s, "olga")])])
    assert s.inbox("olga").words != left.words


def test_a_worker_follows_the_board_after_new_operators_came_from_the_coordinator(left):
    s, olga = left.scene, key_of(left.scene, "olga")
    joined_before_per_leaves(left, "worker", "gpu-1")
    rosters = RosterInUse(load_config(s.root / "gpu-1"))
    added = following(rosters.current, operators=(*rosters.current.operators, Operator("quinn", QUINN.public)))
    rosters.follow(sign_roster(added, [olga]))  # the board hides it
    assert rosters.current == added
    signed = [sign_roster(each, [olga, QUINN]) for each in (added, following(added))]
    s.board.lie = lambda items: [*items, *signed]  # as an honest board
    rosters.follow(signed[-1])
    assert RosterInUse(load_config(s.root / "gpu-1")).current.version == added.version + 1


def test_a_missing_signature_does_not_break_a_profile_that_pins_a_higher_threshold(left):
    s, profile = left.scene, left.scene.root / "olga/profile.toml"
    both, second = [key_of(s, "olga"), key_of(s, "per")], following(left.first)
    profile.with_name("roster.json").write_bytes(sign_roster(left.first, both))
    profile.with_name("operators.json").write_bytes(operators_file(left.first.operator_identities(), 2))
    load_profile(profile).advance([sign_roster(second, both[:1])])
    follow_profile(profile, [sign_roster(second, both)])
    assert load_profile(profile).roster == second


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_other_operators", [False, True])
def test_only_its_user_takes_a_profile_from_a_lost_roster_and_the_board_cannot_undo_that(
    left, capsys, has_other_operators
):
    s, profile = left.scene, left.scene.root / "bob/profile.toml"
    joined_before_per_leaves(left, "owner", "bob")
    olga, before = key_of(s, "olga"), s.board.register.roster
    lost, true = following(before), following(before, expires_at=before.expires_at + 1)
    signers = [olga, QUINN] if has_other_operators else [olga]
    if has_other_operators:
        lost = following(before, operators=(Operator("quinn", QUINN.public),))
    s.board.lie = lambda items: [*items, sign_roster(lost, signers)]
    catch_up(profile)

    def follow(roster, signer, *options):
        (s.root / "given.json").write_bytes(sign_roster(roster, [signer]))
        return run(["roster", "follow", str(s.root / "given.json"), "--profile", str(profile), *options])

    for reason, *arguments in [
        ("ROSTER", true, olga),
        ("DIGEST", true, olga, "--decided", lost.digest),
        ("STALE", before, olga, "--decided", before.digest),
        ("SIGNATURE", true, QUINN, "--decided", true.digest),
    ]:
        assert follow(*arguments, "--json") != 0
        assert f'"reason": "{reason}' in capsys.readouterr().out
        assert left.pinned() == lost.digest
    assert follow(true, olga, "--json") != 0
    assert "Two rosters of one version" in capsys.readouterr().out
    assert [follow(true, olga, "--decided", true.digest) for _ in range(2)] == [0, 0]
    assert set(load_profile(profile).earlier) == {each.digest for each in s.board.register.chain}
    s.board.lie = lambda items: [*items, *(sign_roster(each, signers) for each in (lost, following(lost)))]
    catch_up(profile)
    assert left.pinned() == true.digest
    s.board.lie = lambda items: [*items, *(sign_roster(each, [olga]) for each in (true, following(true)))]
    catch_up(profile)
    assert left.pinned() == following(true).digest


def test_an_operators_inbox_leaves_the_lost_roster_with_its_profile(left):
    s, profile = left.scene, left.scene.root / "olga/profile.toml"
    per, before = key_of(s, "per"), s.board.register.roster
    lost, true = following(before), following(before, expires_at=before.expires_at + 1)
    s.board.lie = lambda items: [*items, sign_roster(lost, [per])]
    catch_up(profile)
    assert load_profile(profile).roster == lost
    (given := s.root / "given.json").write_bytes(sign_roster(true, [per]))
    assert run(["roster", "follow", str(given), "--profile", str(profile), "--decided", true.digest]) == 0
    assert s.inbox("olga").view().register.roster.digest == true.digest
    s.board.lie = lambda items: [*items, *(sign_roster(each, [per]) for each in (lost, following(lost)))]
    assert s.inbox("olga").view().register.roster.digest == true.digest
