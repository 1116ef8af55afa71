"""A local "2 of 3" cluster behind a :class:`Liar`, with three owners. alice's profile is an operator's too.

The truth is read from copies of the custodians' keystores, so no code of the client or the coordinator takes part.
"""

from __future__ import annotations

import io
import json
import shlex
import shutil
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cache
from itertools import count
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import IO, Any

import typer

import keyquorum
from keyquorum.admin.rosters.rekeying import unready
from keyquorum.cli import build, run
from keyquorum.cluster.files.keyfiles import read_public_keys
from keyquorum_coordinator.board.store import Board, create_board
from keyquorum_coordinator.config import load_config
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.config import load_config as custodian_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import CLUSTER, Layout, program
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.tls.certificates import CertificateAuthority
from keyquorum_runtime.tls.pairs import TlsIdentity
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, lay_out
from tests.support.custodian import PASSPHRASE, save_keys
from tests.support.lies.liar import Liar

CUSTODIANS = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
_STATE = "SELECT 'changes', count(*) FROM changes UNION SELECT state, count(*) FROM epochs GROUP BY state"
_numbers = count()
_WITHOUT_REPAIRS = """
import sys, unittest.mock, keyquorum_coordinator.cli
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
assert Tending._repair
Tending._repair = unittest.mock.AsyncMock()
keyquorum_coordinator.cli.app(sys.argv[1:])
"""
"""A coordinator that repaired custodians by itself would make a false report of a repair come true."""


class CommandFailedError(Exception):
    """A command ended with another status than 0."""


class Setting(Enum):
    """Scenes that would disturb each other have clusters of their own. Only the first has a worker."""

    OWNERS = auto()
    BOARD = auto()
    """The coordinator has a board, the operator has an inbox, and custodians accept changes without a review."""
    DRILLS = auto()
    NEW_KEYS = auto()
    """For a custodian that gets new keys."""


