"""The process from which :mod:`tests.support.forked` starts programs. Its standard input is the socket for requests."""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import pkgutil
import runpy
import socket
import sys

import typer

from keyquorum_custodian.server import launch

PACKAGES = (
    *(f"keyquorum.{name}" for name in ("admin", "cli", "cluster", "data", "jobs", "secrets", "services", "sharing")),
    "keyquorum_coordinator.board",
    "keyquorum_coordinator.cli",
    "keyquorum_core.attestation.sev_snp",
    "keyquorum_core.offline.policy",
    "keyquorum_custodian.cli",
    "keyquorum_custodian.operator",
    "keyquorum_gpu_worker.cli",
)
"""These are imported with all their modules."""
MODULES = (
    "keyquorum.sync",
    "keyquorum_local.cli",
    "keyquorum_custodian.server.serve",
    "keyquorum_coordinator.server",
    "keyquorum_gpu_worker.worker",
    "keyquorum_runtime.terminal.command_tree",
    "tests.support.scenes.coordinator",
    "alembic.command",
    "sqlalchemy.dialects.sqlite",
    "urllib3",
)


def load_roles():
    for package in map(importlib.import_module, PACKAGES):
        for module in pkgutil.walk_packages(getattr(package, "__path__", ()), f"{package.__name__}."):
            if not module.name.endswith(".__main__"):
                importlib.import_module(module.name)
    for module in MODULES:
        importlib.import_module(module)
    # Typer loads pydantic when it first converts a value.
    program = typer.Typer()
    program.command()(lambda number=0: None)
    program(["--number", "1"], standalone_mode=False)


def wait_and_fork():
    """Forks for each request, and returns the request's descriptors in the new process."""
    with socket.socket(fileno=os.dup(0)) as requests:
        while descriptors := socket.recv_fds(requests, 1, 4)[1]:
            if (between := os.fork()) == 0:
                if os.fork():
                    os._exit(0)
                return descriptors
            os.waitpid(between, 0)
            for descriptor in descriptors:
                os.close(descriptor)
            requests.send(b"!")
    os._exit(0)


def serve_here(directory, log_level, descriptor, state, execute=launch._execute):
    """``keyquorum-custodian serve`` would start a new interpreter here. Only ``seal`` still does that."""
    launch._execute = execute
    sys.exit(launch._main([str(directory), log_level, str(descriptor), state]))


def become(channel, *streams):
    """Runs the requested program. Only this process reads the request, so no other one has its secrets in memory."""
    with socket.socket(fileno=channel) as test, test.makefile("rb") as request:
        command, environment, folder, new_session = json.load(request)
        for number, descriptor in enumerate(streams):
            os.dup2(descriptor, number)
            os.close(descriptor)
        if new_session:
            os.setsid()
        os.chdir(folder)
        os.environ.clear()
        os.environ.update(environment)
        test.sendall(b"%d" % os.getpid())
    if command[0] != sys.executable:
        sys.argv = command
        runpy.run_path(command[0], run_name="__main__")
        return
    option, program, *arguments = command[1:]
    sys.argv = [option, *arguments]
    if option == "-c":
        exec(program, {"__name__": "__main__"})  # noqa: S102
    else:
        assert option == "-m", option
        runpy.run_module(program, run_name="__main__", alter_sys=True)


def end_quickly(status):
    """Runs after the program's threads and exit handlers. It saves the time that Python needs to free all modules."""
    if status and isinstance(status[0], int):
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status[0])


if __name__ == "__main__":
    gc.disable()
    load_roles()
    gc.freeze()
    gc.enable()
    launch._execute = serve_here
    assert len(os.listdir("/proc/self/task")) == 1, "a process with threads cannot be forked"
    status = []
    atexit.register(end_quickly, status)
    try:
        become(*wait_and_fork())
    except SystemExit as stop:
        status.append(stop.code or 0)
        raise
    status.append(0)
