"""Decides which code travels with a call: that of the caller's script, and of the function's own module."""

from __future__ import annotations

import dis
import functools
import importlib
import inspect
import operator
import pickle
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from types import CodeType, ModuleType
from typing import Any

import cloudpickle

from keyquorum._sync_methods import SyncMethods
from keyquorum.aio import AsyncClient
from keyquorum.executor.inherited.module_variables import shared_name
from keyquorum.executor.project import is_installed
from keyquorum.executor.values import SENT_CLASSES
from keyquorum.executor.writer import CodePickler
from keyquorum_core.errors import MalformedError, Reason

_pickling = threading.RLock()  # cloudpickle has one list of modules for the whole process


class RunsAsJob:
    """A decorated function. Inside a job, it is the original one."""

    local: Callable[..., Any]


class CallPickler(CodePickler):
    def reducer_override(self, value: object) -> Any:
        if isinstance(value, RunsAsJob):
            return operator.getitem, ([value.local], 0)
        if isinstance(value, SyncMethods | AsyncClient):
            raise pickle.PicklingError("a keyquorum client")
        if name := shared_name(value):
            return getattr, (sys.modules[name[0]], name[1])
        # cloudpickle knows only plain modules, but `torch.backends.cudnn` and lazy packages have classes of their own.
        if isinstance(value, ModuleType) and type(value) is not ModuleType and sys.modules.get(value.__name__) is value:
            return importlib.import_module, (value.__name__,)
        reduced = super().reducer_override(value)
        if isinstance(value, type) and reduced is not NotImplemented:
            SENT_CLASSES.add(value)
        return reduced


@contextmanager
def pickling(functions: Collection[Callable[..., Any]], shipped: Collection[str]) -> Iterator[None]:
    """In this block, the modules of ``functions`` are pickled with their code, unless a job can import them.

    ``shipped`` are the top-level modules that the job has as files. Raises :class:`MalformedError`."""
    with _pickling, ExitStack() as stack:
        for function in functions:
            inner = inner_function(function)
            module = sys.modules.get(getattr(inner, "__module__", None) or "")
            if module is None or is_sent_by_value(module.__name__):
                continue
            is_importable = is_installed(module) or module.__name__.partition(".")[0] in shipped
            # A module that decorates its function imports keyquorum, which a job need not have.
            given: object = function
            is_decorated = isinstance(given, RunsAsJob) and inspect.isfunction(inner)
            if not is_importable or (is_decorated and vars(module).get(inner.__name__) is not inner):
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
        try:
            yield
        except (pickle.PicklingError, TypeError) as error:
            raise MalformedError(
                Reason.MALFORMED,
                "an argument or a global variable of the function cannot be sent to a worker",
                actual=str(error)[:200],
                next_step="Create files, locks and connections inside the function, or import them from one of"
                " your `modules`.",
            ) from None


def is_sent_by_value(module: str) -> bool:
    return module == "__main__" or module in cloudpickle.list_registry_pickle_by_value()


def inner_function(function: Any) -> Any:
    """The function behind a partial or a decorated one."""
    while isinstance(function, functools.partial | RunsAsJob):
        function = function.func if isinstance(function, functools.partial) else function.local
    return function


@functools.lru_cache(maxsize=1024)
def global_names(code: CodeType) -> frozenset[str]:
    """The global variables that the code names. Their values are sent with its function."""
    own = {step.argval for step in dis.get_instructions(code) if step.opname.endswith(("_GLOBAL", "LOAD_NAME"))}
    return frozenset(own).union(*map(global_names, filter(inspect.iscode, code.co_consts)))
