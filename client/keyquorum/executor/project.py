"""The caller's own modules and packages, which a job gets as files.

Rule: the job runs the code that the caller has imported. If the files say something else, the call is refused.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import sysconfig
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.machinery import SourceFileLoader, all_suffixes
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

from keyquorum.cluster.arguments import words, wrong
from keyquorum.executor.inherited.environment import CallerEnvironment, local_time_zone
from keyquorum.jobs.folders.selection.select import FileSelection, LeftOut, SelectionRules, select_files
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_runtime.disk.files import read_bytes

_MAX_FILE: Final = 256 << 20
_STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
_EXPECTED: Final = "a list of imported top-level modules or packages with Python files"


class Project:
    """The files of ``modules``, as they are now. ``given`` are the environment variables that the job's options set.

    Raises :class:`MalformedError`, and :class:`RefusedError` for files that may not be sent."""

    def __init__(
        self,
        modules: object = (),
        per_machine: Iterable[str] = (),
        given: Mapping[str, str | None] | None = None,
        rules: SelectionRules | None = None,
    ) -> None:
        self.per_machine = check_per_machine(per_machine)
        self.given = given or {}
        modules = check_modules(modules)
        paths = _paths_of(modules, replace(rules or SelectionRules(), follows_links=True))
        self.names = frozenset(module.__name__ for module in modules)
        self._data_files = {name: (path, _stamp(path)) for name, path in paths.items() if not name.endswith(".py")}
        self.files = {name: read_bytes(path, f"the project's file {name}", _MAX_FILE) for name, path in paths.items()}
        """The contents, by their names in the job's folder."""
        self._sources = {
            name.removesuffix(".py").removesuffix("/__init__").replace("/", "."): (path, self.files[name])
            for name, path in paths.items()
            if name.endswith(".py")
        }
        self.paths_in_job = {str(path): name for name, path in paths.items()}
        roots = {path.parents[name.count("/")] for name, path in paths.items()}
        self.roots = frozenset(path.as_posix() for root in roots for path in (root, root.resolve()))
        """The folders that stand for the job's folder."""
        self._checked: dict[str, object] = {}
        """For each imported module: its spec, which a reload replaces."""

    def is_missing(self, name: str | None) -> bool:
        """Whether a job cannot import this module, so that its functions travel with their code."""
        module = sys.modules.get(name or "")
        if name == "__main__" or module is None:
            return True
        return not is_installed(module) and module.__name__.partition(".")[0] not in self.names

    def imported(self) -> list[ModuleType]:
        """Raises :class:`StateError` if a module has other code than its file, or if a data file has changed."""
        self._require_same_data()
        modules = []
        for name, (path, source) in self._sources.items():
            if (module := sys.modules.get(name)) is None:
                continue
            if name not in self._checked or self._checked[name] is not module.__spec__:
                _require_same_code(module, path, source)
                self._checked[name] = module.__spec__
            if not any(f"{name}.".startswith(f"{entry}.") for entry in self.per_machine):
                modules.append(module)
        return modules

    def environment(self) -> CallerEnvironment:
        at_home = {
            name: value if self.mentions(name, value) else None
            for name, value in os.environ.items()
            if not (name in self.given or name in self.per_machine or name.startswith("KEYQUORUM_"))
        }
        is_own = "TZ" in self.given or "TZ" in self.per_machine
        differing = frozenset(name for name, value in self.given.items() if value is None or value != os.getenv(name))
        return CallerEnvironment(at_home, None if is_own else local_time_zone(), self.names, differing)

    def mentions(self, *texts: str) -> bool:
        """Whether one of the source files contains all these texts."""
        return any(all(os.fsencode(text) in source for text in texts) for _, source in self._sources.values())

    def _require_same_data(self) -> None:
        for name, (path, stamp) in self._data_files.items():
            if (present := _stamp(path)) == stamp:
                continue
            if present is None or read_bytes(path, f"the project's file {name}", _MAX_FILE) != self.files[name]:
                raise StateError(
                    Reason.STATE,
                    f"the file {name} has changed since this executor was created, so its jobs have the old content",
                    next_step="Create a new executor, or keep files that change outside the package.",
                )
            self._data_files[name] = path, present


def check_modules(modules: object) -> list[ModuleType]:
    """Raises :class:`MalformedError` unless these are top-level modules or packages."""
    if not isinstance(modules, list | tuple):
        raise wrong("modules", _EXPECTED, modules)
    for module in modules:
        if not isinstance(module, ModuleType) or "." in module.__name__:
            raise wrong("modules", _EXPECTED, module)
    return list(modules)


