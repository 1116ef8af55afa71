"""Members that are admitted and removed, and boards that are replaced."""

import shutil
import time
import tomllib
from contextlib import suppress

from keyquorum_coordinator.api.certificates import Callers
from keyquorum_coordinator.board.hosting import _Delivery
from keyquorum_core.errors import RefusedError
from keyquorum_protos.v1.board_pb2 import BoardPass
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.tls.certificates import new_request
from tests.support.board import Scene
from tests.support.boards import founded as hidden


def agree(scene, **declared):
    hidden.agree(scene, classifications=["research", "medical"], **declared)


def admit_pool(scene):
    scene.join("worker", "pod", "--pool")
    agree(scene, workers={"pod": {"words": scene.request("pod").words, "replicas": 2, "region": "eu"}})


def replica(scene):
    issued = Member(scene.root / "pod").board.certify("pod-0", new_request("worker", "pod-0")[1])
    return AuthenticatedPeer("demo", "worker", "pod-0", issued)


def mallory(scene):
    return AuthenticatedPeer("demo", "owner", "mallory", Member(scene.root / "mallory").board.certify())


def is_admitted(scene, peer):
    with suppress(RefusedError):
        Callers(scene.board.config, time.time).admit(peer)
        return True
    return False


def new_board(scene, folder):
    _Delivery(scene.board)._install_roster()
    shutil.copytree(scene.root / "main", folder / "new/main", ignore=shutil.ignore_patterns("joining.db"))
    return Scene(folder / "new")


def certified(board, scene, folder):
    memory = JoiningStore(scene.root / folder)
    return AuthenticatedPeer(
        "demo", "owner", memory.request.name, board.certify(BoardPass(ticket=memory.get("ticket")))
    )


def restore(scene, backup):
    shutil.copy(backup, scene.board.memory.path)
    scene.board.learn()


def address_in(profile):
    return tomllib.loads(profile.read_text())["coordinator"]
