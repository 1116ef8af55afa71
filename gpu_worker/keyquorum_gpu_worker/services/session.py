"""Runs a service from its first lease to its end. The owner's manifest decides who gets the plaintext."""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import PACKAGES_MOUNT
from keyquorum_core.release.answers import in_words
from keyquorum_core.times import moment
from keyquorum_gpu_worker.cluster.channels import ChannelEnd, ChannelTarget
from keyquorum_gpu_worker.config import WorkerConfig
from keyquorum_gpu_worker.lease import JobLease, QuorumLease, boottime, keep
from keyquorum_gpu_worker.sandbox.specification import (
    PATH,
    choose_user,
    device_groups,
    gpu_devices,
    interpreter_folders,
)
from keyquorum_gpu_worker.services.confinement import INSIDE, ConfinedCommand
from keyquorum_gpu_worker.services.contents import (
    ServiceContents,
    open_bundle,
    placements,
    write_code,
    write_files,
)
from keyquorum_gpu_worker.services.folder import ServiceFolder
from keyquorum_gpu_worker.services.footprint import return_memory
from keyquorum_gpu_worker.services.http_interface import SecretServer
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_gpu_worker.services.packages import ServicePackages, require_python
from keyquorum_gpu_worker.services.port import CommandPort
from keyquorum_gpu_worker.services.settings import AgentSettings, FileAccess
from keyquorum_runtime.system.children import child_environment
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.waiting import end_tasks, set_within

_FETCH_SECONDS: Final = 10
"""How long a revoked version goes on while the agent looks for a newer one."""
_ERASE_SECONDS: Final = 3


@dataclass(frozen=True, slots=True)
class Exec:
    """The arguments of ``agent exec``."""

    arguments: tuple[str, ...]
    readable: Sequence[str]


def _require_allowed(manifest: Manifest, asked: Exec | None, entrypoint: tuple[str, ...] | None) -> None:
    """``manifest`` is the signed one, which the host may see. ``entrypoint`` is None while it is not known."""
    name = manifest.service.name
    if manifest.service.shared:
        if asked is not None and not asked.arguments:
            step = "Use `agent run`, or `agent exec -- COMMAND`."
            raise RefusedError(Reason.POLICY, f"service {name} has no entrypoint", next_step=step)
    elif asked is None or asked.readable or (entrypoint is not None and asked.arguments not in ((), entrypoint)):
        raise RefusedError(
            Reason.POLICY,
            f"the owner of service {name} allows only its own entrypoint",
            expected=" ".join(manifest.entrypoint)[:200],
            next_step="Use `agent exec` without a command and without --read.",
        )


def _for_owner(error: Exception) -> str:
    """The values in an error can be the output of the service's own programs, so only its message leaves."""
    return f"{error.reason}: {error.message}" if isinstance(error, KeyquorumError) else type(error).__name__


def command_of(
    manifest: Manifest, asked: Exec, contents: ServiceContents, files: Path, user: int | None, packages: Path | None
) -> ConfinedCommand:
    """``packages`` is the virtual environment with the service's wheels."""
    programs = os.path.dirname(sys.executable) if packages is None else packages / "bin"
    shared, gpus = manifest.service.shared, manifest.resources.gpus
    environment = {
        "PATH": f"{programs}:{PATH}",
        "LANG": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",
        **(child_environment() if shared else {}),
        **dict.fromkeys(("HOME", "TMPDIR"), "/tmp"),  # noqa: S108 - the command's own
        **manifest.options.env,
        **{name: os.fsdecode(each.value) for name, each in contents.secrets.items() if each.variable},
        "KEYQUORUM_SECRETS": f"{INSIDE}/secrets",
        "KEYQUORUM_DATA": f"{INSIDE}/data",
    }
    return ConfinedCommand(
        arguments=asked.arguments or manifest.entrypoint,
        environment=environment,
        files=str(files),
        readable=(*interpreter_folders(), *asked.readable, *([] if packages is None else [str(packages)])),
        devices=gpu_devices(None) if gpus else (),
        user=user,
        groups=device_groups() if gpus else (),
        logs=shared or manifest.service.logs,
    )


