"""Finds the checks in a module, and gives each a switch when the module is imported. No file is changed.

A check is one of these:

- a condition under which an ``if`` raises. Each side of an ``or``, each member of compared tuples and each bound of a
  range is a check of its own.
- any other ``raise``, unless it only passes on an error that was caught
- a statement that calls ``require…``, ``check…``, ``verify…`` or ``open…``, and does not use the result
- a call with another name, or an ``if`` that raises nothing, whose first line ends with ``# check``

A comment ``# Redundant: REASON`` directly above a statement excuses its checks. ``# Redundant (CODE): REASON``
excuses only those that contain this code.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder, SourceFileLoader
from itertools import pairwise
from pathlib import Path

_CHECKING_CALL = re.compile(r"_?(require|check|verify|open)(_.*)?")
_EXCUSE = re.compile(r"# Redundant(?: \((?P<code>.+?)\))?: (?P<reason>.+)")
_SWITCH = "__switch__"


@dataclass(frozen=True)
class Check:
    """``id`` stays the same when lines or folders move. ``version`` changes with the code of the check's function."""

    id: str
    version: str
    path: Path
    line: int
    text: str
    excuse: str


class Switch:
    """Instrumented code reports here. ``off`` is the id of the removed check; ``fired`` has those that objected."""

    def __init__(self) -> None:
        self.off = ""
        self.fired: set[str] = set()

    def condition(self, check: str, objects: object) -> bool:
        if not objects:
            return False
        self.fired.add(check)
        return check != self.off

    @contextlib.contextmanager
    def statement(self, check: str) -> Iterator[None]:
        try:
            yield
        except Exception:
            self.fired.add(check)
            if check != self.off:
                raise


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:10]


def function_of(check: str) -> str:
    """The file and function in a check's id."""
    return check.rpartition(":")[0]


def instrument(source: str, path: Path) -> tuple[ast.Module, list[Check]]:
    """The module with a switch at each check, and its checks."""
    rewriter = _Rewriter(source, path)
    tree = ast.fix_missing_locations(rewriter.visit(ast.parse(source)))
    return tree, rewriter.checks


class Instrumenting(MetaPathFinder):
    """Instruments the modules in or below ``targets``. ``checks`` grows as they are imported."""

    def __init__(self, targets: Sequence[str], switch: Switch) -> None:
        self.checks: list[Check] = []
        self._targets = targets
        self._switch = switch
        assert not any(self._covers(name) for name in sys.modules), "a target was imported without its switches"

    def _covers(self, name: str) -> bool:
        return any(f"{name}.".startswith(f"{target}.") for target in self._targets)

    def find_spec(self, fullname, path, target=None):
        spec = PathFinder.find_spec(fullname, path) if self._covers(fullname) else None
        if spec is not None:
            spec.loader = _Loader(fullname, spec.origin, self._switch, self.checks)
        return spec


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, switch: Switch, checks: list[Check]) -> None:
        super().__init__(name, path)
        self._switch = switch
        self._checks = checks

    def exec_module(self, module) -> None:
        tree, checks = instrument(Path(self.path).read_text(), Path(self.path))
        self._checks += checks
        run(tree, self.path, vars(module), self._switch)


def run(tree: ast.Module, path: str, names: dict[str, object], switch: Switch) -> None:
    """Execute an instrumented module."""
    names[_SWITCH] = switch
    exec(compile(tree, path, "exec", dont_inherit=True), names)  # noqa: S102


