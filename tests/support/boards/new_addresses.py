"""Members that join without an open port."""

import pytest

import keyquorum_custodian.cli
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.board import Scene, command


def join_without_port(scene, *more, link=None, address="none"):
    options = f"--id is-1 --jurisdiction IS --address {address} --accept automatic --no-start".split()
    return command(
        keyquorum_custodian.cli.app, "join", link or scene.link.encode(), "--dir", scene.root / "is-1", *options, *more
    )


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with Scene(tmp_path_factory.mktemp("moves")).serving() as made:
        made.join("operator", "olga", "--first")
        for role, name in (("operator", "per"), ("owner", "alice"), ("worker", "gpu-1")):
            made.join(role, name)
        for name in ("ch-1", "de-1"):
            made.join("custodian", name)
        join_without_port(made, address="127.0.0.1:7001")
        join_without_port(made, "--update")
        olga = made.request("olga")
        made.coordinator("trust", olga.words)
        made.board.learn()
        for name in ("per", "alice", "gpu-1", "ch-1", "de-1", "is-1"):
            JoiningStore(made.root / name).trust(olga)
        made.agree(**workers(made))
        assert "has joined" in join_without_port(made)
        assert "have joined" in made.join("owner", "alice")
        assert "has joined" in made.join("worker", "gpu-1")
        yield made


def workers(scene):
    return {"workers": scene.words("gpu-1"), "regions": ["eu"], "evidence": "development"}