class AgentSession:
    """``asked`` is None for ``agent run``."""

    def __init__(self, settings: AgentSettings, folder: ServiceFolder, asked: Exec | None) -> None:
        self._settings = settings
        self._folder = folder
        self._asked = asked
        self._packages = ServicePackages(folder.packages)
        self._log = logger().bind(service=settings.service)
        self._lease: JobLease | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._ending = threading.Event()
        self._servers: list[asyncio.Server] = []
        self._secrets = SecretServer({}, self._over)
        self._renew_now = asyncio.Event()
        self._command_stopped = asyncio.Event()
        self._channels: ChannelEnd | None = None
        self._serving: asyncio.Task[None] | None = None
        self._started = False
        self._earlier_until = math.inf
        """During an update, the end of the earlier version's lease. Its plaintext must not stay any longer."""
        self._why = "it was told to stop"

    async def run(self, config: WorkerConfig, keeper: socket.socket) -> int:
        """Returns the command's exit status, or 0 after SIGTERM. Raises the error that ended or prevented the lease, or
        ``SANDBOX``."""
        loop = asyncio.get_running_loop()
        self._end: asyncio.Future[int | Exception] = loop.create_future()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._finish, 0)
        self._leasing = Leasing(config, self._settings.instance)
        reader, self._keeper = await asyncio.open_connection(sock=keeper)
        listening = asyncio.create_task(self._listen(reader))
        self._spawn(self._first())
        end = await self._end
        why = self._why
        self._ending.set()
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()
        with suppress(OSError):
            self._keeper.write_eof()
        await asyncio.wait([listening, *self._tasks])
        self._keeper.close()
        self._folder.erase()  # a download may have written after the keeper's end
        await self._leasing.close(_for_owner(end) if isinstance(end, Exception) else why)
        if isinstance(end, Exception):
            raise end
        return end

    def _finish(self, end: int | Exception) -> None:
        if not self._end.done():
            self._end.set_result(end)

    def _spawn(self, work: Awaitable[None]) -> None:
        async def guarded() -> None:
            try:
                await work
            except Exception as error:
                self._finish(error)

        self._tasks.append(asyncio.create_task(guarded()))

    def _tell(self, **message: object) -> None:
        self._keeper.write(json.dumps(message).encode() + b"\n")

    async def _listen(self, keeper: asyncio.StreamReader) -> None:
        """Returns when the keeper has ended, and with it the command."""
        with suppress(OSError):
            async for line in keeper:
                said = json.loads(line)
                if "stopped" in said:
                    self._command_stopped.set()
                    continue
                if "status" in said:
                    self._report(said["status"], said["signal"])
                failed = RefusedError(Reason.SANDBOX, "the service cannot be run", actual=said.get("error"))
                self._finish(said.get("status", failed))
        if self._lease is not None and boottime() >= self._until:
            self._finish(self._lease_ended())
        self._finish(RefusedError(Reason.SANDBOX, "the agent's watchdog was killed"))

    def _lease_ended(self) -> RefusedError:
        manifest, problem = self._leasing.manifest, self._leasing.problem
        if boottime() >= self._earlier_until:
            cause, step = "the newer version was not ready in time", "Start the agent again."
        elif time.time() >= manifest.not_after - 1:
            cause = f"it expired on {moment(manifest.not_after)}"
            step = f"Ask {manifest.owner} to run `keyquorum service update DIR --expires DATE`."
        elif problem is not None:
            cause, step = in_words(problem), problem.next_step or ""
        else:
            cause = "no renewal was answered in time"
            step = "Check that this machine reaches the coordinator, and that it was not paused."
        return RefusedError(Reason.LEASE, f"the service's lease has expired: {cause}", next_step=step)

    def _report(self, status: int, number: int) -> None:
        """The host sees the status anyway, because it is the agent's own."""
        values: dict[str, object] = {"status": status}
        if number:
            values["signal"] = signal.strsignal(number)
        self._why = f"its command ended with status {status}" + (f" ({signal.strsignal(number)})" if number else "")
        service = self._leasing.manifest.service
        if not (service.logs or service.shared):
            values["next_step"] = (
                "Its output was discarded. The owner can run `keyquorum service try DIR`, or set `logs = true` in"
                " service.toml, which shows the output to this host."
            )
        (self._log.error if status else self._log.info)("the service's command ended", **values)

    async def _provide_packages(self, top: Path, user: int | None) -> Path | None:
        manifest = self._leasing.manifest
        if not manifest.options.packages:
            return None
        is_installed = self._packages.has(manifest)
        self._log.info("the packages are unchanged" if is_installed else "installing the packages")
        arguments = (top, manifest, user, self._ending, manifest.service.logs)
        installing = asyncio.ensure_future(asyncio.to_thread(self._packages.provide, *arguments))
        try:
            return await asyncio.shield(installing)
        except asyncio.CancelledError:  # the installation must end before its files are erased
            await asyncio.gather(installing, return_exceptions=True)
            raise

    async def _first(self) -> None:
        if self._leasing.sources.development:
            self._log.warning("DEVELOPMENT EVIDENCE: this agent's evidence does not prove anything about its hardware")
        await self._begin_newest(await self._leasing.fetch(self._settings.service))

    async def _begin_newest(self, bundle: bytes, earlier: str = "") -> None:
        """Start the version that was fetched, or its successor if an update has ended it before its first lease."""
        lease = self._lease
        try:
            await self._begin(bundle, earlier)
        except KeyquorumError as error:
            is_refused = error.reason is Reason.REVOKED and self._lease is lease
            if not is_refused or (newer := await self._newer_version()) is None:
                raise
            await self._begin(newer, earlier)

    async def _begin(self, bundle: bytes, earlier: str = "") -> None:
        """Start the version that was fetched. ``earlier`` is the id of the one that runs until this one is ready."""
        leasing, settings, asked, top = self._leasing, self._settings, self._asked, self._folder.files
        manifest = leasing.manifest
        _require_allowed(manifest, asked, None if manifest.options.private else manifest.entrypoint)
        require_python(manifest)
        user = None if asked is None else choose_user(top)
        access = settings.access if asked is None else FileAccess(user or -1, user or -1)
        wanted = settings.files if asked is None else None
        if not manifest.options.private:  # a mistake in agent.toml then causes no release
            placements(manifest, wanted, access)
        parts, grant = await leasing.lease()
        lease = self._lease = JobLease(grant)
        self._extend(grant)
        self._renew_now.clear()
        leasing.report(starting=True)
        self._spawn(self._keep(self._lease))
        if not earlier:
            self._spawn(leasing.stay(self._renew_now))
        contents = open_bundle(bundle, parts.key(0), manifest, leasing.binding)
        manifest = contents.manifest
        _require_allowed(leasing.manifest, asked, manifest.entrypoint)
        files = placements(manifest, wanted, access)
        if self._over():  # the answers came too late
            return
        if self._packages.has(leasing.manifest):
            files = [file for file in files if (file.kind, f"/{file.name}") != ("data", PACKAGES_MOUNT)]
        target, prepared, packages = self._folder.next_files if earlier else top, asyncio.Event(), None
        stopping = None
        if earlier:
            self._spawn(self._stop_earlier_version(prepared))
            stopping = self._tasks[-1]
        await write_files(target, files, contents, parts, leasing, self._finish)
        if asked is not None:
            write_code(target / "code", contents, access)
            packages = await self._provide_packages(target, user)
        prepared.set()
        if stopping is not None:
            await stopping
            if self._over():
                return
            self._folder.switch()
            self._packages.keep_only(leasing.manifest)
        if asked is None:
            self._secrets.serve({name: each.value for name, each in contents.secrets.items()})
        if earlier:
            self._forget_earlier_lease()
            self._spawn(leasing.leave(earlier))
        if asked is not None:
            self._tell(command=asdict(command_of(manifest, asked, contents, top, user, packages)))
        elif not earlier:
            await self._serve()
        if asked is not None and manifest.service.port and not lease.over:
            self._open_channels(lease, CommandPort(manifest.service.port, user))
        else:
            leasing.report(starting=False)
        self._started = True
        event = "service updated" if earlier else "service started"
        self._log.info(event, id=leasing.binding.job_id, lease_seconds=grant.terms.seconds)
        asyncio.get_running_loop().call_soon(return_memory)

    async def _stop_earlier_version(self, prepared: asyncio.Event) -> None:
        """Stop its command when the next version is prepared, or just before its own lease ends."""
        manifest = self._leasing.manifest
        left = self._earlier_until - boottime() - manifest.service.stop_seconds - _ERASE_SECONDS
        await set_within(prepared, None if self._asked is None else max(0.0, left))
        self._command_stopped.clear()
        self._tell(stop=True)
        await self._command_stopped.wait()
        if not prepared.is_set():
            self._log.warning("the earlier version was stopped, because its lease expires before the next one is ready")
            self._folder.erase_files()
            self._packages.keep_only(manifest)
            self._forget_earlier_lease()

    def _forget_earlier_lease(self) -> None:
        """Call this when nothing of the earlier version is left."""
        assert self._lease is not None  # noqa: S101 - the next version has its lease
        self._earlier_until = math.inf
        self._extend(self._lease.grant)

    def _open_channels(self, lease: JobLease, port: CommandPort) -> None:
        """Channels belong to one version. They end with its lease, before the next version's command can start."""
        leasing = self._leasing

        async def serve(channels: ChannelEnd) -> None:
            await port.wait_for_listener()  # the callers that have waited for this version must not be refused
            leasing.report(starting=False)
            await channels.run()

        program = ChannelTarget(
            leasing.binding, leasing.recipient, None, port.connect, lambda: lease.over or self._over()
        )
        self._channels = ChannelEnd(leasing.link, lambda: leasing.roster, program, self._renew_now)
        self._spawn(serve(self._channels))
        self._serving = self._tasks[-1]

    def _over(self) -> bool:
        return self._end.done() or boottime() >= self._until

    def _extend(self, grant: QuorumLease) -> None:
        manifest = self._leasing.manifest
        self._until: float = min(grant.until, boottime() + manifest.not_after - time.time(), self._earlier_until)
        self._tell(until=self._until, stop_seconds=manifest.service.stop_seconds)

    async def _keep(self, lease: JobLease) -> None:
        async def renew() -> QuorumLease:
            return (await self._leasing.lease())[1]

        def said(event: str, values: dict[str, object]) -> None:
            if "renewals" in values:
                self._extend(lease.grant)
                if self._channels is not None:
                    self._channels.leased()
                return_memory()
            if values.get("reason") == Reason.REVOKED:  # an update needs no step, and otherwise the last error has it
                values = {name: each for name, each in values.items() if name != "next_step"}
            self._log.info(event, **values)

        why = await keep(lease, renew, said, look=5.0, soon=self._renew_now)
        if self._serving is not None:
            await end_tasks([self._serving])
        refused, earlier = why.details.get("refused_with"), self._leasing.binding.job_id
        if not refused:  # the keeper's deadline has come, too
            return
        if refused == Reason.REVOKED and self._started:
            self._started = False
            self._earlier_until = self._until
            if (bundle := await self._newer_version()) is not None:
                await self._begin_newest(bundle, earlier)
                return
        message = f"the service's lease was not renewed: {why.message[why.message.index(refused) :]}"
        raise RefusedError(Reason.LEASE, message, expected=why.expected, actual=why.actual, next_step=why.next_step)

    async def _newer_version(self) -> bytes | None:
        """The bundle of the service that has this one's name now. It needs a lease of its own, as after a restart."""
        wanted, earlier = self._settings.service, self._leasing.binding.job_id
        if wanted == earlier:
            return None
        with suppress(KeyquorumError, TimeoutError):
            async with asyncio.timeout(_FETCH_SECONDS):
                bundle = await self._leasing.fetch(wanted)
            if self._leasing.binding.job_id != earlier:
                return bundle
        return None

    async def _serve(self) -> None:
        resources = self._secrets
        path, access = self._folder.socket, self._settings.access
        ready = {"ready": True, "service": self._leasing.binding.job_id, "files": str(self._folder.files)}
        if self._settings.listen is not None:
            self._servers.append(await asyncio.start_server(resources.handle, *self._settings.listen))
            ready["port"] = self._servers[-1].sockets[0].getsockname()[1]
        self._servers.append(await asyncio.start_unix_server(resources.handle, path))
        os.chown(path, access.owner, access.group)
        path.chmod(access.mode & 0o444 | (access.mode & 0o444) >> 1)  # connecting needs the right to write
        print(json.dumps(ready | {"socket": str(path)}), flush=True)


Session = AgentSession  # its name in release 0.2
