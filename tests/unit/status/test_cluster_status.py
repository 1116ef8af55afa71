"""Tests the findings of ``keyquorum cluster status`` for different answers of a fake coordinator."""

from __future__ import annotations

import asyncio
import io
import json
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from keyquorum.admin.status.calendar import icalendar
from keyquorum.admin.status.cluster import ClusterStatus
from keyquorum.admin.status.verified_epochs import VerifiedEpochs
from keyquorum.aio import AsyncClient
from keyquorum.cli import run
from keyquorum.cli.commands.status.status import Look
from keyquorum.cli.commands.status.view import away, view
from keyquorum.sync import Client, connect
from keyquorum_core.ceremony.plan import PLAN_TYPE
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2 as custodian_pb
from keyquorum_protos.v1 import drills_pb2
from keyquorum_runtime.readiness.findings import Finding
from keyquorum_runtime.rpc.errors import to_status
from tests.support.client_world import World, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving
from tests.support.faults.deceit import deceived
from tests.support.keys.plans import gone, plan


@pytest.fixture
def world() -> World:
    return the_world().honest()


Change = Callable[[pb.ClusterStatusResponse], None]


class Says(FakeCoordinator):
    """A coordinator whose cluster status a test can change. The custodians sign the changed descriptions."""

    change: Change = staticmethod(lambda message: None)
    asked_for_epochs = 0

    def status_message(self) -> pb.ClusterStatusResponse:
        message = super().status_message()
        self.change(message)
        return message

    async def ListEpochs(self, request: pb.GetKeyRequest, context: Any) -> pb.ListKeysResponse:
        self.asked_for_epochs += 1
        return await super().ListEpochs(request, context)


@asynccontextmanager
async def cluster(world: World, folder: Path, made: int = 60, **policy: Any) -> AsyncIterator[tuple[Says, AsyncClient]]:
    """Its key's epoch was made so many seconds ago."""
    coordinator = Says(world)
    ordered = plan(world, **policy)
    coordinator.certificates = {"demo": world.certify(replace(ordered, created_at=ordered.created_at - made))}
    async with deceived(coordinator, folder) as client:
        yield coordinator, client


def custodian(message: pb.ClusterStatusResponse, name: str) -> pb.CustodianStatus:
    return next(each for each in message.custodians if each.health.custodian == name)


def texts(status: ClusterStatus) -> dict[str, str]:
    return {f"{each.about}{' !' if each.critical else ''}": each.text for each in status.findings}


@pytest.mark.parametrize(("after", "late"), [(0, False), (3000, False), (60, True)])
async def test_a_rotation_that_is_an_hour_late_is_a_finding(world, tmp_path, after, late):
    async with cluster(world, tmp_path, made=4000, rotate_after_seconds=after) as (_, client):
        found = texts(await client.status())
    assert found.get("rotation of demo", "").endswith("keyquorum key rotate demo") is late


async def test_a_whole_cluster_is_healthy_and_no_certificate_is_fetched(world: World, tmp_path: Path) -> None:
    async with cluster(world, tmp_path, rotate_after_seconds=86400) as (coordinator, client):
        status = await client.status()
        again = await client.status()
    assert status.healthy
    assert again.keys == status.keys
    assert coordinator.asked_for_epochs == 0
    # The test's roster is short-lived: nothing else is found.
    assert [each.about for each in status.findings] == ["roster"]
    assert status.findings[0].text.startswith("expires in ")
    (key,) = status.keys
    assert key.survival is not None
    assert (key.survival.losses, key.survival.jurisdiction_losses) == (2, 1)
    assert key.rotates_at == key.created_at + 86400
    assert {name: [each.custodian for each in found] for name, found in status.jurisdictions.items()} == {
        "CH": ["ch-1"],
        "DE": ["de-1", "de-2"],
        "FR": ["fr-1"],
        "IS": ["is-1"],
    }
    json.dumps(status.as_dict())


