"""The main functions of the real roles. Only the jail, and what needs a real socket or process, is replaced."""

import asyncio
import gc
import importlib
import os
import pkgutil
import re
import time
from dataclasses import replace
from functools import cache
from pathlib import Path

import sqlalchemy.orm

import keyquorum.cli
import keyquorum_coordinator.cli
import keyquorum_core
import keyquorum_custodian.cli
import keyquorum_gpu_worker.cli
import keyquorum_runtime
from keyquorum.admin.proposals import custodians as inbox_calls
from keyquorum.cluster import session
from keyquorum_coordinator.board.hosting import host
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.policy import bundle as policy_bundle
from keyquorum_core.policy.policies import load_policies
from keyquorum_custodian.node import open_node
from keyquorum_custodian.server import launch, serve
from keyquorum_gpu_worker import worker
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.jobs import job
from keyquorum_gpu_worker.jobs.attempt import execution
from keyquorum_gpu_worker.jobs.environment import provider
from keyquorum_gpu_worker.jobs.environment.checks import ProbeOutcome
from keyquorum_gpu_worker.sandbox import fuse, spare
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.services.contents import open_bundle
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_runtime.joining import board
from keyquorum_runtime.system import logs, process
from tests.simulation import network

PASSPHRASE = "only for the simulation"
_COMMANDS = {
    "keyquorum": keyquorum.cli.run,
    "keyquorum-coordinator": keyquorum_coordinator.cli.app,
    "keyquorum-custodian": keyquorum_custodian.cli.app,
    "keyquorum-worker": keyquorum_gpu_worker.cli.app,
}
_NOT_LOADED = re.compile(r"__main__|\.(migrations\.env|parquet|gateway|console)")
_LAYERS = {"namespaces": True, "own_root": True, "other_user": True, "landlock": 1, "seccomp": True}
identities = {}
"""The signing keys of each custodian that has started, for its lies."""


def command(program, *arguments):
    """Returns the exit status."""
    os.environ.update(KEYQUORUM_PASSPHRASE=PASSPHRASE, KEYQUORUM_RECIPIENT_PASSPHRASE=PASSPHRASE)
    inbox_calls._idle_loops.clear()  # they belong to an earlier process
    try:
        return _COMMANDS[program](list(arguments))
    except SystemExit as end:
        return end.code or 0


def coordinator(folder):
    asyncio.run(host(folder, lambda: None))


def custodian(folder):
    launch._mend_roster(folder)
    node = open_node(folder, PASSPHRASE)
    identities[folder.name] = node.identity
    asyncio.run(serve.serve(node, print))


def gpu_worker(folder):
    running = worker.Worker(replace(load_config(folder), scratch=Path("scratch").absolute()))
    running.prepare()
    asyncio.run(running.serve(lambda end: None))


def agent(folder, service):
    """Gets one lease for a service, and returns its secret."""

    async def lease():
        leasing = Leasing(load_config(folder), "web-1")
        try:
            bundle = await leasing.fetch(service)
            parts, _ = await leasing.lease()
            return bytes(open_bundle(bundle, parts.key(0), leasing.manifest, leasing.binding).secrets["TOKEN"].value)
        finally:
            await leasing.close("done")

    return asyncio.run(lease())


def _run_job(entrypoint, folder, resources, *, cancelled, grace, confined, setup, **_):
    """Each job returns its input, followed by its data set."""
    confined(_LAYERS)
    time.sleep(0.5)
    if cancelled.is_set() or grace.asked.is_set():
        return JobRun("cancelled", -9, "the job was stopped", bytearray(), _LAYERS, 0.5)
    inputs = folder.work / "input", *setup.mounts.values()
    (folder.output / "echo").write_bytes(b"".join(Path(file).read_bytes() for file in inputs))
    return JobRun("completed", 0, "", bytearray(), _LAYERS, 0.5)


def _board_certificate(client):
    server = network.servers.get(network.port_of(client.link.address))
    if server is None:
        raise UnavailableError(Reason.UNAVAILABLE, f"the board at {client.link.address} cannot be reached")
    return server.tls.certificate


@cache
def _parsed_policies(files):
    """Each start of each node parses the same texts."""
    return load_policies(dict(files))


def _nothing(*_):
    return None


def _load_everything():
    """Each story runs in a fork. What is loaded before that is loaded once."""
    for package in (keyquorum, keyquorum_coordinator, keyquorum_core, keyquorum_custodian, keyquorum_runtime):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not _NOT_LOADED.search(module.name):
                importlib.import_module(module.name)
    for name in ("alembic.command", "sqlalchemy.dialects.sqlite"):
        importlib.import_module(name)
    sqlalchemy.orm.configure_mappers()
    gc.collect()


def install():
    _load_everything()
    for owner, name, replacement in (
        (policy_bundle, "load_policies", lambda files: _parsed_policies(tuple(files.items()))),
        (PublicIdentity, "_ed25519_verifies", cache(PublicIdentity._ed25519_verifies)),  # all nodes verify the same
        (process, "harden", _nothing),
        (session, "_TEAM_SECONDS", 5),  # a transfer's waiting period is short too
        (board.BoardClient, "_certificate", _board_certificate),
        (provider, "check_sandbox", lambda _: (_LAYERS, [ProbeOutcome("data", True, "simulated")])),
        (provider, "check_installers", lambda _, checks: checks),
        (provider, "check_network", lambda *_: ProbeOutcome("nodes", False, "not simulated")),
        (fuse, "works", _nothing),
        (spare, "prepare", _nothing),
        (spare, "prepare_copy", _nothing),
        (job, "head_start_for", _nothing),
        (execution, "choose_user", _nothing),
        (execution, "run_job", _run_job),
    ):
        assert hasattr(owner, name), f"{owner} no longer has {name}"
        setattr(owner, name, replacement)
    logs.configure("info")
