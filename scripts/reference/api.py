"""The pages of the Python API: each public name with its signature, its members and its whole docstring."""

from __future__ import annotations

import ast
import dataclasses
import enum
import importlib
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from typing import Any

import keyquorum
from keyquorum.aio import AsyncClient
from scripts.reference.markdown import page, prose, summary, table

MODULES = ("keyquorum.inbox", "keyquorum.parquet", "keyquorum.prepare", "keyquorum_gpu_worker")
"""The public modules beside ``keyquorum``."""
_SOURCE = "the docstrings"
_CLIENTS = ("Client", "AsyncClient")
_WIDTH = 100
_INTRODUCTION = """\
Start with [the client library](../guides/owner/client.md). The names on these pages are the public API. All other \
modules can change with each release."""
_BOTH = """\
`keyquorum.connect` returns a `Client`. `keyquorum.aio.connect` returns an `AsyncClient`, which has the same methods \
for asyncio."""


def pages() -> dict[str, str]:
    exported = {name: getattr(keyquorum, name) for name in keyquorum.__all__ if name not in ("aio", "__version__")}
    functions: dict[str, Any] = {name: each for name, each in exported.items() if inspect.isfunction(each)}
    functions["aio.connect"] = keyquorum.aio.connect
    errors = {name: each for name, each in exported.items() if inspect.isclass(each) and issubclass(each, Exception)}
    types = {name: each for name, each in exported.items() if name not in {*functions, *errors, *_CLIENTS}}

    methods = dict(sorted(public_functions(keyquorum.Client).items()))
    rows = [(f"[`{name}`](#{name})", prose(summary(_docstring(each)))) for name, each in methods.items()]
    client = [
        _BOTH,
        prose(_docstring(keyquorum.Client)),
        *_attributes(keyquorum.Client),
        table(("method", "use"), rows),
    ]
    result = {
        "api/client.md": page("The client's methods", _SOURCE, [*client, *_all(methods, 2)]),
        "api/types.md": page("Classes", _SOURCE, ["Import each from `keyquorum`.", *_all(types, 2)]),
    }
    contents = [
        ("[The client's methods](api/client.md)", "Jobs, data, secrets, grants, services, keys and the status."),
        ("[Classes](api/types.md)", "What these methods take and return."),
    ]
    for name in MODULES:
        module = importlib.import_module(name)
        purpose, path = prose(summary(_docstring(module))), f"api/{name.rpartition('.')[2]}.md"
        result[path] = page(name, _SOURCE, [purpose, *_all({n: getattr(module, n) for n in module.__all__}, 2)])
        contents.append((f"[`{name}`]({path})", purpose))
    parts = [_INTRODUCTION, table(("page", "content"), contents)]
    parts += ["## Functions", *_all(functions, 3), "## Errors", *_all(errors, 3)]
    return result | {"api.md": page("Python API", _SOURCE, parts)}


def public_functions(kind: type) -> dict[str, Any]:
    """The functions behind the public methods and properties that keyquorum gives a class."""
    found: dict[str, Any] = {}
    for base in _own_classes(kind):
        for name, member in vars(base).items():
            function = next((getattr(member, a) for a in ("fget", "__func__", "func") if hasattr(member, a)), member)
            if inspect.isfunction(function) and not name.startswith("_"):
                found.setdefault(name, function)
    return found


def _own_classes(kind: type) -> list[type]:
    """The class and its bases. A base that is an error is described by itself."""
    bases = kind.__mro__[:1] if issubclass(kind, Exception) else kind.__mro__
    return [base for base in bases if base.__module__.startswith("keyquorum")]


def _docstring(value: object) -> str:
    return inspect.getdoc(value) or ""


def _all(values: dict[str, Any], level: int) -> Iterator[str]:
    for name, value in values.items():
        yield f"{'#' * level} {name}"
        if inspect.isclass(value):
            yield from _class(name, value, level)
        elif inspect.isfunction(value):
            yield from (f"```python\n{_signature(name, value)}\n```", prose(_docstring(value)))
        else:  # a name for a type
            yield f"`{re.sub(r'[a-z_.]+[.]', '', repr(value))}`"


