"""Describes the public interfaces as plain data: Python names, commands, metrics and the wire protocol.

``python -m tests.support.processes.interfaces`` prints the description as JSON. That of release 0.5 is stored in
``tests/data``, and :func:`broken` lists what was removed or changed since. Additions are allowed.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import inspect
import json
import pkgutil
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

__all__ = ["broken", "describe"]

MODULES = (
    "keyquorum",
    "keyquorum.aio",
    "keyquorum.prepare",
    "keyquorum_core.derivation",
    "keyquorum_core.errors",
    "keyquorum_core.quorum",
    "keyquorum_gpu_worker",
)
MADE_BY_CALLERS = ("AsyncClient", "Client", "KeyPolicy", "Progress", "Resources")
COMMANDS = ("keyquorum", "keyquorum_custodian", "keyquorum_coordinator", "keyquorum_gpu_worker", "keyquorum_admission")
_REQUIRED, _OPTIONAL = "required", "optional"
Description = dict[str, Any]


def describe() -> Description:
    """Return all interfaces, by kind and then by qualified name."""
    return {
        "python": dict(sorted(item for module in MODULES for item in _module(importlib.import_module(module)))),
        "commands": dict(sorted(item for name in COMMANDS for item in _program(name))),
        "metrics": dict(sorted(_metrics())),
        "wire": dict(sorted(item for name in _protos() for item in _wire(name))),
    }


def broken(old: Description, new: Description) -> list[str]:
    """What programs written for ``old`` would miss in ``new``, one line each."""
    found = []
    for kind, items in old.items():
        for name, item in items.items():
            if name not in new[kind]:
                found.append(f"{kind}: {name} is gone")
            elif kind in ("python", "commands") and isinstance(item, dict):
                found += [f"{kind}: {name}: {each}" for each in _parameters(item, new[kind][name])]
            elif item != new[kind][name]:
                found.append(f"{kind}: {name} was {item}, and is {new[kind][name]}")
    return found


def _parameters(old: dict[str, Any], new: object) -> Iterator[str]:
    """Calls and command lines stay valid when no parameter is gone, moved or newly required."""
    if not isinstance(new, dict):
        yield f"takes no parameters any more, but is {new}"
        return
    for name, what in old.items():
        if name not in new:
            yield f"{name} is gone"
        elif what[1:2] == ["once"] and new[name] == [what[0], "repeated", *what[2:]]:
            continue  # one value is still accepted
        elif new[name] != what and (new[name][:-1], new[name][-1]) != (what[:-1], _OPTIONAL):
            yield f"{name} was {what}, and is {new[name]}"
    yield from (f"{name} is new and required" for name in new.keys() - old.keys() if new[name][-1] == _REQUIRED)


# -- Python ------------------------------------------------------------------------------------------------------------


def _module(module: Any) -> Iterator[tuple[str, object]]:
    for name in module.__all__:
        yield from _value(f"{module.__name__}.{name}", getattr(module, name))


def _value(where: str, value: Any) -> Iterator[tuple[str, object]]:
    if inspect.isclass(value):
        yield where, "class"
        if issubclass(value, enum.Enum):
            yield from ((f"{where}.{member.name}", str(member.value)) for member in value)
            return
        if issubclass(value, Exception):
            yield f"{where}()", _signature(value)
        if value.__name__ in MADE_BY_CALLERS:
            yield f"{where}()", _signature(value)
        if dataclasses.is_dataclass(value):
            yield from ((f"{where}.{field.name}", "attribute") for field in dataclasses.fields(value))
        for name, member in inspect.getmembers(value):
            if name.startswith("_") or name in getattr(value, "__slots__", ()) or not hasattr(value, "__module__"):
                continue
            if inspect.isfunction(member) or inspect.ismethod(member):
                yield f"{where}.{name}", _signature(member)
            elif isinstance(inspect.getattr_static(value, name), property):
                yield f"{where}.{name}", "attribute"
    elif inspect.isfunction(value):
        yield where, _signature(value)
    else:
        yield where, "module" if inspect.ismodule(value) else "value"


def _signature(call: Any) -> dict[str, tuple[str, str]]:
    """Return for each parameter its kind, its position if it is positional, and whether it is required."""
    out = {}
    parameters = [each for each in inspect.signature(call).parameters.values() if each.name != "self"]
    for place, each in enumerate(parameters):
        positional = each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
        must = each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        out[each.name] = (
            f"{each.kind.name} {place}" if positional else each.kind.name,
            _REQUIRED if must else _OPTIONAL,
        )
    return out


# -- commands ----------------------------------------------------------------------------------------------------------


def _program(package: str) -> Iterator[tuple[str, object]]:
    import typer.main

    cli = importlib.import_module(f"{package}.cli")
    name = {"keyquorum_gpu_worker": "keyquorum-worker"}.get(package, package.replace("_", "-"))
    yield from _command(name, typer.main.get_command(cli.build() if package == "keyquorum" else cli.app))


def _command(where: str, command: Any) -> Iterator[tuple[str, object]]:
    yield where, {name: what for parameter in command.params for name, what in _parameter(parameter)}
    for name, below in getattr(command, "commands", {}).items():
        yield from _command(f"{where} {name}", below)


def _parameter(parameter: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
    many = "repeated" if parameter.multiple or parameter.nargs != 1 else "once"
    must = _REQUIRED if parameter.required else _OPTIONAL
    if parameter.param_type_name == "argument":
        yield parameter.name, ("argument", many, must)
        return
    for option in (*parameter.opts, *parameter.secondary_opts):
        # One spelling of a required option is enough. The oldest one comes last.
        needed = must if option == parameter.opts[-1] else _OPTIONAL
        yield option, ("flag" if parameter.is_flag else "option", many, needed)


# -- metrics and wire --------------------------------------------------------------------------------------------------


def _metrics() -> Iterator[tuple[str, object]]:
    from keyquorum_admission.metrics import AdmissionMetrics
    from keyquorum_coordinator.metrics import CoordinatorMetrics
    from keyquorum_custodian.metrics import CustodianMetrics

    coordinator = CoordinatorMetrics()
    coordinator.track(SimpleNamespace(links={}), dict)  # type: ignore[arg-type]
    coordinator.track_drills(
        lambda: {"full": SimpleNamespace(last_passed=1, passed=True, detect_ms=1, recover_ms=1, duration_ms=1)}, float
    )
    for metrics in (CustodianMetrics("ch-1", "CH"), coordinator, AdmissionMetrics()):
        for collector in tuple(metrics.registry._collector_to_names):
            for metric in (*collector.describe(), *collector.collect()):
                labels = getattr(collector, "_labelnames", None) or {
                    name for each in metric.samples for name in each.labels
                }
                yield metric.name, [metric.type, sorted({*labels} - {"le"})]


def _protos() -> list[str]:
    modules = pkgutil.iter_modules(importlib.import_module("keyquorum_protos.v1").__path__)
    return [each.name.removesuffix("_pb2") for each in modules if each.name.endswith("_pb2")]


def _wire(name: str) -> Iterator[tuple[str, object]]:
    file = importlib.import_module(f"keyquorum_protos.v1.{name}_pb2").DESCRIPTOR
    for message in file.message_types_by_name.values():
        yield from _message(message)
    for kind in file.enum_types_by_name.values():
        yield from ((f"{kind.full_name} {value.number}", value.name) for value in kind.values)
    for service in file.services_by_name.values():
        for method in service.methods:
            streams = [method.client_streaming, method.server_streaming]
            yield f"{service.full_name}/{method.name}", [method.input_type.name, method.output_type.name, *streams]


def _message(message: Any) -> Iterator[tuple[str, object]]:
    for field in message.fields:
        kind = field.message_type.full_name if field.message_type is not None else field.type
        yield f"{message.full_name} {field.number}", [field.name, kind, bool(field.is_repeated)]
    for inner in message.nested_types:
        yield from _message(inner)


def _lines(description: Description) -> str:
    """As JSON with one line for each item, so that a difference can be read."""
    kinds = []
    for kind, items in description.items():
        lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(item)}" for name, item in items.items())
        kinds.append(f" {json.dumps(kind)}: {{\n{lines}\n }}")
    return "{\n" + ",\n".join(kinds) + "\n}"


if __name__ == "__main__":
    print(_lines(describe()))
