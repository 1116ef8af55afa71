"""Runs in an installed environment, and imports nothing of keyquorum in advance.

``commands PROGRAM COMMAND…`` shows the help of these commands, through the program's entry point.

``imports MODULE…`` runs every import statement that these modules and packages can reach, also those in functions. It
prints which modules lack which packages of others. Any other failure ends it.
"""

import ast
import json
import sys
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path


def commands(program, *lines):
    [script] = entry_points(group="console_scripts", name=program)
    for line in lines:
        sys.argv = [program, *line.split(), "--help"]
        try:
            script.load()()
        except SystemExit as stop:
            if stop.code:
                raise


def imports(*roots):
    site = Path(find_spec("keyquorum_core").origin).parents[1]
    files = {
        ".".join(file.relative_to(site).with_suffix("").parts).removesuffix(".__init__"): file
        for file in site.glob("keyquorum*/**/*.py")
    }
    reached = [name for name in sorted(files) if any(f"{name}.".startswith(f"{root}.") for root in roots)]
    assert set(roots) <= set(reached), roots
    lacking = {}
    for module in reached:  # it grows
        for statement in _statements(ast.parse(files[module].read_bytes())):
            names = [alias.name for alias in statement.names]
            if isinstance(statement, ast.ImportFrom):
                names = [statement.module, *(f"{statement.module}.{name}" for name in names)]
            reached.extend(name for name in names if name in files and name not in reached)
            try:
                if names[0] != "oqs":  # its import can download and build a library
                    exec(ast.unparse(statement), {"__package__": module.rpartition(".")[0]})  # noqa: S102
            except ModuleNotFoundError as error:
                if error.name.startswith("keyquorum"):
                    raise
                lacking.setdefault(error.name.partition(".")[0], []).append(module)
    print(json.dumps({package: sorted(set(modules)) for package, modules in lacking.items()}))


def _statements(node):
    """The import statements that can run with this Python, on this system."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        yield node
    children = ast.iter_child_nodes(node)
    if isinstance(node, ast.If):
        names = {part.id for part in ast.walk(node.test) if isinstance(part, ast.Name)}
        test = ast.unparse(node.test)
        if test == "TYPE_CHECKING":
            children = node.orelse
        elif names == {"sys"} and test.startswith(("sys.version_info", "sys.platform")):
            children = node.body if eval(test) else node.orelse  # noqa: S307
    for child in children:
        if not isinstance(child, ast.expr):
            yield from _statements(child)


if __name__ == "__main__":
    {"commands": commands, "imports": imports}[sys.argv[1]](*sys.argv[2:])
