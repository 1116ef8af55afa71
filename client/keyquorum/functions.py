"""Turns a Python function into a job, and its return value into the result."""

from __future__ import annotations

import asyncio
import functools
import importlib
import inspect
import io
import os
import pickle
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from types import ModuleType
from typing import Any, cast

import cloudpickle

from keyquorum.aio import AsyncClient
from keyquorum.cluster.arguments import Duration, JobId
from keyquorum.executor import program
from keyquorum.executor.call_digest import call_digest
from keyquorum.executor.function_job import FunctionJob, Packages, program_files
from keyquorum.executor.pickling import RunsAsJob
from keyquorum.executor.project import Project, check_modules, check_per_machine
from keyquorum.executor.results.failures import explain, refusal
from keyquorum.executor.results.printed import Printer, shows_output
from keyquorum.executor.samples import DrawnSamples
from keyquorum.executor.snapshots import ValueSnapshots
from keyquorum.executor.values import read_error, read_value, with_source_lines
from keyquorum.executor.versions import note_differences
from keyquorum.jobs.idempotency import CallKey, check_key
from keyquorum.jobs.outcomes.diagnosis import last_text
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum.jobs.submitted import SubmittedJob
from keyquorum.sync import Client, connect
from keyquorum_core.errors import KeyquorumError, Reason, StateError, printable
from keyquorum_core.job.job_name import MAX_NAME
from keyquorum_core.job.manifest import Resources

_SAMPLES = DrawnSamples()


@dataclass(frozen=True, slots=True)
class _Settings:
    client: Client | None
    job: FunctionJob
    modules: tuple[str, ...] = ()
    """Their names, because a module cannot be pickled."""
    show_output: bool | None = None
    per_machine: tuple[str, ...] = ()


def job[**P, R](
    *,
    client: Client | None = None,
    packages: Packages = (),
    modules: Sequence[ModuleType] = (),
    per_machine: Sequence[str] = (),
    allow_pickle: bool = False,
    show_output: bool | None = None,
    **options: Any,
) -> Callable[[Callable[P, R]], JobFunction[P, R]]:
    """A decorator that runs each call of a function as a job.

    ``options`` are the arguments of :meth:`Client.submit` and the fields of :class:`Resources`. ``key`` defaults to
    ``KEYQUORUM_KEY`` or to the cluster's only key, ``classification`` to ``KEYQUORUM_CLASSIFICATION``, and ``name`` to
    the function's name. ``packages`` are lines of a requirements.txt, or the ``Path`` of a requirements file, a lock
    file or a folder of wheels. Without ``client``, each call connects with the default profile.

    ``modules`` are your own imported modules or packages. The job receives their files, including a package's data
    files, and your values of their variables. ``per_machine`` names the variables and modules for which the job keeps
    its own values, such as ``["DEVICE"]``, and the environment variables that it should run without. By default, a
    call's output appears in a terminal or notebook, and ``show_output`` overrides that. Hidden files and
    those that Git ignores are sent only if the option ``include`` matches them.

    The arguments are sent encrypted, as is everything that the function uses from its own module. Unless
    ``allow_pickle`` is set, the return value must be plain data, such as arrays, tensors, data frames or dataclasses.
    """
    shows_output(show_output)
    function_job = FunctionJob.read("keyquorum.job", packages, allow_pickle, options, Resources())
    names = tuple(module.__name__ for module in check_modules(modules))
    settings = _Settings(client, function_job, names, show_output, tuple(check_per_machine(per_machine)))
    return lambda function: JobFunction(function, settings)