async def test_verified_certificates_are_remembered_for_the_next_command_as_long_as_the_roster_is_the_same(
    world: World, tmp_path: Path
) -> None:
    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = _unlisted
        await client.status()
        status = await client.status()
        profile = client.profile
    assert coordinator.asked_for_epochs == 1
    (key,) = status.keys
    assert key.record is not None
    assert VerifiedEpochs(profile) == {key.record.certificate_sha256: key.record}
    file = profile.state_dir / "verified-epochs.json"
    good = file.read_text()
    for bad in (good.replace(profile.roster.digest, "0" * 64, 1), good[:-9], good.replace('"suite"', '"suit"')):
        file.write_text(bad)
        assert not VerifiedEpochs(profile)


def _seal(message: pb.ClusterStatusResponse) -> None:
    found = custodian(message, "ch-1")
    found.health.reachable = False
    found.described.sealed = True
    found.described.scheme = "slip39"


def _unreachable(message: pb.ClusterStatusResponse) -> None:
    found = custodian(message, "ch-1").health
    found.reachable, found.last_error = False, "UNAVAILABLE: gone"


def _hung(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").described_at -= 300


def _alarmed(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").described.ledger_alarms = 1


def _restored(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").described.restored = True


def _unapproved(message: pb.ClusterStatusResponse) -> None:
    _restored(message)
    custodian(message, "ch-1").described.ledger_warnings.append(f"run: keyquorum-custodian approve {'a' * 32}")


def _open(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").health.circuit = "open"


def _stale(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").described.ClearField("keys")


def _unlisted(message: pb.ClusterStatusResponse) -> None:
    """No custodian lists the epoch, so the client needs its certificate."""
    for status in message.custodians:
        status.described.ClearField("keys")


def _other(message: pb.ClusterStatusResponse) -> None:
    custodian(message, "ch-1").described.keys[0].certificate_digest = "ab" * 32


def _unmentioned(message: pb.ClusterStatusResponse) -> None:
    kept = [each for each in message.custodians if each.health.custodian != "ch-1"]
    del message.custodians[:]
    message.custodians.extend(kept)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (_seal, "sealed"),
        (_unreachable, "unreachable"),
        (_hung, "no report for 5 min"),
        (_alarmed, "stopped by a ledger alarm"),
        (_restored, "restored from a backup, and still needs recovery statements"),
        (_unapproved, "restored from a backup, and waits for its admin's approval"),
        (_open, "paused after repeated failures"),
        (_stale, "stale: it has no seeds of this epoch"),
        (_other, "it has another certificate of this epoch"),
        (_unmentioned, "unreachable"),
    ],
)
async def test_a_custodian_that_would_not_serve_the_key_is_not_counted(
    world: World, tmp_path: Path, change: Change, why: str
) -> None:
    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status()
    (key,) = status.keys
    assert key.lacking == {"ch-1": why}
    assert key.survival is not None
    assert key.survival.losses == 1
    assert key.stale == (("ch-1",) if change is _stale else ())
    assert status.healthy
    assert status.findings


async def test_operators_see_that_a_custodian_announced_others_in_their_place(world: World, tmp_path: Path) -> None:
    def announce(message: pb.ClusterStatusResponse) -> None:
        said = custodian(message, "ch-1").described.operator_recovery
        said.roster_digest, said.announced_at, said.signable_at = "ab" * 32, 1_800_000_000, 1_800_604_800
        said.differences.append("+ operator eva, fingerprint " + "cd" * 32)

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = announce
        status = await client.status()
    text = texts(status)["ch-1"]
    assert "may sign their roster at 2027-01-22 08:00:00 UTC" in text
    assert "cd" * 32 in text
    found = {each.custodian: each.operator_recovery for each in status.custodians}
    assert [name for name, recovery in found.items() if recovery is not None] == ["ch-1"]
    assert status.healthy
    json.dumps(status.as_dict())


async def test_a_key_without_a_quorum_is_critical_and_a_canary_is_not(world: World, tmp_path: Path) -> None:
    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.down = gone("ch-1", "de-1")
        last = await client.status()
        coordinator.down = gone("ch-1", "de-1", "de-2")
        lost = await client.status()
        coordinator.change = lambda message: setattr(message.epochs[0], "state", "retired")
        retired = await client.status()
    assert last.healthy
    assert texts(last)["demo epoch 1"] == "it can lose no custodian: it needs each of de-2, fr-1, is-1"
    assert not lost.healthy
    assert not lost.quorum_reachable
    assert "ch-1 (unreachable), de-1 (unreachable), de-2 (unreachable)" in texts(lost)["demo epoch 1 !"]
    assert lost.findings[0].critical
    assert (last.state, last.cause) == ("degraded", "ch-1 and de-1 are unreachable")
    assert lost.headline == "failing: no quorum, because ch-1, de-1 and de-2 are unreachable"
    critical = [finding.about for finding in retired.findings if finding.critical]
    assert critical == ["custodians", "demo epoch 1", "key demo"]
    async with cluster(world, tmp_path / "canary", canary=True) as (coordinator, client):
        coordinator.down = gone("ch-1", "de-1", "de-2")
        assert [finding.about for finding in (await client.status()).findings if finding.critical] == ["custodians"]


async def test_a_certificate_that_does_not_verify_is_critical(world: World, tmp_path: Path) -> None:
    def invent(message: pb.ClusterStatusResponse) -> None:
        _unlisted(message)
        message.epochs[0].certificate_digest = "ab" * 32

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = invent
        status = await client.status()
    assert not status.healthy
    assert "no certificate" in texts(status)["demo epoch 1 !"]
    async with cluster(world, tmp_path / "other") as (coordinator, client):
        coordinator.change = _unlisted
        coordinator.certificates["demo"] = world.certify(plan(world), signers=["ch-1", "de-1"])
        status = await client.status()
    assert not status.healthy
    assert "sign" in texts(status)["demo epoch 1 !"]


async def test_two_rosters_of_one_version_are_named_with_the_way_out(world: World, tmp_path: Path) -> None:
    def change(message: pb.ClusterStatusResponse) -> None:
        described = custodian(message, "de-1").described
        described.roster_version = client.profile.roster.version
        described.roster_digest = "ab" * 32

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status()
    (named,) = [finding.text for finding in status.findings if "two rosters" in finding.text]
    assert "de-1 has abab" in named
    assert "docs/guides/problems/changes.md" in named


async def test_clocks_rosters_ledger_ceremonies_and_drills_are_looked_at(world: World, tmp_path: Path) -> None:
    waiting = plan(world, "next")
    stopped = plan(world, "other")

    def change(message: pb.ClusterStatusResponse) -> None:
        custodian(message, "ch-1").health.clock_skew_ms = -7000
        custodian(message, "de-1").health.clock_skew_ms = 3000
        custodian(message, "de-1").described.roster_digest = "ab" * 32
        custodian(message, "de-2").described.revocations_version = 4
        custodian(message, "fr-1").described.version = "0.0.9"
        for each in message.custodians:
            each.described.ledger_witnessed_at = message.now - 400
        custodian(message, "fr-1").described.ledger_witnessed_at = message.now  # a lie
        message.now += 60
        for each in message.custodians:
            each.described_at += 60
        for made, names, error in ((waiting, ["ch-1"], None), (stopped, [], UnavailableError(Reason.TIMEOUT, "slow"))):
            said = message.ceremonies.add(
                ceremony_id=made.ceremony_id, kind="generate", key_id=made.key_id, epoch=1, step="propose",
                waiting=names, plan=sign_many([world.operator], PLAN_TYPE, made.to_payload()),
            )  # fmt: skip
            if error is not None:
                said.error.CopyFrom(to_status(error))
        message.drills.append(drills_pb2.DrillKind(kind="rotation", last_passed=5, last_run=9))
        fault = to_status(UnavailableError(Reason.STORAGE, "no space left"))
        message.workers.add(name="gpu-7", state="paused", error=fault, again_at=60)
        message.worker_counts["paused"] = 1
        message.roster = b"another"

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status(max_skew=5)
    said = texts(status)
    assert said["ch-1"] == "its clock is 7 s behind the others'. Its admin corrects it"
    assert said["de-1"].startswith("has roster version 0")
    assert said["fr-1"].startswith("runs version 0.0.9, the coordinator 0.1.0")
    assert "has not reached ch-1, de-1, fr-1, is-1" in said["revocations"]
    assert re.fullmatch(r"its clock is .* behind the cluster's. Correct it", said["this machine"])
    assert "the coordinator has another roster than this profile" in [each.text for each in status.findings]
    assert said["ledger"].startswith("no quorum has cosigned it for 6 min")
    assert said["generate of next epoch 1"] == "waits until the admins of ch-1 approve"
    assert said["generate of other epoch 1"] == "stopped at propose: slow"
    assert said["drill rotation"] == "its last run did not pass"
    assert said["worker gpu-7"] == "STORAGE: no space left. It gets no jobs until 1970-01-01 00:01:00 UTC"
    assert status.as_dict()["worker_counts"] == {"paused": 1}
    assert status.healthy


@pytest.mark.slow
async def test_the_command_exits_by_what_it_finds_and_says_what_people_need(
    world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    coordinator = Says(world)
    coordinator.certificates = {"demo": world.certify(plan(world))}
    async with serving(coordinator) as address:
        profile = str(world.write_profile(tmp_path / "profile", address))

        async def command(*options: str) -> tuple[int, str]:
            status = await asyncio.to_thread(run, ["cluster", "status", "--profile", profile, *options])
            return status, capsys.readouterr().out

        status, shown = await command()
        assert status == 0
        assert "any 2; any 1 jurisdiction" in shown
        assert "Custodians have just signed their states" in shown
        coordinator.down = gone("ch-1", "de-1", "fr-1")
        status, shown = await command()
        assert (status, "NO QUORUM" in shown, "no quorum without ch-1" in shown) == (1, True, True)
        status, shown = await command("--json")
        assert status == 1
        assert json.loads(shown)["keys"][0]["survival"]["losses"] == -1
        assert await command("--watch") == (2, "")


async def again(look: Look) -> KeyquorumError | None:
    await asyncio.to_thread(look.again)
    return look.error


async def test_watching_outlives_a_coordinator_that_goes_away(world: World, tmp_path: Path) -> None:
    coordinator = FakeCoordinator(world)
    coordinator.certificates = {"demo": world.certify(plan(world))}
    async with serving(coordinator) as address:
        profile = world.write_profile(tmp_path / "profile", address)

        def first() -> tuple[Client, Look]:
            client = connect(profile)
            return client, Look(client, client.status(), 5.0)

        client, look = await asyncio.to_thread(first)
        assert await again(look) is None
    error = await again(look)
    assert error is not None
    assert error.reason in (Reason.UNAVAILABLE, Reason.TIMEOUT)
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(away(look.found, error, int(look.since)))
    assert "no new status since" in console.export_text()
    since = look.since
    await again(look)
    assert look.since == since
    async with serving(coordinator, address=address):
        for _ in range(200):
            if await again(look) is None:
                break
            await asyncio.sleep(0.1)
        assert await again(look) is None
    await asyncio.to_thread(client.close)


def test_a_described_custodian_is_told_apart_from_one_never_asked() -> None:
    from keyquorum.admin.status.health import custodian_health
    from keyquorum_core.operators.roster_entries import RosterCustodian

    entry = RosterCustodian.__new__(RosterCustodian)
    object.__setattr__(entry, "id", "ch-1")
    object.__setattr__(entry, "jurisdiction", "CH")
    said = pb.CustodianStatus(health=pb.CustodianHealth(reachable=True, circuit="closed"))
    assert custodian_health(entry, said, 1000).why == "no report yet"
    said.described.CopyFrom(custodian_pb.DescribeResponse())
    said.described_at = 990
    assert custodian_health(entry, said, 1000).serving


async def test_epochs_that_did_not_change_are_not_needed_again(world: World, tmp_path: Path) -> None:
    def full(message: pb.ClusterStatusResponse) -> None:
        message.keys_digest = "first"

    def short(message: pb.ClusterStatusResponse) -> None:
        full(message)
        message.ClearField("epochs")

    def short_and_sealed(message: pb.ClusterStatusResponse) -> None:
        short(message)
        custodian(message, "ch-1").described.sealed = True

    def changed(message: pb.ClusterStatusResponse) -> None:
        message.keys_digest = "second"
        custodian(message, "is-1").described.ClearField("keys")

    lacking = []
    async with cluster(world, tmp_path) as (coordinator, client):
        for coordinator.change in (full, short, short_and_sealed, short, changed):
            (key,) = (await client.status()).keys
            lacking.append(list(key.lacking))
    assert lacking == [[], [], ["ch-1"], [], ["is-1"]]


def each_says(names, **described):
    def change(message):
        for each in message.custodians:
            if each.health.custodian in names:
                each.described.MergeFrom(custodian_pb.DescribeResponse(**described))

    return change


@pytest.mark.parametrize(("refusing", "healthy"), [(1, True), (4, False)])
async def test_the_status_fails_if_no_quorum_accepts_workers(world, tmp_path, refusing, healthy):
    async with cluster(world, tmp_path) as (coordinator, client):
        names = world.quorum.ids[:refusing]
        coordinator.change = each_says(names, refuses_workers="EXPIRED: the inventory", quarantines=2)
        status = await client.status()
    found = {each.about: each.text for each in status.findings}
    assert status.healthy is healthy
    assert found["workers"] == f"they get no keys from {', '.join(names)}: EXPIRED: the inventory"
    assert f"{names[0]} (2)" in found["quarantine"]


async def test_the_calendar_joins_what_custodians_report_and_warns_of_near_ends(world, tmp_path):
    now, names = int(time.time()), world.quorum.ids[:2]
    ends = [
        custodian_pb.End(kind="document", what=what, at=now + days * 86400, then="it stops", remedy="Renew it.")
        for what, days in (("policy, version 1", 3), ("inventory\r\nEND:VEVENT;" + "é" * 80, 30))
    ]
    async with cluster(world, tmp_path, rotate_after_seconds=86400) as (coordinator, client):
        coordinator.change = each_says(names, ends=ends, trusts_development_hardware=True)
        status = await client.status()
    assert [each.at for each in status.calendar] == sorted(each.at for each in status.calendar)
    assert {"roster", "rotation", "document"} <= {each.kind for each in status.calendar}
    assert [each.custodians for each in status.calendar if each.kind == "document"] == [names, names]
    assert {each.about for each in status.findings} == {"roster", "policy, version 1", "simulated hardware"}
    lines = icalendar(status.calendar, "demo", now).split(b"\r\n")
    assert max(map(len, lines)) <= 75
    assert [each.decode() for each in lines].count("END:VEVENT") == len(status.calendar)
    assert b"inventory END:VEVENT\\;" in b"".join(lines)


async def test_what_several_custodians_say_is_shown_once(world: World, tmp_path: Path) -> None:
    async with cluster(world, tmp_path) as (_, client):
        status = await client.status()
    first, second, third, *_ = (each.custodian for each in status.custodians)
    said = [(first, "a transfer waits"), (second, "a full disk"), (third, "a transfer waits"), ("demo", "a full disk")]
    shown = io.StringIO()
    Console(file=shown, width=200).print(view(replace(status, findings=tuple(Finding(False, *each) for each in said))))
    assert [line for line in shown.getvalue().splitlines() if line.startswith("·* ")] == [
        f"·* {first}, {third}: a transfer waits",
        f"·* {second}: a full disk",
        "·* demo: a full disk",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("filler", ["word ", "x", "漢", "\u2800"])
async def test_no_quoted_text_begins_a_row(world: World, tmp_path: Path, filler: str) -> None:
    async with cluster(world, tmp_path) as (_, client):
        status = await client.status()
    text = filler * 150 + " zz-1 ZZ serving"
    status = replace(status, findings=(Finding(False, "demo", text),), version=text, worker_counts={text: 1})
    for width in (40, 80, 140):
        for parts, count in ((view(status), 3), (away(status, UnavailableError(Reason.UNAVAILABLE, text), 1), 4)):
            shown = io.StringIO()
            Console(file=shown, width=width).print(parts)
            assert [row[:6] for row in shown.getvalue().splitlines() if "zz-1" in row] == ["    | "] * count


async def test_the_order_of_its_signatures_makes_no_other_roster(world: World, tmp_path: Path) -> None:
    def change(message: pb.ClusterStatusResponse) -> None:
        envelope = json.loads(message.roster)
        envelope["signatures"].reverse()
        reordered = json.dumps(envelope, separators=(",", ":")).encode()
        assert reordered != message.roster
        message.roster = reordered

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status()
    assert status.roster_pinned


async def test_a_custodian_that_is_away_may_have_the_newest_revocations(world: World, tmp_path: Path) -> None:
    def change(message: pb.ClusterStatusResponse) -> None:
        for each in message.custodians:
            each.described.revocations_version = 2
        custodian(message, "ch-1").described.revocations_version = 1
        custodian(message, "ch-1").health.reachable = False

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status()
    assert texts(status)["revocations"] == "version 2 may not have reached ch-1"


@pytest.mark.parametrize(
    ("third", "is_covered"),
    [({}, True), ({"lacks": ["demo/2"]}, True), ({"lacks": ["demo/1"]}, False), ({"lacks_more": True}, False)],
)
async def test_an_epoch_is_covered_only_by_the_backups_of_a_quorum(world, tmp_path, third, is_covered):
    made_at = int(time.time()) - 3 * 3600

    def change(message):
        for name, more in (("ch-1", {}), ("de-1", {}), ("is-1", third)):
            custodian(message, name).described.backup.CopyFrom(custodian_pb.NewestBackup(made_at=made_at, **more))
        custodian(message, "fr-1").described.backup.SetInParent()

    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = change
        status = await client.status()
    backups = status.as_dict()["backups"]
    assert backups["covered"] is is_covered
    assert backups["uncovered"] == ([] if is_covered else [{"key_id": "demo", "epoch": 1}])
    assert backups["custodians"]["ch-1"] == {"made_at": made_at, "age_seconds": status.now - made_at}
    console = Console(file=io.StringIO(), width=120)
    console.print(view(status))
    text = console.file.getvalue()
    assert "backups: ch-1 3 h ago, de-1 3 h ago, de-2 unknown, fr-1 never, is-1 3 h ago" in text
    assert ("No quorum has a backup of demo epoch 1." in text) is not is_covered


@pytest.mark.parametrize(
    ("problem", "headline"), [("lost", "has lost data"), ("rebuilding", "is rebuilding its database")]
)
async def test_the_headline_names_a_loss_that_no_table_shows(world, tmp_path, problem, headline):
    async with cluster(world, tmp_path) as (coordinator, client):
        coordinator.change = lambda message: message.storage_problems.update({problem: "a job"})
        assert (await client.status()).headline == f"failing: the coordinator {headline}"
