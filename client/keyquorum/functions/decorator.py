"""Turns a Python function into a job, and its return value into the result."""

from __future__ import annotations

import functools
import inspect
import io
import operator
import os
import pickle
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Generic, ParamSpec, TypeVar, cast

import cloudpickle

from keyquorum.cluster.arguments import Duration, JobId, wrong
from keyquorum.functions import program
from keyquorum.functions.values import read_value
from keyquorum.jobs.outcomes.results import JobFailedError
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum.sync import Client, connect
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, printable
from keyquorum_core.job.manifest import Resources

__all__ = ["JobFunction", "job"]

P = ParamSpec("P")
R = TypeVar("R")
_RESOURCES = frozenset(each.name for each in fields(Resources))
_OPTIONS = frozenset(inspect.signature(Client.submit).parameters) - {"self", "folder", "entrypoint", "resources"}
_pickling = threading.Lock()  # cloudpickle has one list of modules for the whole process


@dataclass(frozen=True, slots=True)
class _Settings:
    client: Client | None
    packages: Sequence[str]
    allow_pickle: bool
    options: dict[str, Any]


def job(
    *, client: Client | None = None, packages: str | Sequence[str] = (), allow_pickle: bool = False, **options: Any
) -> Callable[[Callable[P, R]], JobFunction[P, R]]:
    """A decorator that runs each call of a function as a job.

    ``options`` are the arguments of :meth:`Client.submit`, and the members of :class:`Resources`. ``key`` defaults to
    ``KEYQUORUM_KEY`` or to the cluster's only key, ``classification`` to ``KEYQUORUM_CLASSIFICATION``. ``packages`` are
    lines of a requirements.txt. Without ``client``, each call connects with the default profile.

    The arguments are sent encrypted, and so is everything that the function uses from its own module. The return value
    must be plain data or NumPy arrays, unless ``allow_pickle`` is set.
    """
    if unknown := sorted(set(options) - _OPTIONS - _RESOURCES):
        raise wrong("option of keyquorum.job", ", ".join(sorted(_OPTIONS | _RESOURCES)), unknown[0])
    options["resources"] = {name: options.pop(name) for name in _RESOURCES & set(options)}
    settings = _Settings(client, [packages] if isinstance(packages, str) else packages, allow_pickle, options)
    return lambda function: JobFunction(function, settings)


class JobFunction(Generic[P, R]):
    """A function that runs on a worker. ``local`` is the original function."""

    def __init__(self, function: Callable[P, R], settings: _Settings) -> None:
        functools.update_wrapper(self, function)
        self.local = function
        self._settings = settings

    def __call__(self, /, *arguments: P.args, **keywords: P.kwargs) -> R:
        """Submit the call, and wait for its value. Raises the errors of :meth:`submit` and :meth:`result`."""
        with self._connected() as client:
            return self._result(client, self._submit(client, arguments, keywords), None)

    def submit(self, /, *arguments: P.args, **keywords: P.kwargs) -> SubmittedJob:
        """Submit the call without waiting. Raises the errors of :meth:`Client.submit`."""
        with self._connected() as client:
            return self._submit(client, arguments, keywords)

    def result(self, job: JobId, *, timeout: Duration | None = None) -> R:
        """Wait for a call's value. If the function raised an exception, :class:`JobFailedError` shows the traceback."""
        with self._connected() as client:
            return self._result(client, job, timeout)

    def __reduce__(self) -> str:
        """Other processes import it by name, like a function."""
        return self.local.__qualname__

    def _connected(self) -> AbstractContextManager[Client]:
        return connect() if self._settings.client is None else nullcontext(self._settings.client)

    def _submit(self, client: Client, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> SubmittedJob:
        inspect.signature(self.local).bind(*arguments, **keywords)
        options = {"classification": os.environ.get("KEYQUORUM_CLASSIFICATION"), **self._settings.options}
        if not options["classification"]:
            raise wrong("classification", "an argument of keyquorum.job, or KEYQUORUM_CLASSIFICATION", None)
        options["key"] = options.get("key") or os.environ.get("KEYQUORUM_KEY") or _only_key(client)
        with tempfile.TemporaryDirectory(prefix="keyquorum-function-") as name:
            folder = Path(name)
            (folder / program.CALL).write_bytes(self._pickled(arguments, keywords))
            shutil.copyfile(program.__file__, folder / "program.py")
            (folder / "cloudpickle").mkdir()
            for file in Path(cloudpickle.__file__).parent.glob("*.py"):  # both sides need the same version
                shutil.copyfile(file, folder / "cloudpickle" / file.name)
            if self._settings.packages:
                (folder / "requirements.txt").write_text("\n".join(self._settings.packages), "utf-8")
            return client.submit(folder, entrypoint=("python", "program.py", program.PYTHON), **options)

    def _pickled(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> bytes:
        module = sys.modules.get(self.local.__module__) if inspect.isfunction(self.local) else None
        with _pickling, ExitStack() as stack:
            if module is not None and module.__name__ not in cloudpickle.list_registry_pickle_by_value():
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
            try:
                file = io.BytesIO()
                _CallPickler(file).dump((self.local, arguments, keywords))
                # The coordinator could test guesses of the arguments against the file's digest in the manifest.
                file.write(os.urandom(32))  # readers ignore the bytes after a pickle
                return file.getvalue()
            except (pickle.PicklingError, TypeError) as error:
                raise MalformedError(
                    Reason.MALFORMED,
                    "an argument or a global variable of the function cannot be sent to a worker",
                    actual=str(error)[:200],
                    next_step="Create files, locks and connections inside the function.",
                ) from None

    def _result(self, client: Client, job: JobId, timeout: Duration | None) -> R:
        try:
            result = client.result(job, timeout=timeout)
        except JobFailedError as error:
            error.add_note(printable(error.result.log[-4096:].decode("utf-8", "replace")))
            raise
        with result:
            if program.VALUE not in result.files:
                raise StateError(Reason.NOT_FOUND, f"job {result.job_id} ended without a return value")
            try:
                return cast(R, read_value(result.files[program.VALUE], allow_pickle=self._settings.allow_pickle))
            except KeyquorumError as error:
                error.details["job"] = result.job_id
                error.add_note(f"The job is {result.job_id}.")
                raise


class _CallPickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> Any:
        """Inside the job, a decorated function is the original one. A client and its keys are never sent."""
        if isinstance(value, JobFunction):
            return operator.getitem, ([value.local], 0)
        if isinstance(value, Client):
            raise pickle.PicklingError("a keyquorum client")
        return super().reducer_override(value)


def _only_key(client: Client) -> str:
    records = client.keys()
    names = [each.key_id for each in records]
    if len(names) != 1:
        raise wrong("key", f"an argument of keyquorum.job, or KEYQUORUM_KEY: one of {', '.join(names[:20])}", None)
    return names[0]
