"""Tests that the type checker keeps what only the coordinator says away from signatures, keys and results."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

import keyquorum_protos.v1

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
CALLERS = ("client/keyquorum", "gpu_worker/keyquorum_gpu_worker", "runtime/keyquorum_runtime/caller")
SOURCES = [path for folder in CALLERS for path in (ROOT / folder).rglob("*.py")]

HEAD = """
from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import sealing_pb2
from keyquorum_runtime.rpc.unverified import hint, ignored, part, shown, to_verify

def use_key(key: bytes) -> None: ...

FIND, CANCEL = sealing_pb2.FindDataRequest(), pb.CancelJobRequest()
"""
FOUND = "found = await client.unary(client.sealing.FindData, FIND)"
CANCELLED = "await client.unary(client.jobs.Cancel, CANCEL)"
PROGRAMS = {
    "signs a member": ("attr-defined", f"{FOUND}; sign(me, 'grant', found.header)"),
    "signs a part": ("arg-type", f"{FOUND}; sign(me, 'grant', part(found, lambda each: each.header))"),
    "uses it as a key": ("arg-type", f"{FOUND}; use_key(part(found, lambda each: each.header))"),
    "awaits it": ("attr-defined", f"{FOUND}; use_key((await found).header)"),
    "returns it": ("return-value", f"return part({CANCELLED}, lambda each: each.state)"),
    "takes it for success": ("truthy-bool", f"if {CANCELLED}: return 'cancelled'"),
    "drops it": ("unused-awaitable", f"{CANCELLED}; return 'cancelled'"),
    "reads a stream": (
        "attr-defined",
        "[each.state async for each in client.stream(client.jobs.Watch, pb.WatchRequest())]",
    ),
    "worker, once": ("attr-defined", "use_key((await link.once(link.workers.Claim, pb.ClaimRequest())).roster)"),
    "worker, unary": ("attr-defined", "use_key((await link.unary(link.workers.Claim, pb.ClaimRequest())).roster)"),
    "worker, stream": (
        "attr-defined",
        "[each.leaf async for each in link.stream(link.workers.Release, pb.WorkerReleaseRequest(), timeout=1)]",
    ),
    "verifies it": ("", f"{FOUND}; DataSetHeader.open(to_verify(found).header)"),
    "displays it": ("", f"return shown({CANCELLED}).state"),
    "waits for it": ("", f"while not hint({CANCELLED}).state: pass"),
    "ignores it": ("", f"ignored({CANCELLED})"),
}  # fmt: skip
"""For each program, the code of mypy's error. It is empty for the ways out."""


def test_mypy_refuses_exactly_the_wrong_programs(tmp_path):
    lines, names = HEAD.splitlines(), {}
    for number, (name, (_, body)) in enumerate(PROGRAMS.items()):
        lines += [f"async def program_{number}(client: ClientConnection, link: CoordinatorLink, me: Identity) -> str:"]
        lines += [f"    {body}"]
        names[len(lines)] = name
        lines.append("    return ''")
    (tmp_path / "programs.py").write_text("\n".join(lines))
    options = ["--follow-imports=silent", "--no-warn-unreachable", f"--cache-dir={tmp_path / 'cache'}"]
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, tmp_path / "programs.py"], cwd=ROOT, capture_output=True, text=True
    )
    errors = re.findall(r"programs\.py:(\d+): error: .*\[([a-z-]+)\]$", done.stdout, re.MULTILINE)
    found = {(names.get(int(line)), code) for line, code in errors}
    assert found == {(name, code) for name, (code, _) in PROGRAMS.items() if code}, done.stdout + done.stderr


def _functions():
    """Each function and method of client and worker, with the names that it calls."""
    for path in SOURCES:
        tree = ast.parse(path.read_text())
        classes = [each for each in tree.body if isinstance(each, ast.ClassDef)]
        for function in (each for parent in (tree, *classes) for each in parent.body):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                called = [each.func for each in ast.walk(function) if isinstance(each, ast.Call)]
                yield f"{path.relative_to(ROOT)}: {function.name}", called


@pytest.fixture(scope="module")
def functions():
    found = {}
    for name, called in _functions():
        found.setdefault(name, []).extend(called)
    return found


def _names(called):
    return {each.attr if isinstance(each, ast.Attribute) else getattr(each, "id", "") for each in called}


def test_a_function_that_calls_a_stub_directly_marks_the_answer(functions):
    modules = [each.name for each in pkgutil.iter_modules(keyquorum_protos.v1.__path__) if each.name.endswith("_pb2")]
    files = [importlib.import_module(f"keyquorum_protos.v1.{each}").DESCRIPTOR for each in modules]
    rpcs = {method.name for file in files for service in file.services_by_name.values() for method in service.methods}

    def is_rpc(called):
        return isinstance(called, ast.Attribute) and called.attr in rpcs and ast.unparse(called.value) != "pb"

    direct = {name for name, called in functions.items() if any(map(is_rpc, called))}
    assert "runtime/keyquorum_runtime/caller/transfer.py: _send" in direct
    assert [name for name in direct if "as_unverified" not in _names(functions[name])] == []


def test_no_function_that_signs_or_encrypts_takes_an_unverified_way_out(functions):
    def signs(names):
        return any(re.fullmatch(r"_?(sign|seal|encrypt)(_\w+)?", each) for each in names)

    calls = {name: _names(called) for name, called in functions.items()}
    assert any(map(signs, calls.values()))
    assert [name for name, names in calls.items() if signs(names) and names & {"shown", "hint"}] == []
