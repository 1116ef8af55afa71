"""How the callers of a gateway, or the members of a team, share an owner's quota."""

import asyncio
import random

import pytest

from keyquorum.addons.gateway.calls import GatewayMetrics
from keyquorum.addons.gateway.shares import Shares
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.release.allowance import ReleaseAllowance
from keyquorum_custodian.decide.release.quota import Quota

CALLERS = ("importer", "reader")


def test_the_wait_is_the_first_second_at_which_a_request_fits():
    chance, waited = random.Random(1), 0  # noqa: S311
    for _ in range(300):
        allowance, now = ReleaseAllowance(), 0
        for _ in range(chance.randrange(12)):
            now += chance.randrange(400)
            allowance.count(now, chance.randrange(1, 30), chance.choice("abcx"))
        request = chance.randrange(1, 80), "a", "abc"
        wait = allowance.wait(100, now, *request)
        if wait is None:
            assert ReleaseAllowance().wait(100, now, *request) is None
        elif wait:
            waited += 1
            assert allowance.wait(100, now + wait - 1, *request) == 1
            assert allowance.wait(100, now + wait, *request) == 0
    assert waited > 100


def test_a_member_leaves_the_reserves_of_the_others_also_after_a_restart():
    quota, team = Quota(600, [("lab", 0, 400, "importer")]), lambda: ("", *CALLERS)
    with pytest.raises(RefusedError, match="reserved for the team's other members") as caught:
        quota.check("lab", 600, 1, "importer", team)
    assert caught.value.retry_after == 3000
    for member in ("", "reader"):
        quota.check("lab", 600, 100, member, team)
        quota.count("lab", 600, 100, member)
    assert (quota.busy(600), quota.exhausted(600), quota.busy(3600)) == ({"lab": 600}, ["lab"], {})
    assert quota.most_used(3600) == 1 / 3
    quota.check("alone", 600, 600)
    with pytest.raises(RefusedError, match="Ask for fewer slots") as caught:
        quota.check("alone", 600, 601)
    assert caught.value.retry_after == 0


def take(shares, caller, number, error=None):
    with shares.taking(caller, number):
        if error is not None:
            raise error


def test_what_other_gateways_have_used_counts_and_a_refusal_does_not():
    shares = Shares(lambda: CALLERS, GatewayMetrics(), clock=lambda: 0)
    shares.follow(1000, 0)
    with pytest.raises(UnavailableError):
        take(shares, "importer", 750, UnavailableError(Reason.NO_QUORUM, "away"))
    take(shares, "importer", 300)
    for _ in range(2):
        shares.follow(1000, 700)
    take(shares, "importer", 50)
    with pytest.raises(RefusedError, match="importer has too little left"):
        take(shares, "importer", 1)
    take(shares, "reader", 250)


def test_an_import_leaves_a_reserve_within_what_custodians_give_one_member_of_a_team():
    shares, quota = Shares(lambda: CALLERS, GatewayMetrics(), clock=lambda: 0), Quota(1000)
    shares.delegates = 1
    shares.follow(1000, 0)

    def ask(caller, number):
        with shares.taking(caller, number):
            quota.check("lab", 0, number, "gateway", lambda: ("", "gateway"))
            quota.count("lab", 0, number, "gateway")

    ask("importer", 563)
    with pytest.raises(RefusedError, match="importer has too little left"):
        ask("importer", 1)
    ask("reader", 187)


def test_calls_that_time_out_use_no_share_and_only_custodians_refuse_a_reserve():
    shares = Shares(lambda: CALLERS, GatewayMetrics(), clock=lambda: 0)
    shares.follow(1000, 0)
    with pytest.raises(asyncio.CancelledError):
        take(shares, "importer", 750, asyncio.CancelledError())
    take(shares, "importer", 750)
    shares.follow(1000, 1000)
    take(shares, "reader", 250)
    with pytest.raises(RefusedError, match="reader has too little left"):
        take(shares, "reader", 1)
