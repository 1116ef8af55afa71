"""docs/guides/incidents/coordinator-loss.md, on a cluster that was set up with a link."""

import re
import shutil
import tomllib

import pytest

from keyquorum.cluster.profile import load_profile
from keyquorum_core.operators.roster import peek_roster
from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LINK, OPERATORS, WORDS, WORKER, linked
from tests.support.boards.new_coordinator import (
    SUCCESSOR,
    Replacement,
    check_data_set,
    check_secret,
    encrypt_secret,
    push_data_set,
    run_job,
)

__all__ = ["linked"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def installed_roster(linked, node):
    return peek_roster((linked.folder(node) / "roster.json").read_bytes())


def check_that_files_give_no_second_roster(linked):
    """Per's profile has version 2, and Olga's has version 3. The commands use copies, so that Per's stays behind."""
    home = linked.home("laptop")
    for name in OPERATORS:
        shutil.copytree(linked.folder(name), home / name)
    shutil.copy(home / "per/per.key.json", home)
    (home / "second.json").write_bytes(load_profile(home / "per/profile.toml").roster_envelope)
    change = "keyquorum roster change second.json --expires 30 --out rival.json --operator-key"
    assert "is complete already" in linked.run("laptop", f"{change} per/per.key.json", status=1)
    linked.run("laptop", f"{change} per.key.json")
    sign = "keyquorum sign rival.json --yes --operator-key olga/olga.key.json"
    assert "is complete already" in linked.run("laptop", sign, status=1)


def test_one_command_for_each_member_brings_everything_back(linked):
    encrypt_secret(linked)
    push_data_set(linked)
    linked.serve(WORKER)
    earlier_job = run_job(linked, "before")
    linked.stop(WORKER)
    replacement = Replacement(linked)
    replacement.complete()
    replacement.worker_joins()
    guide = replacement.guide

    linked.until("olga", guide("keyquorum status"), "everything can be released")
    check_secret(linked)
    run_job(linked, "after")
    assert "The signed documents match" in linked.run("olga", "keyquorum cluster plan")
    assert not any(linked.approve_all(name) for name in CUSTODIANS)
    linked.until("alice", guide("data list"), "cohort")
    check_data_set(linked)
    assert "needs a new signature" not in linked.run("alice", guide("grant list"))
    assert re.search(
        r"release in the ledger +yes", linked.run("alice", f"keyquorum job result {earlier_job} --out again")
    )
    assert not guide.unused()


def let_per_miss_a_roster(linked):
    """Either operator may sign alone. Returns version 3, which Olga has signed."""
    encrypt_secret(linked)
    linked.declare(operator_threshold=1)
    linked.run("olga", "keyquorum cluster apply --yes", None)
    linked.sign_all("per")
    linked.run("olga", "keyquorum cluster apply --yes --wait")
    linked.run("per", "keyquorum sign")
    linked.declare(log_url="https://ledger.example/demo")
    linked.run("olga", "keyquorum cluster apply --yes --wait")
    for name in CUSTODIANS:
        linked.until(name, "keyquorum-custodian status --dir DIR --json", '"roster_version": 3')
    return installed_roster(linked, "ch-1")


@pytest.mark.release_check
def test_two_rosters_of_one_version_are_named_and_the_way_out_works(linked):
    in_force = let_per_miss_a_roster(linked)
    first = Replacement(linked)
    mistaken = f"{first.guide('--role operator', olga='per')} --roster-in-force {in_force.previous}"
    per = linked.start("per", mistaken, typed=f"{first.words}\n")
    per.hear("Waiting: the coordinator's admin")
    linked.run(SUCCESSOR, first.guide("trust", WORDS_OF_OLGA=per.hear(WORDS)))
    per.hear("roster, version 3")
    per.hear(r"with the link\.\s*\n")
    for command in (first.custodian_joins("ch-1"), first.operator_joins("olga"), per):
        command.hear("two rosters of version 3 were signed")
        command.stop()
    assert "two rosters of version 3 were signed" in linked.run("per", "keyquorum status", None)

    file = linked.folder("ch-1") / "roster.json"
    linked.run("per", f"keyquorum roster follow {file} --decided {in_force.digest}")
    Replacement(linked, SUCCESSOR, "main-3", 7643).complete()
    check_secret(linked)


@pytest.mark.release_check
def test_an_operator_who_has_missed_a_roster_learns_it_from_the_custodians(linked):
    in_force = let_per_miss_a_roster(linked)
    check_that_files_give_no_second_roster(linked)

    replacement = Replacement(linked)
    per = replacement.operator_joins("per")
    per.hear("Waiting: the coordinator's admin")
    linked.run(SUCCESSOR, replacement.guide("trust", WORDS_OF_OLGA=per.hear(WORDS)))
    per.hear(r"roster version 2 is in\s+force \(so far: none\)")
    named = f"{replacement.guide('--role operator', olga='per')} --roster-in-force {in_force.digest}"
    assert "nothing was signed" in linked.run("per", named, status=1, typed=replacement.words)
    commands = [replacement.custodian_joins("ch-1")]
    per.hear(r"roster version 3 is in\s+force \(so far: ch-1\)")
    assert installed_roster(linked, SUCCESSOR).version <= 3

    # Custodians of release 0.4 send no report, so their admins read the digest out.
    per.stop()
    commands.append(linked.start("per", named, typed=f"{replacement.words}\n"))
    commands[-1].hear("roster, version 4")
    for command in (*commands, *map(replacement.custodian_joins, CUSTODIANS[1:]), replacement.owner_joins()):
        command.finish()
    assert installed_roster(linked, SUCCESSOR).previous == in_force.digest
    check_secret(linked)


@pytest.mark.release_check
def test_false_links_and_wrong_words_change_nothing(linked):
    encrypt_secret(linked)
    start = f"keyquorum-coordinator start --dir DIR --cluster demo --address {linked.host}:7643"
    start += f" --board-listen {linked.host}:7644 --ledger-listen {linked.host}:7645"
    stranger = linked.start("stranger", start)
    assert "--replace" in linked.run("alice", f"keyquorum join {stranger.hear(LINK)} --name alice", status=1)
    stranger.stop()
    assert "set up without --replace" in linked.run("stranger", f"{start} --replace", status=1)

    impostor = linked.start("impostor", f"{start} --replace --anyway")
    link = impostor.hear(LINK)
    waiting = linked.start("alice", f"keyquorum join {link} --name alice")
    waiting.hear("Waiting: the operators have not admitted this coordinator")
    waiting.stop()
    true_words = linked.json(COORDINATOR, "keyquorum-coordinator link --dir DIR")["words"]
    refused = linked.run("olga", f"keyquorum join {link} --role operator --name olga", status=1, typed=true_words)
    assert "has a different fingerprint phrase" in refused
    assert impostor.hear(WORDS) != true_words
    check_secret(linked)
    assert "The signed documents match" in linked.run("olga", "keyquorum cluster plan")


@pytest.mark.release_check
def test_a_reviewing_admin_and_a_custodian_that_was_down_need_one_command_each(linked):
    linked.run("de-1", "keyquorum-custodian review --dir DIR --accept review")
    encrypt_secret(linked)
    linked.stop("is-1")
    check_secret(linked)
    replacement = Replacement(linked)
    linked.serve("is-1")
    operators = replacement.admit()
    automatic = replacement.custodian_joins("ch-1")
    reviewing = replacement.custodian_joins("de-1", typed="y\ny\n", terminal=True)
    assert "Accept it?" in reviewing.finish()
    automatic.finish()
    late = replacement.custodian_joins("is-1", typed="y\n", terminal=True)
    assert "cannot compare them" in late.finish()
    for command in (*operators, replacement.owner_joins()):
        command.finish()
    check_secret(linked)
    linked.run("olga", "keyquorum key rotate demo")


@pytest.mark.release_check
def test_killed_commands_are_repeated_and_the_successor_is_lost_too(linked):
    encrypt_secret(linked)
    first = Replacement(linked)
    killed = first.admit()
    killed += map(first.custodian_joins, ("ch-1", "de-1"))
    killed[0].hear(r"Waiting: the custodians' admins must run `keyquorum-custodian join` with the link\.\s*\n")
    for command in killed:
        command.process.kill()
    linked.stop(SUCCESSOR, "is-1")
    linked.serve(SUCCESSOR)
    stopped = linked.servers["is-1"] = first.custodian_joins("is-1")
    stopped.hear('"ready"')
    repeated = [first.operator_joins(name) for name in ("olga", "per")]
    for command in (*map(first.custodian_joins, ("ch-1", "de-1")), *repeated):
        command.finish()

    # Alice has missed the first successor.
    second = Replacement(linked, SUCCESSOR, "main-3", 7643)
    second.complete()
    check_secret(linked)
    assert tomllib.loads((linked.folder("alice") / "profile.toml").read_text())["coordinator"].endswith(":7643")


@pytest.mark.release_check
def test_a_pool_and_a_custodian_without_a_port_follow(linked):
    settings = linked.folder("is-1") / "custodian.toml"
    linked.stop("is-1")
    settings.write_text(f'connect_to = ["{linked.host}:7443"]\n' + settings.read_text())
    linked.serve("is-1")
    linked.declare(addresses={"is-1": "none"})
    link = linked.json(COORDINATOR, "keyquorum-coordinator link --dir DIR")["link"]
    words = linked.json("olga", "keyquorum sign")["own_words"]
    as_pool = "--pool --name gpu --evidence development --dir DIR"
    as_replica = f"keyquorum-worker join --pool-secret {linked.root}/pool/pool/secret --name gpu-0"
    as_replica += " --evidence development --dir DIR"
    pool = linked.start("pool", f"keyquorum-worker join {link} {as_pool} --words '{words}'")
    linked.declare(workers={WORKER: None, "gpu": {"words": pool.hear(WORDS), "replicas": 1}})
    applying = linked.start("olga", "keyquorum cluster apply --yes --wait")
    applying.hear("Waiting: the other operators")
    linked.sign_all("per")
    applying.finish()
    pool.finish()
    linked.run("replica", f"{as_replica} --no-start")

    replacement = Replacement(linked)
    replacement.complete()
    linked.until("is-1", "keyquorum-custodian status --dir DIR --json", r':7543", "coordinators": 1')
    linked.run("pool", f"keyquorum-worker join {replacement.guide.values['LINK']} {as_pool}")
    linked.start("replica", as_replica)
    run_job(linked, "after")
