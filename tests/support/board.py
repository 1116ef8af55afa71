"""A real board on loopback that can lie, and members who join it with the real commands, in this process."""

import asyncio
import atexit
import json
import socket
import threading
import time
from contextlib import contextmanager

import pytest
from typer.testing import CliRunner

import keyquorum.cli
import keyquorum_coordinator.cli
import keyquorum_custodian.cli
import keyquorum_gpu_worker.cli
from keyquorum.admin.proposals import Inbox
from keyquorum.admin.proposals.planning import plan
from keyquorum_coordinator.board.service import listening
from keyquorum_coordinator.board.store import Board
from keyquorum_coordinator.config import load_config
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.crypto.keywrap import save_keys
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.config import load_config as custodian_config
from keyquorum_custodian.enrolment import initialise
from keyquorum_custodian.node import open_node
from keyquorum_custodian.trust.delivery import DocumentDelivery
from keyquorum_runtime.joining.board import by_digest
from keyquorum_runtime.joining.memory import JoiningStore
from tests.support.vendor import known_rsa_keys

PASSPHRASE = "correct horse"
_CLOSED = socket.socket()
"""Reserves the coordinator's address. Only the board serves, so calls to this port are refused."""
_CLOSED.bind(("127.0.0.1", 0))
atexit.register(_CLOSED.close)


class LyingBoard(Board):
    """``lie`` gets the true items, and returns those to show."""

    lie = staticmethod(list)

    @property
    def items(self):
        return by_digest(self.lie(list(self.truth.values())))

    @items.setter
    def items(self, truth):
        self.truth = truth


def command(app, *arguments):
    """Run a command and return its output, with its error if it failed."""
    result = CliRunner().invoke(app, [str(each) for each in arguments], env={"KEYQUORUM_PASSPHRASE": PASSPHRASE})
    if isinstance(result.exception, KeyquorumError):
        return result.output + result.exception.for_people()
    if result.exception and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.output


@contextmanager
def _cheap_passphrases():
    """Argon2id at its cheapest: these passphrases protect nothing."""
    with pytest.MonkeyPatch.context() as patch:
        for function in (initialise, save_keys):
            patch.setattr(function, "__kwdefaults__", function.__kwdefaults__ | {"opslimit": 1, "memlimit": 8 << 10})
        yield


class Scene:
    def __init__(self, root, cluster="demo"):
        self.root = root
        address = f"127.0.0.1:{_CLOSED.getsockname()[1]}"
        self.coordinator(
            "start", "--cluster", cluster, "--address", address, "--board-listen", "127.0.0.1:0", "--no-start"
        )
        self.board = LyingBoard(load_config(root / "main"))
        self.link = self.board.link(int(time.time()) + 3600)

    @contextmanager
    def serving(self):
        ready, stop = threading.Event(), threading.Event()

        async def serve():
            async with listening(self.board):
                ready.set()
                await asyncio.to_thread(stop.wait)

        thread = threading.Thread(target=lambda: asyncio.run(serve()))
        thread.start()
        try:
            assert ready.wait(60)
            yield self
        finally:
            stop.set()
            thread.join()

    def coordinator(self, *arguments):
        return command(keyquorum_coordinator.cli.app, *arguments, "--dir", self.root / "main")

    def client(self, folder, *arguments):
        return command(keyquorum.cli.build(), *arguments, "--profile", self.root / folder / "profile.toml")

    @_cheap_passphrases()
    def join(self, role, name, *more, folder=None, link=None):
        """Without ``--words``, the command ends after it has sent its request."""
        arguments = ["join", link or self.link.encode(), *more]
        if role in ("owner", "operator"):
            return self.client(folder or name, *arguments, "--role", role, "--name", name)
        arguments += ["--dir", self.root / (folder or name), "--no-start"]
        if role == "worker":
            with known_rsa_keys():
                return command(keyquorum_gpu_worker.cli.app, *arguments, "--name", name, "--evidence", "development")
        arguments += ["--id", name, "--jurisdiction", name[:2].upper(), "--address", f"127.0.0.1:7{ord(name[0])}"]
        return command(keyquorum_custodian.cli.app, *arguments, "--accept", "automatic")

    def request(self, folder):
        return JoiningStore(self.root / folder).request

    def words(self, *folders):
        return {each: self.request(each).words for each in folders}

    def inbox(self, name):
        return Inbox(self.root / name / "profile.toml", PASSPHRASE)

    def plan(self, days_later=0, again=False, **changes):
        declared = {
            "cluster": "demo",
            "coordinator": self.request("main").words,
            "operators": self.words("olga", "per"),
            "custodians": self.words("ch-1", "de-1", "is-1"),
            "quorum": 2,
            "classifications": ["research"],
            "owners": self.words("alice"),
        }
        (self.root / "cluster.yaml").write_text(json.dumps(declared | changes))
        inbox = self.inbox("olga")
        return plan(
            self.root / "cluster.yaml", inbox.view(), inbox.request, int(time.time()) + days_later * 86400, again=again
        )

    def apply(self, **changes):
        inbox = self.inbox("olga")
        return [inbox.propose(each) for each in self.plan(**changes)]

    def agree(self, **changes):
        inbox = self.inbox("per")
        return [inbox.sign(each.digest) for each in self.apply(**changes)]

    def enter(self, *envelopes):
        """Append changes to the ledger, which is a folder here. Returns all of its changes."""
        folder = self.root / "ledger"
        folder.mkdir(exist_ok=True)
        entered = [each.read_bytes() for each in sorted(folder.iterdir())]
        for envelope in envelopes:
            if envelope not in entered:
                (folder / f"{len(entered):04}").write_bytes(envelope)
                entered.append(envelope)
        return entered

    def enter_signed(self):
        """Enter what an honest coordinator would."""
        register = self.board.register
        rosters = [each for each in register.chain if each.roster.cluster_id]
        changes = [each for each in (*self.board.replaced, *register.in_force(int(time.time()))) if each.cluster_id]
        return self.enter(*(each.envelope for each in (*rosters, *changes)))

    @contextmanager
    def custodian(self, name, *, decided=None, **options):
        """The custodian after it has read the ledger, of which ``decided`` changes are decided. Default: all."""
        node = open_node(self.root / name, PASSPHRASE, **options)
        try:
            read = node.changes.count_in(node.changes.log)
            entered = self.enter()
            with node.keystore.transaction():
                for index, content in list(enumerate(entered))[read:]:
                    node.changes.apply(index, ledger_entry_of(content, int(time.time())), content)
            node.changes.committed_size = len(entered) if decided is None else decided
            for listener in node.changes.listeners:
                listener()
            yield node
        finally:
            node.close()

    def deliver(self, name, *, enter=True):
        """One round of a running custodian. With ``enter``, the coordinator first enters the signed changes."""
        delivery = DocumentDelivery(custodian_config(self.root / name))
        delivery.member.look()
        delivery.install()
        entered = self.enter_signed() if enter else self.enter()
        if entered and (self.root / name / "roster.json").exists() and delivery.register().roster.cluster_id:
            with self.custodian(name):
                delivery.install()
        return delivery
