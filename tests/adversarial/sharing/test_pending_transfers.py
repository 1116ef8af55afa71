"""The coordinator ends a transfer's period, and keeps that from being decided."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.cli.commands.sharing.transfer import _in_words
from keyquorum_core.changes import waiting
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.rights.sessions import client
from tests.support.scenes import transfers
from tests.support.scenes.changes import enter

pytestmark = pytest.mark.slow


@pytest.fixture
def made(tmp_path):
    made = transfers.Scene(tmp_path / "committee")
    made.announce()
    yield made
    made.committee.close()


def test_a_transfer_is_done_only_when_its_end_is_decided(made):
    committee, two = made.committee, list(made.committee.ids)[:2]
    made.passes(transfers.PERIOD)
    enter(committee, *made.offers(), names=two, cosigners=two)
    found = asyncio.run(client(committee, two).owner("hospital"))
    assert (found.controller, [each.state for each in found.transfers]) == ("hospital", ["waiting"])
    assert "NOT COMMITTED" in _in_words(found.transfers[0])
    made.passes(1)
    found = asyncio.run(client(committee, two).owner("hospital"))
    assert (found.controller, [each.state for each in found.transfers]) == ("bob", ["done"])


def test_an_undecided_cancellation_gives_a_warning(made, caplog):
    committee, two = made.committee, list(made.committee.ids)[:2]
    change = OwnerTransfer("hospital", made.hospital.identity.public).change(committee.roster, int(committee.clock()))
    enter(committee, sign_bulletin(change, [made.hospital.identity]), names=two, cosigners=two)
    assert asyncio.run(client(committee, two).owner("hospital")).transfers == ()
    assert "not committed yet" in caplog.text


def test_kept_words_take_no_name_from_a_later_owners_heir(made):
    old, heir, new = (replace(made.hospital, name="dora", identity=Identity.generate()) for _ in range(3))
    made.passes(transfers.PERIOD)
    enter(made.committee, *made.offers())
    made.joins(old)
    digest = name_of(made.announce(old, heir, name="dora")).digest
    made.passes(transfers.PERIOD)
    words = made.offers()
    made.joins(new)
    made.generate("key-3")
    made.transfer(new, name="dora")
    enter(made.committee, *words)
    assert made.node.changes.newest(waiting.topic(digest)).value == waiting.CANCELLED
    assert made.asks(replace(made.bob, name="dora"), key_id="key-3") == "ok"