class _Rewriter(ast.NodeTransformer):
    def __init__(self, source: str, path: Path) -> None:
        self.checks: list[Check] = []
        self._lines = source.splitlines()
        self._path = path
        self._scope: list[str] = []
        self._version = ""
        self._seen: Counter[str] = Counter()
        self._exempt: set[ast.stmt] = set()

    def _enter(self, node):
        outer = self._version
        self._scope.append(node.name)
        self._version = digest(ast.dump(node))
        self.generic_visit(node)
        self._scope.pop()
        self._version = outer
        return node

    visit_ClassDef = visit_FunctionDef = visit_AsyncFunctionDef = _enter

    def visit_ExceptHandler(self, node):
        self._exempt.update(each for each in node.body if isinstance(each, ast.Raise))
        return self.generic_visit(node)

    def visit_If(self, node):
        if isinstance(node.body[-1], ast.Raise) or self._is_marked(node):
            self._exempt.add(node.body[-1])
            parts = [self._call("condition", node, each, each) for each in _alternatives(node.test)]
            node.test = parts[0] if len(parts) == 1 else ast.BoolOp(ast.Or(), parts)
        return self.generic_visit(node)

    def visit_Raise(self, node):
        return node if node in self._exempt else self._switched(node)

    def visit_Expr(self, node):
        call = node.value.value if isinstance(node.value, ast.Await) else node.value
        if isinstance(call, ast.Call) and (_CHECKING_CALL.fullmatch(_called(call)) or self._is_marked(node)):
            return self._switched(node)
        return node

    def _is_marked(self, node: ast.stmt) -> bool:
        return self._lines[node.lineno - 1].endswith("# check")

    def _switched(self, node: ast.stmt) -> ast.With:
        return ast.copy_location(ast.With([ast.withitem(self._call("statement", node, node))], [node]), node)

    def _call(self, method: str, statement: ast.stmt, check: ast.AST, *more: ast.expr) -> ast.Call:
        """Note a check, and return the call of its switch."""
        text = ast.unparse(check)
        name = f"{self._path.stem}.{'.'.join(self._scope)}:{digest(text)}"
        self._seen[name] += 1
        name += f"-{self._seen[name]}"
        excuse = self._excuse(statement, text)
        self.checks.append(Check(name, self._version, self._path, statement.lineno, text, excuse))
        function = ast.Attribute(ast.Name(_SWITCH, ast.Load()), method, ast.Load())
        return ast.copy_location(ast.Call(function, [ast.Constant(name), *more], []), statement)

    def _excuse(self, statement: ast.stmt, check: str) -> str:
        for line in reversed(self._lines[: statement.lineno - 1]):
            if not line.lstrip().startswith("#"):
                break
            if (excuse := _EXCUSE.search(line)) and (excuse["code"] or "") in check:
                return excuse["reason"]
        return ""


def _called(call: ast.Call) -> str:
    """The name of the called function. For ``await work(function, …)``, that of the function in the other thread."""
    name = ast.unparse(call.func).rpartition(".")[2]
    return ast.unparse(call.args[0]).rpartition(".")[2] if name == "work" else name


def _alternatives(test: ast.expr) -> list[ast.expr]:
    """Conditions of which at least one is true exactly if ``test`` is."""
    match test:
        case ast.BoolOp(ast.Or(), values):
            parts = values
        case ast.UnaryOp(ast.Not(), ast.BoolOp(ast.And(), values)):
            parts = [ast.UnaryOp(ast.Not(), each) for each in values]
        case ast.Compare(ast.Tuple(left), [ast.NotEq()], [ast.Tuple(right)]) if _are_pairs(left, right):
            parts = [ast.Compare(one, [ast.NotEq()], [other]) for one, other in zip(left, right, strict=True)]
        case ast.UnaryOp(ast.Not(), ast.Compare(first, [_, _, *_] as operators, others)):
            bounds = zip(operators, pairwise([first, *others]), strict=True)
            parts = [ast.UnaryOp(ast.Not(), ast.Compare(low, [operator], [high])) for operator, (low, high) in bounds]
        case _:
            return [test]
    return [each for part in parts for each in _alternatives(part)]


def _are_pairs(left: list[ast.expr], right: list[ast.expr]) -> bool:
    return len(left) == len(right) and not any(isinstance(each, ast.Starred) for each in left + right)
