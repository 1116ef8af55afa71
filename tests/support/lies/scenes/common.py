"""The kinds of scenes, and the steps that several subjects share."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from keyquorum_custodian.operator.client import decide, fetch_approvals
from tests.support.lies.stage import CUSTODIANS, CommandFailedError, Person, Setting
from tests.support.software import write

Way = Callable[[Person], object]
RESEARCH = {"classification": "research"}
SECRET = "--key {name} --classification research"
IDLE = "ch"
"""A region without machines, so that no worker runs the job."""


def nothing(me: Person) -> None:
    """The scene needs no preparation."""


@dataclass(frozen=True, kw_only=True)
class Scene:
    """``own``: the scene is about an owner's things, not the cluster's."""

    prepare: Way = nothing
    ways: Mapping[str, Way]
    own: bool = True
    setting: Setting = Setting.OWNERS


@dataclass(frozen=True, kw_only=True)
class Changing(Scene):
    """After a success, ``done`` must be true."""

    done: Callable[[Person], bool]


@dataclass(frozen=True, kw_only=True)
class Resolving(Scene):
    """The liar records a way's answers before ``change``. Afterwards, the way must return ``truth``."""

    change: Way
    truth: Way


@dataclass(frozen=True, kw_only=True)
class Harmless(Scene):
    """For ways that show or change only the coordinator's own state, which no custodian can contradict. They must
    leave the custodians' keys and changes as they are. With ``once``, a way uses up what was prepared."""

    once: bool = False


def command(line: str, read: Callable[[dict, Path], object] = lambda said, out: None) -> Way:
    """``{out}`` is a new path. ``read`` gets what the command printed, and that path."""

    def way(me: Person) -> object:
        me.facts.out = me.path()
        return read(me.run(line), me.facts.out)

    return way


def printed(line: str) -> Way:
    """A command with its output for people, which uses more of an answer than JSON does."""

    def way(me: Person) -> object:
        me.facts.out = me.path()
        return me.read(line)

    return way


def says(member: str) -> Callable[[dict, Path], object]:
    return lambda said, out: said[member]


def text_file(me: Person, text: str) -> Path:
    path = me.path()
    path.write_text(text)
    return path


def job_folder(me: Person, more: str = "") -> Path:
    """A job that returns its folder's name."""
    folder = me.path()
    program = f"import os; open(os.environ['KEYQUORUM_OUTPUT'] + '/name', 'w').write({folder.name!r})"
    settings = 'entrypoint = ["python", "main.py"]\nclassification = "research"\nevidence = ["sev-snp"]\n'
    resources = "[resources]\ncpus = 1\nmemory_mib = 512\ngpus = 0\nwall_seconds = 120\noutput_mib = 8\n"
    return write(
        folder,
        {
            "main.py": f"{program}; print({folder.name!r})",
            "job.toml": f'{settings}regions = ["eu"]\n{more}\n{resources}',
        },
    )


def with_approvals(way: Way) -> Way:
    def approved(me: Person) -> object:
        with _approving(me):
            return way(me)

    return approved


@contextmanager
def _approving(me: Person) -> Iterator[None]:
    """The custodians' admins approve everything."""
    over = threading.Event()

    def approve() -> None:
        while not over.wait(0.1):
            for folder in (me.stage.layout.custodian(name) for name, _ in CUSTODIANS):
                for request in asyncio.run(fetch_approvals(folder)):
                    asyncio.run(decide(folder, request["request_id"], request["subject"], approve=True))

    thread = threading.Thread(target=approve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def in_an_hour() -> int:
    return int(time.time()) + 3600


def new_key(me: Person) -> None:
    me.client.key_create(me.name)


def rotate(me: Person) -> None:
    me.client.key_rotate(me.name)


def first_line(output: IO[str]) -> str:
    """What a command that serves prints when it is ready."""
    if not (line := output.readline()):
        raise CommandFailedError("it did not start")
    return line


def fetch(url: str, headers: Mapping[str, str], body: bytes | None = None) -> str:
    """Call a command that serves on loopback. Its errors are failures, and its unexpected errors are faults."""
    try:
        with build_opener(ProxyHandler({})).open(Request(url, body, dict(headers)), timeout=120) as answer:  # noqa: S310
            return answer.read().decode()
    except HTTPError as error:
        with error:
            text = error.read().decode()
        assert "unexpected " not in text, text
        raise CommandFailedError(text) from None
