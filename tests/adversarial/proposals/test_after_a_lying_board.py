"""What a hostile coordinator has told members must end with it, and must not look like a custodian's word."""

import time

import pytest

from keyquorum.admin.proposals.joining import catch_up
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import with_member
from tests.support.boards import founded as hidden
from tests.support.boards.certificates import address_in
from tests.support.boards.founded import founded, scene
from tests.support.boards.hostile_operator import next_members

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("joining", [False, True])
def test_an_invented_move_ends_with_the_lie(scene, monkeypatch, joining):
    profile = scene.root / "alice/profile.toml"
    assert not profile.exists()
    if not joining:
        catch_up(profile)
    with monkeypatch.context() as lying:
        lying.setattr(scene.board, "moved_to", lambda: scene.link.address)
        catch_up(profile)
    assert address_in(profile) == scene.link.address
    catch_up(profile)
    assert address_in(profile) == scene.request("main").text("address")


def test_an_address_that_was_set_by_hand_after_the_lie_stays(scene, monkeypatch):
    profile = scene.root / "alice/profile.toml"
    catch_up(profile)
    with monkeypatch.context() as lying:
        lying.setattr(scene.board, "moved_to", lambda: scene.link.address)
        catch_up(profile)
    own = scene.request("main").text("address").replace("127.0.0.1", "localhost")
    profile.write_text(with_member(profile.read_text(), "coordinator", own))
    catch_up(profile)
    assert address_in(profile) == own


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["quinn", "ch-1"])
@pytest.mark.parametrize(("count", "size"), [(200, 0), (5, 1 << 20)], ids=["many", "large"])
def test_a_member_stores_no_more_proposals_than_an_honest_board(scene, name, count, size):
    key, member = hidden.key_of(scene, "per"), Member(scene.root / name)
    bob = scene.request("bob")
    honest = scene.inbox("olga").sign(bob.digest, bob.words)
    end = int(time.time()) + 3650 * hidden.DAY
    for look in range(3):
        bodies = ({"n": [look, n], "padding": "x" * size} for n in range(count))
        flood = [sign_bulletin(next_members(scene, kind="x", version=9, body=b, expires_at=end), [key]) for b in bodies]
        scene.board.lie = lambda items, flood=flood: [*items, *flood]
        member.look()
        member.learn()
    scene.board.lie = list
    kept = JoiningStore(scene.root / name).learn().proposals
    assert honest.digest in {each.digest for each in kept}
    sizes = [len(each.envelope) for each in kept if each.kind == "x"]
    assert 0 < len(sizes) <= 256
    assert sum(sizes) <= (32 << 20) // 3
