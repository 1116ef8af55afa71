"""Tests what services log about unexpected exceptions."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from keyquorum_core.errors import MalformedError, Reason, failure

SECRET = "the seed is 1234"


def fail(seed: str) -> None:
    try:
        raise KeyError(seed)
    except KeyError as error:
        raise ValueError(seed) from error


def test_the_traceback_has_places_and_types_and_no_values() -> None:
    try:
        fail(SECRET)
    except ValueError as error:
        said = failure(error)
    assert said["error"] == "ValueError"
    lines = said["traceback"]
    assert isinstance(lines, list)
    assert [line.partition(" ")[2] or line for line in lines] == [
        "fail",
        "KeyError",
        "test_the_traceback_has_places_and_types_and_no_values",
        "fail",
        "ValueError",
    ]
    assert lines[0].startswith("unit/runtime/test_logs.py:")
    assert SECRET not in json.dumps(said)


def test_our_own_errors_have_their_text_and_groups_their_members() -> None:
    async def refuse() -> None:
        raise MalformedError(Reason.DIGEST, "wrong size", expected=1, actual=2)

    async def both() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(refuse())

    try:
        asyncio.run(both())
    except ExceptionGroup as error:
        lines = failure(error)["traceback"]
    assert isinstance(lines, list)
    assert lines[-1] == "MalformedError: DIGEST: wrong size (expected 1, got 2)"


@pytest.mark.slow
def test_exceptions_that_only_the_interpreter_or_a_library_notices_are_json_lines_too() -> None:
    code = f"""
import asyncio, gc, threading
from keyquorum_runtime.system import logs
logs.configure()
async def task():
    raise ValueError({SECRET!r})
async def main():
    asyncio.create_task(task())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    gc.collect()
asyncio.run(main())
def thread():
    raise KeyError({SECRET!r})
started = threading.Thread(target=thread)
started.start()
started.join()
raise OSError({SECRET!r})
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    said = [json.loads(line) for line in done.stderr.splitlines()]
    assert [line["error"] for line in said] == ["ValueError", "KeyError", "OSError"]
    assert all(len(line["traceback"]) > 1 for line in said)
    assert SECRET not in done.stderr
    assert done.returncode == 1
