"""The options and the folder of a job that calls Python functions."""

from __future__ import annotations

import asyncio
import inspect
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

import cloudpickle

from keyquorum.aio import AsyncClient
from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.profile import Profile
from keyquorum.jobs.folders.selection.select import SelectionRules, including_all
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.submit import resources_of
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum_core.job.manifest import Resources

Packages = str | Sequence[str] | os.PathLike[str]
"""Lines of a requirements.txt, or the ``Path`` of a requirements file, a lock file or a folder of wheels."""
_PROGRAM: Final = (
    *("__init__.py", "program.py", "relay.py", "serving.py", "spawned.py"),
    *("cuda_errors.py", "variables.py", "versions.py", "writer.py", "writer_libraries.py"),
    *(f"inherited/{path.name}" for path in sorted(Path(__file__).with_name("inherited").glob("*.py"))),
)
_RESOURCES: Final = frozenset(each.name for each in fields(Resources))
_OPTIONS: Final = frozenset(inspect.signature(AsyncClient.submit).parameters) - {
    "self",
    "folder",
    "entrypoint",
    "packages",
    "own_packages",
}


@dataclass(frozen=True, slots=True)
class FunctionJob:
    """``options`` are arguments of ``submit``."""

    packages: Sequence[str] | os.PathLike[str]
    allow_pickle: bool
    options: dict[str, Any]

    @staticmethod
    def read(
        caller: str, packages: Packages, allow_pickle: bool, given: Mapping[str, Any], defaults: Resources
    ) -> FunctionJob:
        """``given`` can also have the members of :class:`Resources`. Raises :class:`MalformedError`."""
        if unknown := sorted(set(given) - _OPTIONS - _RESOURCES):
            raise wrong(f"option of {caller}", ", ".join(sorted(_OPTIONS | _RESOURCES)), unknown[0])
        options = {name: value for name, value in given.items() if name in _OPTIONS}
        members = {name: value for name, value in given.items() if name in _RESOURCES}
        options["resources"] = resources_of(members, resources_of(given.get("resources"), defaults) or defaults)
        return FunctionJob([packages] if isinstance(packages, str) else packages, allow_pickle, options)

    @property
    def variables(self) -> dict[str, str | None]:
        """The environment variables that the options give the job. SECRET. None stands for the path of a secret."""
        given = JobSettings().amended({name: self.options.get(name) for name in ("env", "secrets")})
        secrets = {
            name: os.getenv(source) if isinstance(source, str) else None for name, source in given.secrets.items()
        }
        return {**given.options.env, **secrets}

    def selection(self, profile: Profile) -> SelectionRules:
        """The rules for the files of ``modules``."""
        given = JobSettings().amended({name: self.options.get(name) for name in ("include", "exclude")})
        return SelectionRules(include=given.include, exclude=given.exclude, own_keys=ProfileKeys.of(profile))

    async def submit(
        self, client: AsyncClient, files: Mapping[str, bytes], entrypoint: Sequence[str], name: str, **more: Any
    ) -> SubmittedJob:
        """Submit ``files`` with cloudpickle and the packages. ``name`` counts unless the options have one."""
        options = {"classification": os.environ.get("KEYQUORUM_CLASSIFICATION"), **self.options, **more}
        if not options["classification"]:
            raise wrong("classification", "an argument, or KEYQUORUM_CLASSIFICATION", None)
        options["key"] = options.get("key") or os.environ.get("KEYQUORUM_KEY") or await _only_key(client)
        options.setdefault("name", name)
        # The files of `modules` are selected already, and the caller has chosen the call's arguments.
        options |= {"include": including_all(files), "exclude": None}
        options["own_packages"] = False  # a project's modules are among these files
        with tempfile.TemporaryDirectory(prefix="keyquorum-function-") as temporary:
            folder = Path(temporary)
            await asyncio.to_thread(_write, folder, files)
            if isinstance(self.packages, os.PathLike):
                options["packages"] = self.packages
            elif self.packages:
                options["packages"] = folder / "requirements.txt"
                options["packages"].write_text("\n".join(self.packages), "utf-8")
            return await client.submit(folder, entrypoint=entrypoint, **options)


def program_files() -> dict[str, bytes]:
    """The package ``keyquorum_calls``, which runs the calls inside a job."""
    return {f"keyquorum_calls/{name}": (Path(__file__).parent / name).read_bytes() for name in _PROGRAM}


def _write(folder: Path, files: Mapping[str, bytes]) -> None:
    library = Path(cloudpickle.__file__).parent.glob("*.py")  # both sides need the same version
    for name, data in {**files, **{f"cloudpickle/{file.name}": file.read_bytes() for file in library}}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


async def _only_key(client: AsyncClient) -> str:
    names = [each.key_id for each in await client.keys()]
    if len(names) != 1:
        raise wrong("key", f"an argument, or KEYQUORUM_KEY: one of {', '.join(names[:20])}", None)
    return names[0]
