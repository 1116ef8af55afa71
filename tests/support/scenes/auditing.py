"""Fixtures for audit tests: a real signed roster, its operators, and a log signed with the roster's keys."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from keyquorum.cluster.ledger.commit_check import DECIDED
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import ROSTER
from tests.support.client_world import the_world
from tests.support.fakes.fake_changes import CommittedState
from tests.support.scenes.ledger_world import DECIDERS, TestLog, World


@dataclass
class Desk:
    """Files of an auditor, and the arguments that name them."""

    folder: Path
    world: World
    log: TestLog

    @property
    def options(self) -> list[str]:
        files = self.folder / "trust"
        return ["--roster", str(files / "roster.json"), "--operators", str(files / "operators.json")]

    def publish(self, leaves: Iterable[bytes] = (), age: int = 0, by: Iterable[str] = DECIDERS) -> None:
        """Publish more leaves, cosigned ``age`` seconds ago, in the folder and on the server."""
        self.log.publish(leaves, int(time.time()) - age, tuple(by))
        self.log.write(self.folder / "log")

    @property
    def offline(self) -> list[str]:
        """Return the same arguments, plus the log as a folder."""
        return [*self.options, "--log", str(self.folder / "log")]


def desk(folder: Path, leaves: Iterable[bytes] = ()) -> Desk:
    world = the_world()
    world.write_profile(folder / "trust", "127.0.0.1:1")
    logged = World(world.log, {name: each.cosigner for name, each in world.custodians.items()}, world.quorum)
    out = Desk(folder, logged, TestLog(logged))
    question = Question(secrets.token_hex(16), (ROSTER.tag,))
    roster_is_in_force = CommittedState(world, int(time.time())).statement(question)
    for name, custodian in world.custodians.items():
        out.log.files[f"{DECIDED}/{name}"] = roster_is_in_force.sign(custodian.identity)
    out.publish(leaves)
    return out