@dataclass(frozen=True)
class Stage:
    layout: Layout
    liar: Liar
    cluster: Cluster
    setting: Setting

    @property
    def desk(self) -> Path:
        """The operator's folder just after joining."""
        return self.layout.root / "desk"

    def profile_text(self) -> str:
        """alice's profile, with the liar's address."""
        real = keyquorum.load_profile(self.layout.profile).coordinator
        return self.layout.profile.read_text().replace(real, self.liar.address)

    def link(self) -> str:
        """A link to the board, with the liar's address."""
        real = Board(load_config(self.layout.coordinator)).link(int(time.time()) + 3600)
        return replace(real, address=self.liar.board_address).encode()

    @contextmanager
    def stopped(self, *processes: Process) -> Iterator[None]:
        """Afterwards they run again, and all custodians serve."""
        for each in processes:
            each.stop()
        yield
        self.cluster.start(processes)
        self.liar.disconnect()
        eventually(self._serves, "every custodian serves", 120)

    def identity_of(self, custodian: str) -> Identity:
        """The custodian's signing key, from a copy of its keystore."""
        with self._copy(custodian) as file:
            store = Keystore.open(file, self.layout.passphrase(custodian).read_text())
            with closing(store):
                return store.identity()

    def _serves(self) -> bool:
        with suppress(KeyquorumError), Running(self.layout, self.cluster).connect() as client:
            return not unready(client.status(patient=False), client.profile.roster)
        return False

    def rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        """The answer that the keystores of a quorum give to this query. Empty if no quorum agrees."""
        answers = [self.select(name, query, values) for name, _ in CUSTODIANS]
        return next((each for each in answers if answers.count(each) >= 2), [])

    def select(self, custodian: str, query: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        with self._copy(custodian) as file, closing(sqlite3.connect(file)) as database:
            return database.execute(query, values).fetchall()

    @contextmanager
    def _copy(self, custodian: str) -> Iterator[Path]:
        """A running custodian locks its keystore. A copy is whole if no file changed while it was made."""
        files = [self.layout.custodian(custodian) / name for name in ("keystore.db", "keystore.db-wal")]
        with tempfile.TemporaryDirectory() as folder:
            while True:
                copies = [Path(shutil.copy(each, folder)) for each in files]
                if all(copy.read_bytes() == each.read_bytes() for copy, each in zip(copies, files, strict=True)):
                    break
            yield copies[0]

    def newest(self, topic: Topic) -> bytes:
        """The envelope of the topic's newest change. Empty if there is none."""
        rows = self.rows(
            "SELECT content FROM change_topics JOIN changes USING (log, leaf_index)"
            " JOIN change_contents ON sha256 = content_sha256 WHERE tag = ? ORDER BY leaf_index DESC LIMIT 1",
            topic.tag,
        )
        return rows[0][0] if rows else b""

    def state(self) -> list[tuple[Any, ...]]:
        """The number of changes, and of epochs in each state."""
        return self.rows(_STATE)

    def settled_state(self) -> list[tuple[Any, ...]]:
        """:meth:`state`, once no custodian is ahead of the others or behind them."""
        eventually(self._is_settled, "the custodians agree")
        return self.state()

    def _is_settled(self) -> bool:
        """One custodian may lack an epoch, because a scene about repairs can leave it that way."""
        changes = {self.select(name, "SELECT count(*) FROM changes", ())[0] for name, _ in CUSTODIANS}
        query = "SELECT key_id, epoch, state FROM epochs"
        holders = Counter(row for name, _ in CUSTODIANS for row in set(self.select(name, query, ())))
        return len(changes) == 1 and 1 not in holders.values()

    def epochs(self, key: str) -> dict[int, str]:
        return dict(self.rows("SELECT epoch, state FROM epochs WHERE key_id = ? ORDER BY epoch", key))


@dataclass
class Person:
    """An owner in one scene. ``name`` is what the scene calls its key, data set or service."""

    stage: Stage
    owner: str
    name: str
    folder: Path
    facts: SimpleNamespace = field(default_factory=SimpleNamespace)
    """What the scene's preparation wants to remember."""
    client: keyquorum.Client = field(init=False)
    profile: Path = field(init=False)

    @property
    def other(self) -> str:
        return "bob" if self.owner == "alice" else "alice"

    @property
    def identity(self) -> PublicIdentity:
        return read_public_keys(self.stage.layout.root / f"{self.owner}.pub.json").identity

    @property
    def passphrase(self) -> str:
        return self.stage.layout.owner_passphrase.read_text() if self.owner == "alice" else PASSPHRASE

    def path(self) -> Path:
        """A path that does not exist yet."""
        return self.folder / f"file-{next(_numbers)}"

    @contextmanager
    def connected(self) -> Iterator[Person]:
        """A new client with an empty state folder and inbox, which is the easiest to deceive."""
        layout, number = self.stage.layout, next(_numbers)
        text = self.stage.profile_text().replace('"state"', f'"state-{number}"')
        if self.owner != "alice":
            text = text.partition("[operator]")[0].replace("alice", self.owner)
        self.profile = layout.root / f"profile-{number}.toml"
        if self.owner == "alice" and self.stage.setting is Setting.BOARD:
            self.profile = shutil.copytree(self.stage.desk, self.path()) / "profile.toml"
        self.profile.write_text(text)
        with keyquorum.connect(self.profile, passphrase=self.passphrase) as self.client:
            yield self

    def words(self, line: str, *, as_json: bool = True) -> list[str]:
        """A command's arguments. ``{name}`` and the facts are filled in, and this person's options are added."""
        secret = self.path()
        secret.touch(mode=0o600)
        secret.write_text(self.passphrase)
        words = shlex.split(line.format(name=self.name, **vars(self.facts)))
        taken = commands().get(words[0]) or commands()[" ".join(words[:2])]
        words += ["--passphrase-file", str(secret)] * ("--passphrase-file" in taken) + ["--json"] * as_json
        return words if "--profile" in words or "--profile" not in taken else [*words, "--profile", str(self.profile)]

    def run(self, line: str) -> Any:
        """Run a command, and return what it prints as JSON."""
        return json.loads(_run(self.words(line)))

    def read(self, line: str) -> str:
        """Run a command, and return what it prints for people."""
        return _run(self.words(line, as_json=False))

    @contextmanager
    def serving(self, line: str) -> Iterator[IO[str]]:
        """Run a command that serves, in a process of its own. Yields its output."""
        errors, arguments = self.path(), [*program("keyquorum"), *self.words(line, as_json=False)]
        with errors.open("w") as log, forked.Popen(arguments, stdout=PIPE, stderr=log, text=True) as process:
            try:
                yield process.stdout
            finally:
                process.terminate()
                process.wait()
                assert "Traceback" not in errors.read_text(), errors.read_text()


def _run(words: list[str]) -> str:
    with redirect_stdout(io.StringIO()) as printed, redirect_stderr(io.StringIO()) as notes:
        status = run(words)
    assert status != 2, f"wrong usage: {words}: {notes.getvalue()}"
    if status:
        raise CommandFailedError(printed.getvalue() if "--json" in words else printed.getvalue() + notes.getvalue())
    return printed.getvalue()


@cache
def commands() -> dict[str, set[str]]:
    """The options of each command."""

    def walk(command: Any, words: tuple[str, ...]) -> Iterator[tuple[str, set[str]]]:
        if hasattr(command, "commands"):
            for name, each in command.commands.items():
                yield from walk(each, (*words, name))
        else:
            yield " ".join(words), {option for each in command.params for option in each.opts}

    return dict(walk(typer.main.get_command(build()), ()))


@contextmanager
def open_stage(
    root: Path, setting: Setting = Setting.OWNERS, adapt: Callable[[Cluster], None] = lambda cluster: None
) -> Iterator[Stage]:
    """``adapt`` can change the folders and commands of the processes before they start."""
    layout = lay_out(root, custodians=CUSTODIANS, quorum={"at_least": 2})
    for name in ("bob", "carol"):
        _add_owner(layout, name)
    cluster = Cluster(layout, spawn=forked.Popen)
    if setting is not Setting.OWNERS:
        cluster.coordinator.command[:1] = sys.executable, "-c", _WITHOUT_REPAIRS
    if setting is Setting.BOARD:
        create_board(
            load_config(layout.coordinator), keyquorum.load_profile(layout.profile).coordinator, _free_address()
        )
        for name, _ in CUSTODIANS:
            DocumentReview(custodian_config(layout.custodian(name))).choose("automatic")
    adapt(cluster)
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start(each for each in cluster.processes if each is not cluster.worker or setting is Setting.OWNERS)
        stage = Stage(layout, stack.enter_context(closing(Liar(layout))), cluster, setting)
        if setting is Setting.BOARD:
            _join(stage)
        with Person(stage, "alice", "", root).connected() as alice:
            alice.client.key_create(KEY)
        yield stage


def _free_address() -> str:
    return f"127.0.0.1:{choose_port()}"


def _join(stage: Stage) -> None:
    """The operator gets an inbox. :meth:`Person.connected` copies it."""
    root, desk = stage.layout.root, stage.desk
    desk.mkdir(mode=0o700)
    for each in ("roster.json", "operators.json", "drill.pub.json", "alice*", "ops*"):
        for file in root.glob(each):
            shutil.copy(file, desk)
    (desk / "profile.toml").write_text(stage.profile_text())
    joining = ["join", stage.link(), "--role", "operator", "--name", "ops", "--first"]
    _run([*joining, "--profile", str(desk / "profile.toml"), "--passphrase-file", str(stage.layout.owner_passphrase)])


def _add_owner(layout: Layout, owner: str) -> None:
    save_keys(layout.root, owner, "owner")
    for name, _ in layout.custodians:
        add_owner(layout.custodian(name) / "owners", (layout.root / f"{owner}.pub.json").read_bytes())
    pems = [(layout.coordinator / name).read_bytes() for name in ("clients-ca.pem", "clients-ca-key.pem")]
    tls = CertificateAuthority(TlsIdentity(*pems)).issue(CLUSTER, "owner", owner, now=int(time.time()))
    for kind, data in (("cert", tls.certificate), ("key", tls.key)):
        (layout.root / f"{owner}-{kind}.pem").touch(mode=0o600)
        (layout.root / f"{owner}-{kind}.pem").write_bytes(data)
