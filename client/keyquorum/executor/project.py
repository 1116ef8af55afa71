"""The caller's own modules and packages, which a job gets as files.

Rule: the job runs the code that the caller has imported. If the files say something else, the call is refused.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from keyquorum.cluster.arguments import wrong
from keyquorum.executor.inherited.environment import names_read_by
from keyquorum.executor.inherited.module_state import InitialValues
from keyquorum_core.errors import Reason, StateError
from keyquorum_runtime.disk.files import read_bytes

_MAX_FILE: Final = 256 << 20
_STANDARD_LIBRARY: Final = Path(sysconfig.get_path("stdlib"))
_IMMUTABLE: Final = (type(None), int, float, complex, str, bytes, tuple, frozenset)
_EXPECTED: Final = "a list of imported top-level modules or packages with Python files"
_initial_values = functools.lru_cache(maxsize=256)(InitialValues)


class Project:
    """The files of ``modules``, as they are now. Raises :class:`MalformedError`."""

    def __init__(self, modules: object = ()) -> None:
        modules = check_modules(modules)
        paths = {name: path for module in modules for name, path in _paths_of(module)}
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
        self._checked: dict[str, tuple[object, InitialValues]] = {}
        """For each imported module: its spec, which a reload replaces, and the literal values in its file."""
        self._changed: dict[tuple[Any, str], None] = {}
        self.environment: set[str] = set()
        """The environment variables that the imported modules read."""

    def is_missing(self, name: str | None) -> bool:
        """Whether a job cannot import this module, so that its functions travel with their code."""
        module = sys.modules.get(name or "")
        if name == "__main__" or module is None:
            return True
        return not is_installed(module) and module.__name__.partition(".")[0] not in self.names

    def changed_variables(self) -> list[tuple[Any, str]]:
        """The variables that the caller has changed since their import, each with its module or class.

        Raises :class:`StateError` if an imported module has other code than its file, or if a data file has changed."""
        self._require_same_data()
        for name, (path, source) in self._sources.items():
            if (module := sys.modules.get(name)) is None:
                continue
            if name not in self._checked or self._checked[name][0] is not module.__spec__:
                _require_same_code(module, path, source)
                self._checked[name] = module.__spec__, _initial_values(source)
                self.environment |= names_read_by(compile(source, path, "exec", dont_inherit=True))
            for holder, variable in self._checked[name][1].changed_in(module, self._changed):
                self._changed[holder, variable] = None
                self._changed |= dict.fromkeys(self._aliases_of(vars(holder)[variable]))
        return list(self._changed)

    def _aliases_of(self, value: object) -> Iterator[tuple[ModuleType, str]]:
        """After ``from config import OPTIONS``, the importing module has to get the changed object too."""
        if isinstance(value, _IMMUTABLE):
            return
        for module in filter(None, map(sys.modules.get, self._sources)):
            yield from ((module, name) for name, other in list(vars(module).items()) if other is value)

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


def _paths_of(module: ModuleType) -> Iterator[tuple[str, Path]]:
    """As in a job's folder, hidden files such as ``.env`` stay at home."""
    if hasattr(module, "__path__"):
        for folder in reversed(list(module.__path__)):
            yield from _paths_in(Path(folder), module.__name__, ())
    elif (path := Path(getattr(module, "__file__", None) or "")).suffix == ".py":
        yield f"{module.__name__}.py", path
    else:
        raise wrong("modules", _EXPECTED, module)


def _paths_in(folder: Path, prefix: str, parents: tuple[Path, ...]) -> Iterator[tuple[str, Path]]:
    if folder.resolve() in parents:  # a link to a folder above
        return
    for path in sorted(folder.glob("[!.]*")):
        if path.is_file():
            yield f"{prefix}/{path.name}", path
        elif path.is_dir() and path.name != "__pycache__":
            yield from _paths_in(path, f"{prefix}/{path.name}", (*parents, folder.resolve()))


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
