"""``-`` in place of a file: standard input or output. A command that cannot do that refuses it.

While standard output carries a file, everything else that the command prints goes to standard error.
"""

from __future__ import annotations

import io
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stdout
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Any, Final

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError

DASH: Final = Path("-")
_READS, _WRITES = "reads", "writes"
"""The command gets a temporary file. That is only for files without secrets."""
_STREAMS_IN, _STREAMS_OUT = "streams in", "streams out"
"""The command uses :func:`source` or :func:`sink`."""
_ANSWERS = "answers"
"""The command prints nothing but this output, and writes it itself."""

_OUT: Final = {"out": _WRITES}
_FILE: Final = {"file": _READS}
_SMALL: Final = {"source": _STREAMS_IN, "out": _ANSWERS}
_PIPES: Final[dict[str, dict[str, str]]] = {
    "secret encrypt": _SMALL,
    "secret decrypt": _SMALL,
    "secret rewrap": _SMALL,
    "data encrypt": {"source": _STREAMS_IN, "out": _STREAMS_OUT},
    "data decrypt": {"source": _READS, "out": _STREAMS_OUT},
    "data show": {"source": _READS},
    "data push": _FILE,
    "data pull": _OUT,
    "seal": {"source": _STREAMS_IN, "to": _READS, "out": _STREAMS_OUT},
    "key export": _OUT,
    "key rotate": _OUT,
    "key repair": _OUT,
    "roster show": _FILE,
    "bulletin create": {"body": _READS, **_OUT},
    "bulletin show": _FILE,
    "policy sign": _OUT,
    "revoke send": _FILE,
    "ledger checkpoint": _OUT,
}
"""For each command, the parameters that may be ``-``."""
_stdout: ContextVar[IO[bytes]] = ContextVar("stdout")


def source(path: Path) -> Path | IO[bytes]:
    """The path, or standard input."""
    return sys.stdin.buffer if path == DASH else path


def sink(path: Path) -> Path | IO[bytes]:
    """The path, or standard output."""
    if path != DASH:
        return path
    pipe: IO[bytes] | None = _stdout.get(None)
    return sys.stdout.buffer if pipe is None else pipe


@contextmanager
def piped(context: Any, paths: Mapping[str, object]) -> Iterator[None]:
    """Runs a command. ``context`` is typer's, and ``paths`` has what the user typed for each path."""
    command = context.command_path.partition(" ")[2]
    ways = {name: _way(command, name) for name, typed in paths.items() if _has_dash(context.params, name, typed)}
    if len([way for way in ways.values() if way in (_READS, _STREAMS_IN)]) > 1:
        raise typer.BadParameter("only one file can come from standard input")
    with ExitStack() as stack:
        if {_WRITES, _STREAMS_OUT}.intersection(ways.values()):
            stack.enter_context(_giving_up_stdout(as_json=bool(context.params.get("as_json"))))
        for name, way in ways.items():
            if way in (_READS, _WRITES):
                context.params[name] = stack.enter_context(_temporary(way))
        yield


def _has_dash(parameters: dict[str, Any], name: str, typed: object) -> bool:
    """Also keeps ``./-`` a file, which :class:`Path` has shortened."""
    if isinstance(typed, list | tuple):
        return "-" in typed
    if isinstance(typed, str) and typed != "-" and Path(typed) == DASH:
        parameters[name] = DASH.absolute()
    return bool(parameters[name] == DASH)


def _way(command: str, name: str) -> str:
    way = _PIPES.get(command, {}).get(name)
    if way is None:
        raise typer.BadParameter(f"`{command}` needs a path for {name.replace('_', '-')}, and cannot use - there")
    return way


@contextmanager
def _giving_up_stdout(*, as_json: bool) -> Iterator[None]:
    pipe, said = sys.stdout.buffer, io.StringIO()
    token = _stdout.set(pipe)
    try:
        with redirect_stdout(said):
            try:
                yield
                pipe.flush()
            except KeyquorumError as error:
                output.show_error(error, as_json=as_json)
                raise typer.Exit(1) from None
    finally:
        _stdout.reset(token)
        sys.stderr.write(said.getvalue())


@contextmanager
def _temporary(way: str) -> Iterator[Path]:
    try:
        with tempfile.TemporaryDirectory(prefix="keyquorum-") as folder:
            path = Path(folder, "standard-input" if way == _READS else "standard-output")
            if way == _READS:
                with path.open("wb") as copy:
                    shutil.copyfileobj(sys.stdin.buffer, copy)
            yield path
            if way == _WRITES:
                with path.open("rb") as made:
                    shutil.copyfileobj(made, _stdout.get())
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "a pipe or its copy can't be used", actual=error.strerror) from None
