"""Each line of a status is verified, or marked as the coordinator's word."""

import io
import re
import time
from collections import Counter, defaultdict

import pytest
from rich.console import Console

from keyquorum.addons.console.rendering import render
from keyquorum.cli.commands.status.view import view
from tests.support.bed.cluster import connect, running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


def invent(answer):
    answer.version = "INVENTED"
    answer.ledger.problem = "INVENTED"
    answer.storage_problems["ch-1"] = "tells its admin: INVENTED"
    answer.collateral_warnings.append("INVENTED")
    answer.ends.add(kind="document", what="INVENTED policy", at=int(time.time()) + 600, remedy="Run this.")
    said = answer.custodians[0]
    said.health.circuit, said.health.last_error = "open", "INVENTED"
    said.described.waits_for = "INVENTED"
    said.described.quarantines = said.described.revocations_version = 987654
    said.described.trusts_development_hardware = True


def terminal(status, profile):
    shown = io.StringIO()
    Console(file=shown, width=2000).print(view(status), view(status, everything=True))
    return shown.getvalue().splitlines()


def console(status, profile):
    pages = [
        render("cluster", status=status, needing=defaultdict(list), profile=profile, states=Counter(), jobs=None),
        render("calendar", entries=status.calendar, more=0, search="", now=status.now, link=""),
        render("policy", classifications=status.prospects, users=[], decided=[], error=None, profile=profile),
    ]
    return [line for page in pages for line in page.body.decode().splitlines()]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lines", [terminal, console])
@pytest.mark.parametrize("signed", [True, False])
async def test_what_the_coordinator_invents_is_marked(scene, lines, signed):
    if not signed:
        scene.wire.rewrite("Changes/State", lambda answer: answer.ClearField("contents"))
    scene.wire.rewrite("Cluster/Status", invent)
    async with connect(scene) as client:
        shown = lines(await client.status(), client.profile)
    lies = "INVENTED|987654" + ("" if signed else "|imulated hardware")
    invented = [each for each in shown if re.search(lies, each)]
    assert invented
    unmarked = [each for each in invented if not re.search(r"\*|>unverified<|coordinator\S+ word", each)]
    assert not unmarked, "\n".join(unmarked)


async def test_what_custodians_have_signed_is_not_marked(scene):
    async with connect(scene) as client:
        status = await client.status()
    assert {each.about: each.verified for each in status.findings}["simulated hardware"]
    assert all(each.verified for each in status.calendar if each.custodians or each.kind == "roster")
