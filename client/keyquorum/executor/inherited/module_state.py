"""Finds the variables of the caller's ``modules`` that no longer have the values which their files give them.

A job imports these modules itself, so only such variables travel. A value that the import computes stays the job's own,
because it can depend on the machine, as a path or a device does.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Container, Iterator
from contextlib import suppress
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import cloudpickle

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_FILLING_METHODS: Final = ("add", "append", "extend", "insert", "setdefault")
_EMPTY: Final[tuple[object, ...]] = ([], {}, set())


class InitialValues:
    """The literal values in one file: of its variables, its classes' variables, and its objects' attributes."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        on_import = list(_own_nodes(tree))
        stores = Counter(node.id for node in on_import if isinstance(node, ast.Name) and _is_stored(node))
        assigned = {name: value for name, value in _assignments(tree.body) if stores[name] == 1}
        functions = _functions_by_use(tree, on_import)
        on_import += [node for function, runs_on_import in functions if runs_on_import for node in ast.walk(function)]
        updated = {
            ast.unparse(node.value) for node in on_import if type(node) is ast.Attribute and node.attr == "update"
        }
        self._variables = {
            name: literal
            for name, literal in _literals(assigned).items()
            if not _is_computed(name, literal, functions)
            and not (literal in _EMPTY and (name in updated or _is_cache(name, tree)))
        }
        self._set_by_functions = {name for function, _ in functions for name in _globals_of(function)}
        computed = _attributes_stored(on_import)
        self._classes = {node.name: _class_literals(node, computed) for node in tree.body if type(node) is ast.ClassDef}
        self._constructors = {node.name: _constructor(node) for node in tree.body if type(node) is ast.ClassDef}
        self._computed = computed
        calls = {name: call for name, call in assigned.items() if isinstance(call, ast.Call)}
        self._attributes = {name: self._initial_attributes(call) for name, call in calls.items()}

    def changed_in(self, module: ModuleType, known: Container[tuple[Any, str]]) -> Iterator[tuple[Any, str]]:
        """Yields each changed variable that is not in ``known``, as its module or class and its name."""
        present = vars(module)
        for name, literal in self._variables.items():
            value = present.get(name, literal)
            is_new = (module, name) not in known and _differs(value, literal)
            if is_new and (name not in self._set_by_functions or _can_travel(value)):
                yield module, name
        for class_name, literals in self._classes.items():
            kind = present.get(class_name)
            if type(kind) is type:  # a metaclass, such as that of an enum, replaces the variables
                members = {name: value for name, value in vars(kind).items() if not hasattr(type(value), "__get__")}
                yield from ((kind, name) for name in _changed(members, literals) if (kind, name) not in known)
        for name, literals in self._attributes.items():
            attributes = getattr(present.get(name), "__dict__", {}) if literals else {}
            if (module, name) not in known and _changed(attributes, literals) and _can_travel(present[name]):
                yield module, name

    def _initial_attributes(self, call: ast.Call) -> dict[str, object]:
        """The attributes with literal values in an object that this call creates."""
        name = ast.unparse(call.func)
        given: dict[str, ast.expr] = {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        if len(given) < len(call.keywords) or any(isinstance(argument, ast.Starred) for argument in call.args):
            return {}
        if name.rpartition(".")[2] in ("SimpleNamespace", "Namespace"):
            attributes = given
        elif name in self._constructors:
            parameters, sources = self._constructors[name]
            arguments = parameters | dict(zip(parameters, call.args, strict=False)) | given
            attributes = {
                attribute: arguments.get(value.id, value) if isinstance(value, ast.Name) else value
                for attribute, value in sources.items()
            }
        else:
            return {}
        literals = _literals(attributes).items()
        return {name: value for name, value in literals if name not in self._computed and value not in _EMPTY}


def _constructor(kind: ast.ClassDef) -> tuple[dict[str, ast.expr], dict[str, ast.expr]]:
    """The parameters with their defaults, and the expression from which each attribute gets its first value."""
    methods = {node.name: node for node in kind.body if isinstance(node, ast.FunctionDef)}
    unknown = ast.Name("")
    if kind.bases or kind.keywords or "__setattr__" in methods:
        return {}, {}
    if (init := methods.get("__init__")) is not None:
        names = [parameter.arg for parameter in (*init.args.posonlyargs, *init.args.args)][1:]
        defaults = dict(zip(reversed(names), reversed(init.args.defaults), strict=False))
        reassigned = {node.id for node in ast.walk(init) if isinstance(node, ast.Name) and _is_stored(node)}
        sources = {
            statement.targets[0].attr: statement.value
            for statement in init.body
            if isinstance(statement, ast.Assign)
            and isinstance(statement.targets[0], ast.Attribute)
            and ast.unparse(statement.value) not in reassigned
        }
        parameters, own_stores = {name: defaults.get(name, unknown) for name in names}, 1
    else:
        fields = [node for node in kind.body if isinstance(node, ast.AnnAssign)]
        parameters = {ast.unparse(field.target): field.value or unknown for field in fields}
        sources = dict(_assignments(kind.body)) | {name: ast.Name(name) for name in parameters}
        own_stores = 0
    # An attribute that a method assigns too is computed, or is the state of an object that each process has for itself.
    stores = Counter(node.attr for node in ast.walk(kind) if isinstance(node, ast.Attribute) and _is_stored(node))
    return parameters, {name: value for name, value in sources.items() if stores[name] <= own_stores}


def _class_literals(kind: ast.ClassDef, computed: set[str]) -> dict[str, object]:
    stores = Counter(node.id for node in _own_nodes(kind) if isinstance(node, ast.Name) and _is_stored(node))
    # The class's own methods keep caches and singletons in their variables.
    own = _attributes_stored(list(ast.walk(kind)))
    return {
        name: literal
        for name, literal in _literals(dict(_assignments(kind.body))).items()
        if stores[name] == 1
        and name not in computed
        and not name.startswith("__")
        and literal not in _EMPTY
        and not (literal is None and name in own)
    }


def _functions_by_use(tree: ast.Module, on_import: list[ast.AST]) -> list[tuple[ast.FunctionDef, bool]]:
    """Each function, and whether the import of its module can call it."""
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    used = {node.id for node in on_import if isinstance(node, ast.Name)}
    waiting = functions
    while reached := [function for function in waiting if function.name in used]:
        waiting = [function for function in waiting if function.name not in used]
        used |= {node.id for function in reached for node in ast.walk(function) if isinstance(node, ast.Name)}
    return [(function, function.name in used) for function in functions]


def _is_computed(name: str, literal: object, functions: list[tuple[ast.FunctionDef, bool]]) -> bool:
    """Whether the module computes this variable by itself: on import, or on first use and without any argument."""
    return any(
        runs_on_import or (literal is None and not any(isinstance(node, ast.arg) for node in ast.walk(function.args)))
        for function, runs_on_import in functions
        if name in _globals_of(function)
    )


def _is_cache(name: str, tree: ast.Module) -> bool:
    """Whether the module adds single entries to this container. The job's copy then has entries of its own."""
    for node in ast.walk(tree):
        match node:
            case ast.Subscript(ast.Name(container), _, ast.Store()) if container == name:
                return True
            case ast.Attribute(ast.Name(container), method) if container == name and method in _FILLING_METHODS:
                return True
    return False


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """The nodes of one scope, without the bodies of its functions and classes."""
    for child in ast.iter_child_nodes(node):
        yield child
        if not isinstance(child, (*_FUNCTIONS, ast.ClassDef)):
            yield from _own_nodes(child)


def _is_stored(node: ast.Name | ast.Attribute) -> bool:
    return isinstance(node.ctx, ast.Store)


def _attributes_stored(nodes: list[ast.AST]) -> set[str]:
    return {node.attr for node in nodes if isinstance(node, ast.Attribute) and _is_stored(node)}


def _globals_of(function: ast.FunctionDef) -> set[str]:
    return {name for node in function.body if isinstance(node, ast.Global) for name in node.names}


def _assignments(statements: list[ast.stmt]) -> Iterator[tuple[str, ast.expr]]:
    for statement in statements:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                yield name, value


def _literals(expressions: dict[str, ast.expr]) -> dict[str, object]:
    literals = {}
    for name, expression in expressions.items():
        with suppress(ValueError, TypeError):
            literals[name] = ast.literal_eval(expression)
    return literals


def _changed(values: dict[str, object], literals: dict[str, object]) -> list[str]:
    return [name for name, literal in literals.items() if _differs(values.get(name, literal), literal)]


def _differs(value: object, literal: object) -> bool:
    """A container that has gained functions or classes is a registry, which the job's own imports fill."""
    return type(value) is not type(literal) or (_is_literal(value) and value != literal)


def _is_literal(value: object) -> bool:
    if type(value) is dict:
        return all(map(_is_literal, value.items()))
    if isinstance(value, list | tuple | set):
        return type(value) in (list, tuple, set) and all(map(_is_literal, value))
    return type(value) in (type(None), bool, int, float, complex, str, bytes)


def _can_travel(value: object) -> bool:
    """A module's connection or lock stays at home, and the job creates its own."""
    with suppress(Exception):
        cloudpickle.dump(value, SimpleNamespace(write=lambda data: None))
        return True
    return False
