"""Fixed histories of the simulation. It replaces parts of Python, so it runs in a process of its own."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.stories import read, shorten

pytestmark = pytest.mark.slow
END = "exit status "
ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def simulate(tmp_path_factory):
    command = [sys.executable, "-m", "tests.simulation", "--serve", "--clusters", tmp_path_factory.mktemp("clusters")]

    def simulate(*arguments):
        print(json.dumps(["--keep-going", *map(str, arguments)]), file=server.stdin, flush=True)
        output = ""
        try:
            while (line := server.stdout.readline()) and not line.startswith(END):
                output += line
        except BaseException:  # after a timeout, the next test would get this one's answer
            server.kill()
            raise
        assert line == f"{END}0\n", output
        return output

    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        yield simulate


def test_every_operation_works(simulate):
    story = (
        "2-of-3; grant d0 bob g1; pull bob d0; compute bob d0; revoke_grant g1; add_member alice carol;"
        "decrypt carol s0; remove_member alice carol; lease v0; revoke_service v0; rotate k0; rewrap d0; erase k0;"
        "submit bob k0 later j1; submit bob k0 later j2; cancel j2; revoke_job j2; push bob k0 d1; remove d1;"
        "payroll forbid; revoke_owner carol; lift_revocation carol; new_roster; heal; transfer alice bob"
    )
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert set(re.findall(r"-> (\S+)", told)) == {"ok"}, told
    assert "result j1 -> ok -> ok" in audit
    assert "pull bob d0 -> ok" in audit


@pytest.mark.parametrize("older", ["coordinator", pytest.param("custodians", marks=pytest.mark.release_check)])
def test_custodians_return_with_the_coordinator_and_rights_are_signed_again(simulate, older):
    story = (
        f"2-of-3; grant d0 bob g1; grant d0 carol g2; add_member alice carol; lose_everything {older}; heal;"
        "pull bob d0; pull carol d0; decrypt carol s0; member_remove carol d0; grant d0 bob g3;"
        "add_member alice carol; revoke_service v0"
    )
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert len(re.findall(r"-> REVOKED: .*missing history", told)) == 4, told
    assert all(f"{line} -> ok" in audit for line in ("pull alice d0", "pull bob d0", "decrypt carol s0")), audit


def test_a_wrong_clock_at_the_coordinator_expires_and_stops_nothing(simulate):
    story = (
        "2-of-3; submit alice k0 later j0; set_clock coordinator +8h; submit alice k0 now j1; wait 5;"
        " kill coordinator; restart; wait 5; push alice k0 d1; set_clock coordinator -8h; rotate k0"
    )
    told = simulate("--story", story)
    assert set(re.findall(r"-> (\S+)", told)) == {"ok"}, told
    assert "result j0 -> ok" in told


@pytest.mark.parametrize(
    "losses",
    [
        "2-of-3; back_up_custodians; grant d0 bob g1; lose_several 2",
        *(
            pytest.param(story, marks=pytest.mark.release_check)
            for story in (
                "2-of-3; lose ch-1; lose de-1",
                "2-of-3; back_up_custodians; grant d0 bob g1; lose_several 3",
                "2-of-3; grant d0 bob g1; lose_several 3",
                "3-of-5; back_up_custodians; grant d0 bob g1; lose_several 4",
            )
        ),
    ],
)
def test_running_clients_go_on_after_the_loss_of_a_quorum(simulate, losses):
    kind, _, steps = losses.partition(";")
    before = "open_copy alice d0; decrypt alice s0; submit carol k0 now j1; wait 5"
    told = simulate("--story", f"{kind}; {before}; {steps}; heal; result j1; open_copy alice d0")
    assert set(re.findall(r"-> (\S+)", told)) == {"ok"}, told


def test_no_slot_repeats_after_a_removal_or_the_loss_of_the_reserve(simulate):
    story = (
        "3-of-5; encrypt alice k0 research refill;"  # the story begins in a copy of the state folder
        "add_member alice bob; kill ch-1; encrypt alice k0 research s1; decrypt bob s1;"
        "remove_member alice bob; encrypt alice k0 research s2; encrypt alice k0 research s3; lose_reserve alice;"
        "encrypt alice k0 research s4; lose_reserve alice; encrypt alice k0 research s5; lose_reserve alice;"
        "encrypt alice k0 research s6"
    )
    outcomes = re.findall(r"research s\d -> (\w+)", simulate("--story", story))
    assert outcomes == ["ok", "ok", "NO_QUORUM", "ok", "ok", "NO_QUORUM"]


def test_a_running_member_follows_its_teams_transfer(simulate):
    told = simulate("--story", "2-of-3; add_member alice bob; pull bob d0; transfer alice bob; pull bob d0")
    assert told.count("pull bob d0 -> ok") == 3, told


def test_a_restored_coordinator_finds_the_later_roster_without_an_operator(simulate):
    story = "2-of-3; back_up_coordinator; new_roster; restore_coordinator 0; heal; add_member alice bob"
    assert "decrypt bob s0 -> ok" in simulate("--story", story)


def test_an_operators_next_command_sends_a_roster_that_the_board_could_not_store(simulate):
    story = "2-of-3; fill_disk coordinator; new_roster; heal; revoke_owner bob"
    assert "revoke_owner bob -> ok" in simulate("--story", story)


@pytest.mark.release_check
@pytest.mark.parametrize(
    "story",
    [
        "3-of-5; crash_after jp-1 3; rotate k0; heal; rotate k0",
        "2-of-3; lose_everything custodians; new_roster; drop_tables; heal",
    ],
    ids=["missed cancellation", "roster that only the board has"],
)
def test_a_story_that_has_failed_once(simulate, story):
    assert "rotate k0 -> ok" in simulate("--story", story).partition("The story has ended")[2]


def test_the_coordinator_helps_neither_a_cancelled_job_nor_a_removed_person(simulate):
    story = (
        "2-of-3; submit alice k0 later j1; feign_cancel j1; add_member alice carol; remove_person carol;"
        "member_remove carol d0"
    )
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert "feign_cancel j1 -> ok" in told
    assert "remove_person carol -> ok" in told
    assert "pull alice d0 -> ok" in audit


def test_a_job_is_cancelled_although_the_coordinator_refuses(simulate):
    assert "refuse_cancel j1 -> STATE" in simulate("--story", "2-of-3; submit alice k0 later j1; refuse_cancel j1")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["fill_disk coordinator", "lose_blocks d0", "kill ch-1; status; cut_off de-1"])
def test_the_status_promises_nothing_that_fails(simulate, fault):
    told = simulate("--story", f"2-of-3; grant d0 bob g1; status; {fault}; status")
    assert "status -> ok -> ok -> ok -> ok -> ok" in told, told


@pytest.mark.release_check
def test_a_seed_repeats_every_message(simulate):
    story = "2-of-3; lose_messages de-1; crash_after coordinator 4; rotate k0; restart; push bob k0 d1"
    first, again, other = (re.findall(r"messages (\w{12})", simulate("--story", story, "--seed", n)) for n in "112")
    assert first == again != other


@pytest.mark.parametrize(
    ("seed", "topics"),
    [
        ("1", "grants,keys,lies,overlaps,teams"),
        pytest.param("3000", "keys,restores", marks=pytest.mark.release_check),
        pytest.param("405", "forks,keys,rules", marks=pytest.mark.release_check),
    ],
)
def test_a_random_history_keeps_the_invariants(simulate, seed, topics):
    assert re.search(
        r"\d\d+ votes and decisions, \d\d+ shares, 0 failures",
        simulate("--seed", seed, "--runs", "1", "--topics", topics),
    )


def test_lies_reach_their_victims(simulate, tmp_path):
    story = (
        "2-of-3; rotate k0; lie other_cluster 1; show_key k0; custodian_lies; rotate k0; push bob k0 d1; heal;"
        "custodian_lies; erase k0; heal; lie_to_custodians; push bob k0 d2; pull bob d2; rotate k0"
    )
    told = simulate("--story", story, "--outputs", tmp_path / "outputs")
    outputs = (tmp_path / "outputs").read_text()
    assert re.search(r"show_key k0 -> [A-Z_]+: ", told)
    assert "the lie: /keyquorum.v1." in outputs
    assert "the lie: /keyquorum.v1.CustodianAdmin/" not in outputs
    assert "the false request: /keyquorum.v1.Custodian/Release" in outputs


def test_overlapping_changes_undo_nothing_that_was_acknowledged(simulate):
    story = (
        "2-of-3; add_member alice bob; grant d0 bob g1; remove_member alice bob & add_member alice carol;"
        "revoke_grant g1 & grant d0 carol g2; encrypt alice k0 research s1 & encrypt alice k0 research s2;"
        "rotate k0 & rotate k0; rewrap d0 & pull carol d0; compute alice d0 & kill coordinator"
    )
    told = simulate("--story", story)
    assert "6 overlaps" in told
    assert re.search(r"compute alice d0 -> .*\n.* & kill coordinator", told), told


@pytest.mark.parametrize("kind", ["2-of-3", pytest.param("3-of-5", marks=pytest.mark.release_check)])
def test_a_fork_gives_no_new_right_and_serves_only_for_a_while(simulate, kind):
    story = f"{kind}; submit alice k0 now j1; fork_ledger; revoke_job j1; revoke_service v0; heal"
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert "The second branch runs -> ok" in told
    assert re.search(r"LEDGER_PROOF|has proof of a fork", told), told
    assert "pull alice d0 -> ok" in audit


def test_data_survives_a_stricter_rule_and_new_custodians(simulate):
    story = "2-of-3; grant d0 bob g1; cut_off de-1; change_rule 3-of-3; change_rule 3-of-5; rewrap d0; erase k0"
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert re.search(r"change_rule 3-of-3 -> (?!ok)", told), told
    assert all(f"{line} -> ok" in told for line in ("change_rule 3-of-5", "rewrap d0", "erase k0")), told
    assert "pull bob d0 -> ok" in audit


@pytest.mark.release_check
def test_a_cluster_grows_to_a_rule_under_which_its_old_custodians_are_no_quorum(simulate):
    told = simulate("--story", "2-of-3; change_rule 4-of-5; rewrap d0")
    assert all(f"{line} -> ok" in told for line in ("change_rule 4-of-5", "rewrap d0")), told


@pytest.mark.release_check
def test_a_rule_that_is_changed_while_all_custodians_are_lost_takes_effect_with_their_restore(simulate):
    story = "2-of-3; change_rule 2-of-5; lose_several 5; change_rule 3-of-5"
    assert "pull alice d0 -> ok" in simulate("--seed", "6091232", "--story", story).partition("The story has ended")[2]


def test_background_loops_outlive_a_lack_of_threads(simulate, tmp_path):
    simulate("--story", "2-of-3; lack_threads coordinator 6; lack_threads de-1 6", "--outputs", tmp_path / "outputs")
    assert "background.internal_error" in (tmp_path / "outputs").read_text()


def test_a_backup_of_any_age_and_dropped_tables_lose_nothing(simulate):
    story = (
        "2-of-3; submit alice k0 later j1; back_up_coordinator; cancel j1; new_roster; rotate k0; rewrap d0; erase k0;"
        "push alice k0 d1; grant d1 bob g1; add_member alice carol; submit bob k0 later j2; restore_coordinator 0;"
        "heal; pull bob d1; revoke_grant g1; remove d0; drop_tables; show_key k0; pull carol d1"
    )
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert set(re.findall(r"-> (\S+)", told)) == {"ok"}, told
    assert "result j2 -> ok -> ok" in audit


def test_a_coordinator_is_rebuilt_after_pruning_and_the_one_that_it_replaced_does_no_harm(simulate):
    story = (
        "2-of-3; back_up_coordinator; grant d0 bob g1; pull bob d0; pull bob d0; compute bob d0; revoke_grant g1;"
        "decrypt alice s0; decrypt alice s0; submit alice k0 now j1; prune; restore_coordinator 0; heal; result j1;"
        "take_over; drop_tables"
    )
    told, _, audit = simulate("--story", story).partition("The story has ended")
    assert re.search(r"have pruned [1-9]", told), told
    assert "result j1 -> ok" in told
    assert all(f"{line} -> ok" in audit for line in ("decrypt alice s0", "pull alice d0", "compute alice last")), audit
    assert "pull bob d0 -> ok" not in audit


def test_merging_two_copies_of_the_store_undoes_no_push(simulate):
    story = "2-of-3; merge_stores alice k0 ordered d1; merge_stores bob k0 reversed d2; drop_tables"
    assert set(re.findall(r"-> (\S+)", simulate("--story", story))) == {"ok"}


def test_an_operator_who_has_missed_a_roster_admits_a_new_coordinator(simulate):
    assert set(re.findall(r"-> (\S+)", simulate("--story", "2-of-3; replace_coordinator outdated"))) == {"ok"}


@pytest.mark.parametrize(
    ("kind", "count"),
    [
        ("2-of-3", 1),
        ("2-of-3", 2),
        *(
            pytest.param(*case, marks=pytest.mark.release_check)
            for case in (("2-of-3", 3), ("3-of-5", 2), ("3-of-5", 3))
        ),
    ],
)
def test_a_coordinator_without_a_backup_is_replaced_together_with_custodians(simulate, kind, count):
    audit = simulate("--story", f"{kind}; replace_coordinator_and_lose {count}").partition("The story has ended")[2]
    assert all(f"{line} -> ok" in audit for line in ("decrypt alice s0", "pull alice d0", "compute alice last")), audit


def test_data_sets_that_were_pushed_after_the_last_backups_survive_a_total_loss(simulate):
    audit = simulate("--story", "2-of-3; lose_later_pushes d1").partition("The story has ended")[2]
    assert "pull alice d1 -> ok" in audit


def test_a_grant_with_runs_needs_a_new_signature_under_a_new_coordinator(simulate):
    assert set(re.findall(r"-> (\S+)", simulate("--story", "2-of-3; lose_counted_runs"))) == {"ok"}


def test_a_members_data_set_is_rebuilt_while_only_the_store_has_a_later_change(simulate):
    story = (
        "2-of-3; add_member alice bob; grant d0 carol g1; member_push alice bob k0; back_up_custodians;"
        "revoke_grant g1; wait 5; lose_several 3; drop_tables; heal"
    )
    told, _, _ = simulate("--story", story).partition("The story has ended")
    assert set(re.findall(r"-> (\S+)", told)) == {"ok"}, told


@pytest.mark.quick
@pytest.mark.parametrize("story", ["heal & rotate k0", "wait 1 & wait 1 & wait 1", "rotate k0 &"])
def test_only_two_suitable_steps_can_overlap(story):
    with pytest.raises(ValueError, match="Two of these steps can overlap"):
        read(story)


@pytest.mark.quick
def test_a_story_keeps_only_the_steps_that_its_failure_needs():
    assert shorten(list(range(40)), lambda steps: {3, 17, 39} <= set(steps)) == [3, 17, 39]
