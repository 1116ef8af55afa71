"""The lies of a board end with it."""

import pytest

from keyquorum.admin.proposals.joining import catch_up
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import MAX_PER_SIGNER, JoiningStore
from tests.support.boards import founded as hidden
from tests.support.boards.certificates import address_in
from tests.support.boards.founded import founded, scene
from tests.support.boards.hostile_operator import next_members

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def test_a_false_port_with_a_leading_zero_ends_with_the_lie(scene, monkeypatch):
    profile = scene.root / "alice/profile.toml"
    with monkeypatch.context() as lying:
        lying.setattr(scene.board, "moved_to", lambda: "127.0.0.1:01234")  # only written, never called
        catch_up(profile)
    assert address_in(profile) == "127.0.0.1:1234"
    catch_up(profile)
    assert address_in(profile) == scene.request("main").text("address")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("flood_first", [False, True])
def test_a_flood_does_not_make_an_operator_forget_its_refusal(scene, flood_first):
    key, olga = hidden.key_of(scene, "per"), scene.inbox("olga")
    bodies = [{"n": n} for n in range(MAX_PER_SIGNER)]
    flood = [sign_bulletin(next_members(scene, kind="x", version=9, body=each), [key]) for each in bodies]
    digest = olga.add(sign_bulletin(next_members(scene, version=2), [key])).digest
    if flood_first:
        scene.board.lie = lambda items: [*items, *flood]
    olga.refuse(digest, "hostile")
    scene.board.lie = lambda items: flood
    member = Member(scene.root / "olga")
    member.look()
    member.learn()
    assert JoiningStore(scene.root / "olga").learn().refusals(digest) == {"olga": "hostile"}
