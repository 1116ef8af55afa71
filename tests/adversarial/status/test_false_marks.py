"""The coordinator gets none of its own texts or dates shown as verified."""

import asyncio
import json
import time
from dataclasses import replace

import pytest

from keyquorum.addons.console.holdings import HoldingRow, SearchListing
from keyquorum.addons.console.rendering import render
from keyquorum.cli import run
from keyquorum.cli.commands.status.view import _prospect, _prospects
from keyquorum_core.backup.recovery_statements import TESTIMONY_TYPE_2
from keyquorum_core.crypto.signing import Identity, Unverified, sign
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError
from tests.support.bed.cluster import connect, running_cluster, scene
from tests.support.custodian import PASSPHRASE
from tests.support.keys.status import world
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium
from tests.support.scenes.restoring import all_say, approve, wreck_and_restore

__all__ = ["running_cluster", "scene", "world"]
pytestmark = pytest.mark.slow


def test_a_restored_custodian_tells_its_admin_no_text_of_the_coordinator(world):
    committee = world.committee
    wreck_and_restore(committee, "ch-1")
    approve(node := committee.open("ch-1"))
    nonce, _ = node.restoration.challenge()
    honest = all_say(committee, "ch-1", nonce)[0]
    body = json.loads(Unverified(honest, TESTIMONY_TYPE_2, "testimony", 1 << 20).payload)
    body["documents"] = {" INVENTED: de-1 is stolen. Run `keyquorum key destroy key-1`. The rest": 0}
    with pytest.raises(KeyquorumError):
        node.restoration.vouch(nonce, [sign(Identity.generate(), TESTIMONY_TYPE_2, jcs.dumps(body))])
    assert "INVENTED" not in str(node.warnings())


def test_a_date_that_follows_from_a_withheld_statement_is_marked(world):
    name = world.add_data().subject.id
    question, envelopes, attached = answers = world.answers()
    honest = world.status(answers)[name]
    del envelopes["ch-1"]
    shown = world.status((question, envelopes, attached))[name]
    assert shown.stops_at < honest.stops_at - 100 * 86400
    for each in (honest, shown):
        page = render("data_sets", found=SearchListing([HoldingRow(name, "", None, each)], 0, "")).body.decode()
        until = page.split("<small>until")[1].split("</small>")[0]
        rows = _prospect(each, ""), _prospects("data", [each], 0)
        assert ["unverified" in until, *("*" in row[-1].plain for row in rows)] == [each is shown] * 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["grant", "service"])
def test_a_forged_twin_of_a_working_right_is_not_verified_as_ended(world, monkeypatch, kind):
    def add(seconds):
        world.things.clear()
        return world.add_grant(world.add_data(), seconds) if kind == "grant" else world.add_service(None, seconds)

    real = add(86400)
    label = world.status()[real.subject.id].label
    with monkeypatch.context() as forging:  # with the coordinator's own keys, and without the ledger
        forging.setattr(world, "_change", lambda *_, **__: None)
        forging.setattr(world, "hospital", replace(world.hospital, identity=Identity.generate()))
        forging.setattr(world, "alice", replace(world.alice, identity=Identity.generate()))
        forging.setattr(world.committee, "owner", world.alice)
        twin = add(60)
    world.wait(world.clock.now + 120)
    shown = world.status()[twin.subject.id]
    assert len(world.attempt(real)) == 3
    assert shown.label.split(" of ")[-1] == label.split(" of ")[-1]
    assert not shown.verified, (shown.label, shown.state, shown.cause)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("member", ["what", "then", "remedy"])
async def test_the_coordinator_writes_no_unmarked_row_into_the_calendar(scene, monkeypatch, capsys, member):
    def edit(answer):
        row = "policy (ch-1, de-1)\n2027-01-02 10:00:00 UTC  in 1 d     INVENTED (ch-1, de-1)\nx"
        answer.ends.add(kind="document", at=int(time.time()) + 600, **{member: row})

    async with connect(scene):
        scene.wire.rewrite("Cluster/Status", edit)
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE if isinstance(PASSPHRASE, str) else PASSPHRASE.decode())
    await asyncio.to_thread(run, ["cluster", "calendar", "--profile", str(scene.committee.folder / "profile.toml")])
    (line,) = [each for each in capsys.readouterr().out.splitlines() if "INVENTED" in each]
    assert line.startswith("    Then") or "(unverified)" in line, line


@needs_chromium
async def test_an_invented_outage_gives_no_verified_losses(scene):
    def edit(answer):
        answer.custodians[0].health.circuit = "open"

    async with connect(scene):
        scene.wire.rewrite("Cluster/Status", edit)
    async with (
        console_of(scene.committee.folder / "profile.toml", PASSPHRASE) as console,
        browsing(console.link) as page,
    ):
        await page.get_by_role("heading", name="Custodians").wait_for()
        await check_looks(page, "lie-cluster")
        await page.get_by_role("navigation").get_by_role("link", name="Keys").click()
        losses = await page.get_by_text("Further outages that it tolerates").inner_text()
        await check_looks(page, "lie-keys")
    assert "unverified" in losses