class JobFunction[**P, R](RunsAsJob):
    """A function that runs on a worker. ``local`` is the original function."""

    def __init__(self, function: Callable[P, R], settings: _Settings) -> None:
        functools.update_wrapper(self, function)
        self.local: Callable[P, R] = function
        self._settings = settings

    def __call__(self, /, *arguments: P.args, **keywords: P.kwargs) -> R:
        """Submit the call, and wait for its value. Raises the errors of :meth:`submit` and :meth:`result`.

        Ctrl-C cancels the job. So does any other interruption, unless a retry can find the job by its idempotency key.
        """
        with self._connected() as client:
            job = self._submit(client, arguments, keywords)
            is_retried = bool(self._settings.job.options.get("idempotency_key"))
            try:
                with nullcontext() if is_retried else client._guarding([job.id]):
                    if shows_output(self._settings.show_output):
                        client._run(_show_log(client._async, job))
                    return self._result(client, job, None)
            except KeyquorumError as error:
                error.details.setdefault("job", job.id)
                raise
            except BaseException as cause:
                if is_retried and not isinstance(cause, KeyboardInterrupt):
                    raise
                with client.cancel_on_error(job):
                    raise

    def with_options(self, **options: Any) -> JobFunction[P, R]:
        """Return the same function with additional arguments of :func:`job`, such as an ``idempotency_key`` for one
        call."""
        settings = self._settings.job
        present = {
            "client": self._settings.client,
            "packages": settings.packages,
            "modules": self._modules(),
            "per_machine": self._settings.per_machine,
            "allow_pickle": settings.allow_pickle,
            "show_output": self._settings.show_output,
        }
        return job(**{**present, **settings.options, **options})(self.local)

    def submit(self, /, *arguments: P.args, **keywords: P.kwargs) -> SubmittedJob:
        """Submit the call without waiting. Raises the errors of :meth:`Client.submit`."""
        with self._connected() as client:
            return self._submit(client, arguments, keywords)

    def result(self, job: JobId, *, timeout: Duration | None = None) -> R:
        """Wait for a call, and return its value.

        If the function raised an exception, this raises :class:`JobFailedError` with that exception as its cause.
        """
        with self._connected() as client:
            return self._result(client, job, timeout)

    def __reduce__(self) -> str | tuple[object, ...]:
        """Other processes import it by name if they can. That of a script or a notebook travels with its code."""
        name = getattr(self.local, "__qualname__", "")
        if self.__module__ != "__main__" and getattr(sys.modules.get(self.__module__), name, None) is self:
            return name
        file = io.BytesIO()
        _FunctionPickler(file).dump(self)
        return pickle.loads, (file.getvalue(),)

    def _modules(self) -> list[ModuleType]:
        return [importlib.import_module(name) for name in self._settings.modules]

    def _connected(self) -> AbstractContextManager[Client]:
        return connect() if self._settings.client is None else nullcontext(self._settings.client)

    def _submit(self, client: Client, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> SubmittedJob:
        inspect.signature(self.local).bind(*arguments, **keywords)
        rules = self._settings.job.selection(client.profile)
        project = Project(self._modules(), self._settings.per_machine, self._settings.job.variables, rules)
        snapshots = ValueSnapshots(project)
        pickled = snapshots.pickle(self, arguments, keywords)
        # The coordinator could test guesses of the arguments against the file's digest in the manifest.
        salt = os.urandom(32)  # readers ignore the bytes after a pickle
        call = pickle.dumps((pickled.content, {part.number: b"".join(part.pieces) for part in pickled.parts})) + salt
        files = {**project.files, program.CALL: call, **program_files()}
        settings, more = self._settings.job, {}
        if settings.options.get("idempotency_key") is not None:
            more["idempotency_key"] = key = CallKey(check_key(settings.options["idempotency_key"]))
            key.call = call_digest(self.local, arguments, keywords, snapshots.modules)
        entrypoint = "python", "-m", "keyquorum_calls.program", program.PYTHON
        return client._run(settings.submit(client._async, files, entrypoint, _name_of(self.local), **more))

    def _result(self, client: Client, job: JobId, timeout: Duration | None) -> R:
        try:
            result = client.result(job, timeout=timeout)
        except JobFailedError as error:
            if program.REFUSAL in error.result.files:
                raise refusal(error.result.files[program.REFUSAL]) from None
            explain(error)
            error.add_note(with_source_lines(printable(last_text(error.result.log, 4096))))
            _note_versions(error, error.result)
            if program.ERROR in error.result.files:
                raised = read_error(error.result.files[program.ERROR], allow_pickle=self._settings.job.allow_pickle)
                raise error from raised
            raise
        with result:
            if program.VALUE not in result.files:
                raise StateError(Reason.NOT_FOUND, f"job {result.job_id} ended without a return value")
            try:
                _SAMPLES.note(result.files.get(program.DRAWN, b"")[: 1 << 20], result.job_id)
                return cast(R, read_value(result.files[program.VALUE], allow_pickle=self._settings.job.allow_pickle))
            except KeyquorumError as error:
                error.details["job"] = result.job_id
                error.add_note(f"The job is {result.job_id}.")
                _note_versions(error, result)
                raise


def _note_versions(error: KeyquorumError, result: Result) -> None:
    note_differences(error, result.files.get(program.VERSIONS, b""))


async def _show_log(client: AsyncClient, job: SubmittedJob) -> None:
    """Returns when the job has ended. An error is left to the reading of the result."""

    async def follow() -> None:
        printer = Printer()
        async for piece in client.logs(job, follow=True):
            printer.show(piece)

    async with asyncio.TaskGroup() as tasks:
        for step in (follow(), client.wait(job)):  # the second one says why a job does not start
            tasks.create_task(_quietly(step))


async def _quietly(step: Awaitable[object]) -> None:
    with suppress(KeyquorumError):
        await step


class _FunctionPickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> Any:
        """The state follows the object, so that a function can refer to itself."""
        if isinstance(value, JobFunction):
            return JobFunction.__new__, (JobFunction,), vars(value)
        return super().reducer_override(value)


def _name_of(function: Callable[..., object]) -> str:
    name = getattr(function, "__qualname__", type(function).__name__).rpartition("<locals>.")[2]
    return printable(name).encode()[:MAX_NAME].decode(errors="ignore")
