"""Finds the shortcuts that tie a test to internals. See "The test bed" in CONTRIBUTING.md.

``shortcuts.txt`` counts those that remain in each file. After you remove some, run ``python -m tests.shortcuts`` to
lower its counts. It never raises one.
"""

import ast
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[1]
LIST = ROOT / "tests/shortcuts.txt"
MOCK, PATCH = KINDS = ("mock-without-spec", "private-patch")

_MOCKS = {"Mock", "MagicMock", "AsyncMock", "NonCallableMock"}


def _is_private(name):
    return name.startswith("_") and not name.endswith("__")


def _patches_private_name(call, function):
    """The name is the first argument of ``patch("a.b")`` and ``setattr("a.b", …)``, and otherwise the second one."""
    if function not in ("setattr", "delattr", "patch", "object"):
        return False
    strings = [argument.value for argument in call.args[:2] if isinstance(argument, ast.Constant)]
    return bool(strings) and isinstance(strings[0], str) and _is_private(strings[0].rpartition(".")[2])


def _kind_of(node):
    match node:
        case ast.Call(func=ast.Name(id=function) | ast.Attribute(attr=function)):
            has_spec = node.args or {"spec", "spec_set", "wraps"} & {keyword.arg for keyword in node.keywords}
            if function in _MOCKS and not has_spec:
                return MOCK
            return PATCH if _patches_private_name(node, function) else None
        case ast.Attribute(ctx=ast.Store(), attr=name, value=owner) if _is_private(name):
            return None if isinstance(owner, ast.Name) and owner.id in ("self", "cls") else PATCH
    return None


def shortcuts_in(source):
    return Counter(filter(None, map(_kind_of, ast.walk(ast.parse(source)))))


def found():
    """Counts the shortcuts by file and kind."""
    counts = Counter()
    for file in (ROOT / "tests").rglob("*.py"):
        path = file.relative_to(ROOT).as_posix()
        for kind, count in shortcuts_in(file.read_text()).items():
            counts[path, kind] = count
    return counts


def read_list(text):
    return Counter({(path, kind): int(count) for path, kind, count in map(str.split, text.splitlines())})


def write_list(counts):
    LIST.write_text("".join(f"{path} {kind} {count}\n" for (path, kind), count in sorted(counts.items())))


if __name__ == "__main__":
    write_list(found() & read_list(LIST.read_text()))