def _class(name: str, kind: type, level: int) -> Iterator[str]:
    if issubclass(kind, Exception):
        yield f"A kind of `{kind.__mro__[1].__name__}`."
    if "__init__" in vars(kind) and not dataclasses.is_dataclass(kind):
        call = _signature(name, vars(kind)["__init__"]).removesuffix(" -> None").removeprefix("def ")
        yield f"```python\n{call}\n```"
    yield prose(_docstring(kind))
    if kind is keyquorum.Reason:
        yield "See [all reason codes](../reason-codes.md)."
    elif issubclass(kind, enum.Enum):
        yield "Its members are " + ", ".join(f"`{each.name}`" for each in kind) + "."
    else:
        yield from _attributes(kind)
    methods = {f"{name}.{n}": f for n, f in public_functions(kind).items() if not _is_property(kind, n)}
    yield from _all(methods, level + 1)


def _is_property(kind: type, name: str) -> bool:
    member = inspect.getattr_static(kind, name)
    return not (inspect.isfunction(member) or isinstance(member, classmethod | staticmethod))


def _attributes(kind: type) -> Iterator[str]:
    """The fields, the attributes that ``__init__`` sets, and the properties."""
    rows: dict[str, tuple[str, str]] = {}
    for base in reversed(_own_classes(kind)):
        body = ast.parse(textwrap.dedent(inspect.getsource(base))).body[0].body  # type: ignore[attr-defined]
        initial = [line for each in body if getattr(each, "name", "") == "__init__" for line in each.body]
        for lines, prefix in ((body, ""), (initial, "self.")):
            for line, following in itertools.zip_longest(lines, lines[1:]):
                text = (
                    getattr(getattr(following, "value", None), "value", "") if isinstance(following, ast.Expr) else ""
                )
                for name, annotation in _assigned(line, prefix):
                    rows[name] = (annotation, text if isinstance(text, str) else "")
    for name, function in public_functions(kind).items():
        if _is_property(kind, name):
            rows[name] = (str(inspect.signature(function).return_annotation), _docstring(function))
    shown = [(f"`{name}`", _type(annotation), prose(text)) for name, (annotation, text) in rows.items()]
    if any(text for _, _, text in shown):
        yield table(("attribute", "type", "meaning"), shown)
    else:
        yield table(("attribute", "type"), (row[:2] for row in shown))


def _assigned(line: ast.stmt, prefix: str) -> Iterator[tuple[str, str]]:
    """The public names that a statement sets, with their types."""
    if isinstance(line, ast.AnnAssign):
        annotation = line.annotation
        if isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) == "Annotated":
            annotation = annotation.slice.elts[0]  # type: ignore[attr-defined]
        targets, text = [ast.unparse(line.target)], ast.unparse(annotation)
    elif isinstance(line, ast.Assign) and prefix:
        targets, text = re.findall(r"[\w.]+", ast.unparse(line.targets[0])), ""
    else:
        return
    for target in targets:
        if re.fullmatch(rf"{prefix}[A-Za-z]\w*", target):
            yield target.removeprefix(prefix), text


def _type(annotation: str) -> str:
    """A table has no way to show ``|`` inside code."""
    return f"`{annotation.replace(' | ', ' or ')}`" if annotation else ""


def _signature(name: str, function: Any) -> str:
    """The parameters as the source has them, with the value of each constant that is a default."""
    # The synchronous client's methods call asynchronous ones, whose source has all but the return type.
    waits = function.__module__ == "keyquorum._sync_methods"
    written = getattr(AsyncClient, function.__name__) if waits else function
    node: Any = ast.parse(textwrap.dedent(inspect.getsource(written))).body[0]
    node.args.args = [each for each in node.args.args if each.arg not in ("self", "cls")]
    node.args.posonlyargs = [each for each in node.args.posonlyargs if each.arg != "self"]
    for defaults in (node.args.defaults, node.args.kw_defaults):
        for place, default in enumerate(defaults):
            value = inspect.unwrap(written).__globals__.get(getattr(default, "id", ""))
            if type(value) in (int, float, str):
                defaults[place] = ast.Constant(value)
    is_async = isinstance(node, ast.AsyncFunctionDef) and not waits
    start = f"{'async ' * is_async}def {name.rpartition('.')[2]}("
    end = f") -> {inspect.signature(function).return_annotation if waits else ast.unparse(node.returns)}"
    parameters = re.sub(r"(?<=[\w\]])=", " = ", ast.unparse(node.args))
    if len(start + parameters + end) <= _WIDTH:
        return start + parameters + end
    lines = re.split(r", (?=\*|\w+: )", parameters)
    return start + "\n" + "".join(f"    {line},\n" for line in lines) + end