def check_per_machine(per_machine: Iterable[str]) -> frozenset[str]:
    names = frozenset(words(per_machine, "per_machine") or ())
    for name in names:
        if not all(map(str.isidentifier, name.split("."))):
            raise wrong("per_machine", "a list of names of variables or modules, such as DEVICE or lab.cache", name)
    return names


def _stamp(path: Path) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size


@functools.lru_cache(maxsize=256)
def is_installed(module: ModuleType) -> bool:
    """Whether the job gets this module from its Python or its packages."""
    path = Path(getattr(module, "__file__", None) or _STANDARD_LIBRARY)
    if path.is_relative_to(_STANDARD_LIBRARY) or not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return True
    # `pip install --target` uses any folder, and lists the files that it has put there.
    depth = module.__name__.count(".") + (path.stem == "__init__")
    with suppress(OSError, IndexError):
        folder = path.parents[depth]
        entry = f"\n{path.relative_to(folder).as_posix()},".encode()
        return any(entry in b"\n" + record.read_bytes() for record in folder.glob("*.dist-info/RECORD"))
    return False


def _paths_of(modules: Sequence[ModuleType], rules: SelectionRules) -> dict[str, Path]:
    """The files that are sent, by their names in the job's folder."""
    paths: dict[str, Path] = {}
    left_out: list[LeftOut] = []
    for module in modules:
        for root, name in _roots_of(module):
            selection = select_files(root, rules, name)
            paths |= {file.name: root.joinpath(*file.name.split("/")[1:]) for file in selection.sent}
            left_out += selection.left_out
    _require_imported_sent(left_out, paths)
    FileSelection((), tuple(left_out)).report("The option `include` sends them")
    return paths


def _roots_of(module: ModuleType) -> list[tuple[Path, str]]:
    if hasattr(module, "__path__"):
        return [(Path(folder), module.__name__) for folder in reversed(list(module.__path__))]
    if (path := Path(getattr(module, "__file__", None) or "")).suffix == ".py":
        return [(path, f"{module.__name__}.py")]
    raise wrong("modules", _EXPECTED, module)


def _require_imported_sent(left_out: Sequence[LeftOut], sent: Container[str]) -> None:
    """A package can treat a module as optional, so the job would silently compute without it."""
    for entry in left_out:
        name = entry.name.removesuffix("/").partition(".")[0]
        is_module = entry.name.endswith(("/", *all_suffixes())) and name.replace("/", ".") in sys.modules
        if is_module and not any(file in sent for file in (f"{name}.py", f"{name}/__init__.py")):
            raise RefusedError(
                Reason.BUNDLE,
                f"you have imported {entry.name}, but it would not be sent: {entry.reason}",
                next_step=f"If it may leave this machine, pass include=[{entry.name!r}], and do not exclude it.",
            )


def _require_same_code(module: ModuleType, path: Path, source: bytes) -> None:
    if type(module.__loader__) is not SourceFileLoader:  # other loaders, such as pytest's, rewrite the code
        return
    with suppress(SyntaxError):
        is_sent = read_bytes(path, f"the module {module.__name__}", _MAX_FILE) == source
        written: dict[str, list[object]] = {}
        for code in _codes_in(compile(source, path, "exec", dont_inherit=True)):
            written.setdefault(code.co_qualname, []).append(_behaviour(code))
        running = [code for code in _running_codes(module) if code.co_qualname in written]
        if is_sent and all(_behaviour(code) in written[code.co_qualname] for code in running):
            return
        if not is_sent:
            raise StateError(
                Reason.STATE,
                f"the module {module.__name__} was edited after this executor was created. Its jobs have the old code",
                next_step="Create a new executor.",
            )
    raise StateError(
        Reason.STATE,
        f"the module {module.__name__} was edited after it was imported, so a job would run other code than you do",
        next_step=f"Call importlib.reload({module.__name__}) or restart Python, and create any executor again.",
    )


def _running_codes(module: ModuleType) -> Iterator[CodeType]:
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    for holder in (module, *classes):
        for value in list(vars(holder).values()):
            function = inspect.unwrap(value) if inspect.isfunction(value) else None
            if inspect.isfunction(function) and function.__code__.co_filename == module.__file__:
                yield function.__code__


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    for constant in filter(inspect.iscode, code.co_consts):
        yield constant
        yield from _codes_in(constant)


def _behaviour(code: CodeType) -> object:
    """The code without its line numbers."""
    constants = [_behaviour(constant) if inspect.iscode(constant) else constant for constant in code.co_consts]
    return code.co_code, code.co_names, constants
