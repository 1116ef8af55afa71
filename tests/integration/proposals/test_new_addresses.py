"""Members join without a port, and follow a coordinator that has moved. Only the board runs."""

import json
import tomllib

import pytest

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.link import BoardLink
from keyquorum_custodian.cli.unattended import set_members
from keyquorum_custodian.config import load_config, parse_config, render_config
from keyquorum_custodian.operator.reachability import show_reach
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.moving import with_member
from tests.support.boards.new_addresses import join_without_port, scene, workers

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def setting(scene, file, name="coordinator"):
    return tomllib.loads((scene.root / file).read_text())[name]


def test_a_repeated_join_says_that_it_keeps_the_listener(scene):
    for option in ("--listen", "--metrics-listen", "--admin-listen"):
        assert f"{option} is ignored" in scene.join("custodian", "de-1", option, "127.0.0.1:7999")
    assert "WARNING" not in scene.join("custodian", "de-1", "--listen", load_config(scene.root / "de-1").listen)


def test_a_custodian_joins_without_a_port(scene):
    config = load_config(scene.root / "is-1")
    assert (config.listen, config.connect_to) == ("", (scene.request("main").text("address"),))
    assert parse_config(render_config(config).encode(), config.directory) == config
    assert not scene.board.register.roster.custodian("is-1").has_port


def test_members_follow_the_coordinator_with_its_new_link(scene):
    old, words = setting(scene, "alice/profile.toml"), scene.request("main").words
    said = scene.coordinator("link", "--address", "localhost:7555", "--json")
    link = json.loads(said[said.index("{") :])
    assert link["words"] == words
    assert BoardLink.parse(link["link"]).address.startswith("localhost:")

    # Without a new link, a board cannot name another host.
    assert "have joined" in scene.join("owner", "alice")
    assert setting(scene, "alice/profile.toml") == old
    scene.join("owner", "alice", link=link["link"])
    assert "has moved to localhost:7555" in scene.join("worker", "gpu-1", link=link["link"])
    join_without_port(scene, link=link["link"])
    assert setting(scene, "alice/profile.toml") == setting(scene, "gpu-1/worker.toml") == "localhost:7555"
    assert load_config(scene.root / "is-1").connect_to == ("localhost:7555",)
    assert "have joined" in scene.join("operator", "per", link=link["link"])
    assert setting(scene, "per/profile.toml") == "localhost:7555"

    set_members(scene.root / "is-1", connect_to=["a.test:1", "b.test:1"])
    join_without_port(scene, link=link["link"])
    assert load_config(scene.root / "is-1").connect_to == ("a.test:1", "b.test:1")
    assert "EXISTS" not in scene.coordinator("start", "--cluster=demo", "--address=localhost:7555", "--no-start")
    assert "cannot reach" in scene.coordinator("link", "--address", "0.0.0.0:7555")


@pytest.mark.parametrize("said", ['127.0.0.1:1"\nroster = "x', "127.0.0.1:0", "127.0.0.1:99999", "other.test:1"])
def test_a_board_cannot_name_any_address(scene, monkeypatch, said):
    monkeypatch.setattr(scene.board, "moved_to", lambda: said)
    board = BoardClient(scene.link)
    board.read()
    assert board.moved_to == ""


def test_the_clusters_file_moves_a_custodian(scene):
    before, url = scene.board.register.roster, "https://ledger.test"
    with pytest.raises(KeyquorumError, match="not in custodians"):
        scene.plan(addresses={"jp-1": "none"})
    with pytest.raises(KeyquorumError, match="bad address of is-1"):
        scene.plan(addresses={"is-1": "is-1.test"})
    scene.agree(addresses={"is-1": "127.0.0.1:7002", "ch-1": "none"}, log_url=url, **workers(scene))
    after = scene.board.register.roster
    assert [each.shown_address for each in after.custodians] == [
        "none",
        before.custodian("de-1").address,
        "127.0.0.1:7002",
    ]
    assert all(each.is_among(before.custodians) for each in after.custodians)
    assert after.log_url == url
    assert [each for each in scene.plan(**workers(scene)) if each.kind == "roster" and each.version > 2] == []
    assert "has joined" in scene.join("custodian", "ch-1")  # it was admitted at its first address
    assert load_config(scene.root / "ch-1").connect_to
    scene.deliver("is-1", enter=False)
    assert "has joined" in join_without_port(scene, address="127.0.0.1:7002")
    assert "EXISTS" in join_without_port(scene, address="127.0.0.1:7003")


@pytest.mark.parametrize("old", ['a = "x"  # mine', 'a = ["[::1]:1"]', 'a = [\n  "x",\n  "[::1]:1",\n]', ""])
def test_one_member_of_a_file_is_replaced(old):
    text = with_member(f'ab = 1\n{old}\nb = ["y"]\n\n[table]\na = 2\n', "a", ["new"])
    assert tomllib.loads(text) == {"ab": 1, "a": ["new"], "b": ["y"], "table": {"a": 2}}


def test_status_says_what_to_do_when_no_coordinator_calls():
    reach = {"address": "", "listen": "", "called_at": 100, "tunnels": []}
    assert "10 s ago" in show_reach(reach, 110)[-1]
    assert "has called for 5 min. Set `connect_to`" in show_reach(reach, 400)[-1]
