"""Admins add an owner by hand, and the operators' list of members has the same name for a while."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.server import serve
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.boards.by_hand import by_hand, fresh
from tests.support.keys.notices import counted
from tests.support.scenes import transfers
from tests.support.scenes.changes import acceptance, enter

pytestmark = pytest.mark.slow


@pytest.fixture
def mode():
    return "withheld"


@pytest.fixture
def scene(tmp_path, monkeypatch, mode):
    if mode != "shown":
        monkeypatch.setattr(transfers, "Register", lambda *_: Register("demo", None, [], [], 0))
    made = transfers.Scene(tmp_path / "c")
    yield made
    made.committee.close()


modes = pytest.mark.parametrize("mode", ["shown", "withheld"])


def finish(scene, transfer):
    """The heir accepts, and the next owner stops the transfer until the list drops the name."""
    scene.generate("key-3")
    enter(scene.committee, acceptance(scene.committee, scene.bob, transfer))
    scene.passes(transfers.PERIOD)
    assert scene.offers() == []
    assert scene.asks(scene.next, key_id="key-3") == "ok"
    enter(scene.committee, scene.order("members", {}))
    scene.passes(1)
    enter(scene.committee, *scene.offers())
    got = scene.asks(replace(scene.bob, name="dora"), key_id="key-3")
    assert got == (Reason.SIGNATURE if "dora" in scene.node.owners.all() else Reason.UNKNOWN_OWNER)


@pytest.mark.sampled(1)
@modes
def test_an_old_transfer_gets_no_keys_of_the_next_owner(scene):
    scene.joins(old := by_hand(scene))
    enter(scene.committee, transfer := scene.announce(old, name="dora", entered=False))
    scene.next = by_hand(scene)
    finish(scene, transfer)


@pytest.mark.parametrize("mode", ["shown"])
def test_an_old_transfer_gets_no_keys_of_the_first_listed_owner(scene):
    old, scene.next = by_hand(scene), fresh(scene)
    request = scene.joins(scene.next)
    enter(scene.committee, transfer := scene.announce(old, name="dora", entered=False))
    scene.admit(
        "dora", request.digest, identity=scene.next.identity
    )  # admins remove the file, and the board's is copied
    finish(scene, transfer)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["shown", "withheld"])
@pytest.mark.parametrize("how", ["apart", "together", "relisted"])
def test_a_removed_owner_releases_no_epoch(scene, how):
    def notice(change):
        scene.passes(1)
        now = int(scene.committee.clock())
        said = DataNotice("demo", "key-1", 1, "dora", now * 1000, change, ("ab" * 32,))
        return Notice(owner="dora", identity=dora.identity.public, notice=said).signed(
            dora.identity, scene.committee.roster, now
        )

    request = scene.joins(dora := by_hand(scene))
    enter(scene.committee, notice(REGISTER))
    assert counted(scene) == [("dora", 1)]
    release, removal = notice(DEREGISTER), scene.order("members", {})
    if how == "apart":
        enter(scene.committee, removal)
        enter(scene.committee, release)
    elif how == "together":
        enter(scene.committee, removal, release)
    else:
        enter(
            scene.committee,
            removal,
            release,
            names=list(scene.committee.ids)[:2],
            cosigners=list(scene.committee.ids)[:2],
        )
        enter(scene.committee, scene.order("members", {"owner dora": request.digest}))
    assert counted(scene) == [("dora", 1)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["shown", "withheld"])
@pytest.mark.parametrize("lost", [0, 1, 2])
def test_a_removal_outlasts_a_continuation(scene, lost):
    dora = by_hand(scene)
    if lost == 2:
        scene.miss_decisions()
    scene.joins(dora)
    if lost == 1:
        scene.miss_decisions()
    enter(scene.committee, scene.order("members", {}))
    assert "dora" not in scene.node.owners.all()
    order = list(scene.committee.ledger.contents)
    scene.continues(*order[: len(order) - lost])
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER
    scene.restart()
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER


def test_a_file_that_no_longer_counts_is_reported_and_keeps_its_name(scene):
    dora = by_hand(scene)
    scene.joins(fresh(scene))
    enter(scene.committee, scene.order("members", {}))
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER
    assert any(each.endswith("repeat `owner add`: dora") for each in scene.node.warnings())
    scene.announce(fresh(scene), by_operators=True, name="dora")
    scene.passes(transfers.PERIOD)
    assert scene.offers() == []


def first_list(scene):
    for node in scene.committee.nodes.values():
        DocumentReview(node.config).choose("automatic")
    enter(scene.committee, scene.order("members", {}))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_earlier_list", [False, True])
def test_a_lost_removal_holds_when_it_is_repeated_until_the_admin_adds_the_owner(scene, has_earlier_list):
    committee = scene.committee
    if has_earlier_list:
        first_list(scene)
    dora = by_hand(scene)
    scene.miss_decisions()
    scene.joins(dora)
    enter(committee, removal := scene.order("members", {}))
    scene.continues(*list(committee.ledger.contents)[:-2])
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER
    scene.passes(1)
    before = scene.node.changes.newest(Topic("members"))
    again = replace(peek_bulletin(removal), issued_at=int(committee.clock()), replaces=before.digest if before else "")
    enter(committee, sign_bulletin(replace(again, version=9), [committee.operator.identity]))
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER
    assert scene.asks(by_hand(scene)) == "ok"


@pytest.mark.sampled(1)
@modes
def test_no_transfer_is_counted_while_another_identity_may_be_listed(scene):
    old = by_hand(scene)
    scene.joins(fresh(scene))
    scene.announce(old, name="dora")
    scene.remove("dora")
    scene.passes(transfers.PERIOD)
    assert scene.offers() == []


def test_owner_add_lets_a_custodian_without_the_request_count_a_transfer(scene):
    scene.joins(fresh(scene))
    scene.transfer(by_hand(scene), name="dora")
    assert scene.node.control.acting_for("dora") == {"bob"}


@pytest.mark.sampled(1)
@modes
def test_an_owner_stays_removed_when_its_name_returns_to_an_earlier_request(scene):
    first = scene.joins(fresh(scene))
    scene.joins(dora := by_hand(scene))
    enter(scene.committee, scene.order("members", {"owner dora": first.digest}))
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER


@pytest.mark.sampled(1)
@pytest.mark.parametrize("accept", ["automatic", "review"])
def test_a_transfer_outlasts_the_removal_of_its_giver(scene, accept):
    scene.joins(fresh(scene))
    scene.announce(by_hand(scene), name="dora")
    for node in scene.committee.nodes.values():
        DocumentReview(node.config).choose(accept)
    enter(scene.committee, scene.order("members", {}))
    scene.passes(transfers.PERIOD)
    assert len(scene.offers()) == 3


@pytest.mark.sampled(1)
@modes
def test_an_older_list_does_not_undo_a_removal_that_the_admin_has_installed(scene):
    request = scene.joins(dora := by_hand(scene))
    scene.passes(1)
    older = scene.order("members", {"owner dora": request.digest})
    removal = replace(peek_bulletin(scene.order("members", {})), version=peek_bulletin(older).version + 1)
    signed = sign_bulletin(removal, [scene.committee.operator.identity])
    replace_file(DocumentReview(scene.node.config).file("members"), signed)
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER
    enter(scene.committee, older)
    assert scene.asks(dora) == Reason.UNKNOWN_OWNER


def test_a_server_notices_a_third_identity_while_the_coordinator_is_silent(scene, monkeypatch):
    scene.announce(by_hand(scene), name="dora")
    by_hand(scene)

    async def end(_):
        raise asyncio.CancelledError

    async def one_round():
        server = serve.CustodianServer(scene.node)
        with pytest.raises(asyncio.CancelledError):
            await server._flush()
        await server.stop(0)

    monkeypatch.setattr(serve.CustodianServer, "_revoke_leases", end)
    asyncio.run(one_round())
    scene.remove("dora")
    scene.passes(transfers.PERIOD)
    assert [len(each.waiting.offers()) for each in scene.committee.nodes.values()] == [0, 1, 1]


@pytest.mark.quick
@pytest.mark.sampled(1)
@modes
def test_no_transfer_is_counted_while_the_last_listed_owner_could_return(scene):
    scene.joins(fresh(scene))
    enter(scene.committee, scene.order("members", {}))
    dora = by_hand(scene)
    assert scene.asks(dora) == "ok"
    scene.announce(dora, name="dora")
    scene.passes(transfers.PERIOD)
    assert scene.offers() == []


def test_a_transfer_outlasts_the_file_of_its_giver(scene):
    scene.joins(fresh(scene))
    scene.announce(by_hand(scene), name="dora")
    scene.remove("dora")
    scene.passes(transfers.PERIOD)
    assert len(scene.offers()) == 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("returns_with", "reason"), [("old", Reason.UNKNOWN_OWNER), ("new", Reason.POLICY)])
def test_a_returning_owner_gets_no_epoch_of_the_holder_in_between(scene, monkeypatch, returns_with, reason):
    first = scene.joins(dora := by_hand(scene))
    monkeypatch.setattr(transfers, "Register", Register)
    scene.joins(fresh(scene))
    scene.generate("key-3")
    if returns_with == "new":
        scene.joins(dora)
    else:
        enter(scene.committee, scene.order("members", {"owner dora": first.digest}))
    assert scene.asks(dora, key_id="key-3") == reason


def test_a_withheld_decoy_gives_a_stranger_no_epoch_and_takes_no_earlier_one(scene, monkeypatch):
    dora = by_hand(scene)
    scene.joins(fresh(scene))
    monkeypatch.setattr(transfers, "Register", Register)
    scene.joins(stranger := fresh(scene))
    scene.generate("key-3")
    scene.joins(dora)
    assert scene.asks(dora) == "ok"
    scene.joins(stranger)
    assert [scene.asks(stranger, key_id=each) for each in ("key-1", "key-3")] == [Reason.POLICY] * 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["shown"])
@pytest.mark.parametrize("listed", ["never", "openly", "unseen"])
def test_an_earlier_holder_gets_no_epoch_of_an_owner_whose_file_is_gone(scene, listed):
    scene.joins(stranger := fresh(scene))
    scene.lists()
    dora = by_hand(scene)
    scene.generate("key-3")
    if listed != "never":
        scene.joins(dora, hidden_from=scene.committee.ids if listed == "unseen" else ())
        scene.lists()
    scene.remove("dora")
    scene.restart()
    scene.joins(stranger)
    scene.generate("key-4")
    assert [scene.asks(stranger, key_id=f"key-{n}") for n in (1, 3, 4)] == [Reason.POLICY, Reason.POLICY, "ok"]
    scene.owner_add(stranger)
    assert scene.asks(stranger, key_id="key-3") == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["shown"])
@pytest.mark.parametrize("knows_requests", [True, False])
def test_a_second_holder_passes_on_its_own_epochs_and_no_others(scene, knows_requests):
    scene.joins(fresh(scene))
    scene.joins(dora := fresh(scene))
    scene.generate("key-3")
    for _ in range(2):
        scene.transfer(dora, dora := fresh(scene), name="dora")
        scene.joins(dora)
    if not knows_requests:
        shutil.rmtree(scene.node.config.directory / "requests")
    assert [scene.asks(dora, key_id=f"key-{n}") for n in (1, 2, 3)] == [Reason.POLICY, Reason.POLICY, "ok"]


def test_a_newcomer_under_an_inherited_name_takes_nothing_from_the_heir(scene):
    scene.transfer(by_hand(scene), name="dora")
    by_hand(scene)
    assert scene.asks(replace(scene.bob, name="dora")) == "ok"


@pytest.mark.parametrize("mode", ["shown"])
def test_a_damaged_record_gives_no_keys_away(scene):
    by_hand(scene)
    scene.remove("dora")
    scene.joins(stranger := fresh(scene))
    replace_file(scene.node.config.directory / "requests" / "added-owners.json", b"{")
    scene.restart()
    assert scene.asks(stranger) == Reason.STORAGE
    assert any("added-owners.json" in each for each in scene.node.warnings())
