"""The launcher of a job: a child process that confines itself step by step and then executes the job.

``python -I -m keyquorum_gpu_worker.sandbox.launcher FD`` reads a :class:`SandboxSpec` from standard input. It reports
on descriptor FD, one JSON object per line: ``{"event": "jailed", "layers": {…}}`` just before the job starts, then
``{"event": "ended", "code": …, "signal": …}``. After a failed step it reports ``{"event": "refused", "step": …,
"error": …}``. The worker writes one byte to FD when the job's grace period begins. There are three processes:

* The launcher enters the namespaces and waits. It is killed if the worker ends.
* The supervisor is the first process of the job's process namespace. It collects ended processes. When it ends, the
  kernel kills all processes of the job. Without namespaces, the launcher itself is the supervisor.
  Where namespaces or a /proc of its own are missing, it also answers some of the job's system calls. It then has only
  the job's user and rights.
* The job runs as another user if possible, without capabilities, and with Landlock, seccomp and resource limits.

If a step fails, the job does not run. It always needs the seccomp filter. In addition, Landlock, another user or a root
folder of its own must protect the worker's files from it.
"""

from __future__ import annotations

import array  # noqa: F401 - socket.send_fds needs it
import contextlib
import errno
import gc
import json
import os
import random
import resource
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NoReturn

from keyquorum_gpu_worker.sandbox import kernel, landlock, namespaces, notifications, own_root, seccomp
from keyquorum_gpu_worker.sandbox.served_files import ServedFiles, ThreadNames, stand_ins
from keyquorum_gpu_worker.sandbox.served_sockets import Loopback, ServedSockets

REFUSED_STATUS = 125
NO_PROGRAM = "no such program"
TEMPLATE = "template"
"""With this argument after FD, the process gets no job, but makes a launcher for each request on FD."""
_MAX_SPEC = 16 << 20
OWN_FOLDERS = "/keyquorum"
"""Where a job in an image has its own folders."""
_SHORT_TMP = os.path.join(OWN_FOLDERS, "tmp")  # the path of a UNIX socket has at most 107 bytes


@dataclass(frozen=True, slots=True)
class SandboxSpec:
    """The command to run and its limits. Sizes are in bytes, times in seconds."""

    arguments: tuple[str, ...]
    environment: dict[str, str] = field(repr=False)
    folder: str
    """The working directory."""
    readable: tuple[str, ...]
    writable: tuple[str, ...]
    user: int | None
    """ID of the user and group that run the job. None means the worker's own user."""
    groups: tuple[int, ...]
    memory_bytes: int
    file_bytes: int
    open_files: int
    processes: int
    cpu_seconds: int
    cpus: int
    gpu: bool
    devices: Sequence[str] = landlock.DEVICES
    texts: dict[str, str] = field(default_factory=dict)
    """Small files by their paths. Those in /etc replace the machine's."""
    mounts: dict[str, str] = field(default_factory=dict)
    """Read-only paths in the job, with their sources."""
    sources: dict[str, str] = field(default_factory=dict)
    """The sources of those ``writable`` paths that the machine has at another place."""
    image: str = ""
    listeners: Sequence[tuple[str, int]] = ()
    """Addresses on the job's loopback. Their listening sockets are sent to the worker with the report."""
    served: str = ""
    """An empty place for the files that the supervisor serves to a job without namespaces."""
    network: tuple[int | None, int, str] | None = None
    """For a job on several machines: the descriptors of its user and network namespaces, and its host name."""
    detached: dict[str, int] = field(default_factory=dict)
    """The descriptors of those sources of ``mounts`` that are not in their places yet."""
    waits: bool = False
    """Whether the arguments and further variables come later, as one line on the descriptor of the reports."""

    @property
    def descriptors(self) -> tuple[int, ...]:
        """Those that the launcher must inherit."""
        named = (*(self.network[:2] if self.network else ()), *self.detached.values())
        return tuple(each for each in named if each is not None)

    def to_json(self) -> bytes:
        return json.dumps({each.name: getattr(self, each.name) for each in fields(self)}).encode()

    @staticmethod
    def from_json(data: bytes) -> SandboxSpec:
        """Read the output of :meth:`to_json`. Other data raises :class:`TypeError` or :class:`ValueError`."""
        members = json.loads(data)
        for name in ("arguments", "readable", "writable", "groups"):
            members[name] = tuple(members[name])
        return SandboxSpec(**members)


class _Launcher:
    def __init__(self, spec: SandboxSpec, report: int) -> None:
        self._spec = spec
        self._report = report
        self._worker = os.getppid()
        self._layers: dict[str, object] = {"own_proc": False, "supervised": False}
        self._proc = -1
        self._loopback = Loopback()
        self._handlers: dict[str, notifications.Handler] = {}
        self._served_readable: list[str] = []
        self._served_writable: list[str] = []

    def say(self, **event: object) -> None:
        os.write(self._report, json.dumps(event).encode() + b"\n")

    def step(self, name: str, action: Callable[[], object]) -> None:
        """Do one step. If it fails, report its name and end this process."""
        try:
            action()
        except Exception as error:
            self.say(event="refused", step=name, error=f"{type(error).__name__}: {error}"[:500])
            os._exit(REFUSED_STATUS)

    def run(self) -> NoReturn:
        os.umask(0o022)
        self.step("die with the worker", lambda: _die_with(self._worker))
        self.step("yield memory first", _yield_memory_first)
        self.step("namespaces", self._enter_namespaces)
        self.step("protect memory", kernel.clear_dumpable)
        if not self._layers["namespaces"]:
            self.step("supervisor", self._serve_without_namespaces)
        self.step("egress", self._listen)
        self.step("subreaper", kernel.set_subreaper)
        if not self._layers["namespaces"]:
            self._supervise(lambda: _die_with(self._worker))
        watched, held = os.pipe()  # the launcher keeps `held` open as long as it lives
        first = os.fork()
        if first == 0:
            os.close(held)
            self.step("die with the launcher", lambda: _die_with_launcher(watched))
            self.step("mount /proc", self._own_proc)
            self._supervise(lambda: _die_with_launcher(watched))
        _, status = os.waitpid(first, 0)
        os._exit(os.waitstatus_to_exitcode(status) if os.WIFEXITED(status) else REFUSED_STATUS)

    def _enter_namespaces(self) -> None:
        spec = self._spec
        self._proc = os.open("/proc", os.O_PATH)  # stays writable; the job never gets it
        made = namespaces.enter_with_network(*spec.network) if spec.network else namespaces.enter()
        self._layers["namespaces"] = self._layers["own_root"] = made.entered
        self._layers["user_namespace"] = made.within_user_namespace
        self._layers["sockets"] = False
        if not made.entered:
            if spec.image:
                raise OSError(errno.EPERM, "an image needs namespaces, which this worker may not create")
            if spec.detached:  # the job would take the empty place for its data
                raise OSError(errno.EPERM, "a streamed data set needs namespaces, which this worker may not create")
            return
        for place, descriptor in spec.detached.items():
            kernel.make_mounts_private()
            kernel.attach_mount(descriptor, place)
            os.close(descriptor)
        writable = {path: spec.sources.get(path, path) for path in spec.writable}
        if spec.environment.get("TMPDIR") in writable:
            writable[_SHORT_TMP], spec.environment["TMPDIR"] = writable[spec.environment["TMPDIR"]], _SHORT_TMP
        machine = (*(landlock.KERNEL if spec.image else landlock.SYSTEM), *spec.readable, *spec.devices)
        view = own_root.FileSystemView(machine, spec.mounts, writable, spec.texts, spec.image, spec.memory_bytes)
        sys.meta_path.clear()  # a later import would load a file of the image, with this process's privileges
        hidden = own_root.replace_root(view, hide_sockets=landlock.landlock_abi() < landlock.SOCKETS_ABI)
        self._layers["sockets"] = hidden and namespaces.start_loopback()
        if spec.network and not self._layers["sockets"]:
            raise OSError(errno.EPERM, "this worker cannot give a job a network of its own")

    def _serve_without_namespaces(self) -> None:
        spec = self._spec
        if not spec.served or not notifications.available():
            if spec.mounts:
                raise OSError(errno.EPERM, "a data set needs namespaces, or a supervisor with seccomp notifications")
            return
        shared, names, others = (f"{spec.served}/{name}" for name in ("shm", "sockets", "root"))
        for folder in (shared, names, others):
            os.makedirs(folder, exist_ok=True)
        if spec.user is not None:
            os.chown(shared, spec.user, spec.user)
            os.chown(names, spec.user, spec.user)
        self._served_readable = [others, *spec.mounts.values()]
        self._served_writable = [shared, names]
        own = [*spec.writable, shared, names]
        texts = dict(spec.texts)
        texts["/etc/hosts"] = texts.get("/etc/hosts", "") + f"127.0.0.1 {socket.gethostname()}\n"
        places = stand_ins(others, texts, list(spec.mounts), other_user=spec.user is not None)
        files = ServedFiles(shared, spec.mounts, places, own)
        self._handlers = {
            **ThreadNames(self._proc).handlers(files.open),
            **files.handlers(modes=spec.user is None),
            **ServedSockets(self._loopback, names, own).handlers(),
        }
        self._layers["sockets"] = self._loopback.works()
        # NCCL would pass descriptors through datagram sockets. Without these functions, it uses CUDA's older way.
        for name in ("NCCL_CUMEM_ENABLE", "NCCL_CUMEM_HOST_ENABLE", "NCCL_NVLS_ENABLE"):
            spec.environment.setdefault(name, "0")

    def _listen(self) -> None:
        for address, port in self._spec.listeners:
            if not self._layers["sockets"]:
                raise OSError(errno.EPERM, "this worker cannot give a job a network of its own")
            if self._layers["namespaces"]:
                listener = socket.create_server((address, port), backlog=128)
            else:
                listener = self._loopback.listen_for(address, port)
            with listener, socket.socket(fileno=os.dup(self._report)) as report:
                socket.send_fds(report, [b'{"event": "listening"}\n'], [listener.fileno()])

    def _own_proc(self) -> None:
        try:
            kernel.mount_proc(thread_names=self._spec.gpu)
        except OSError:
            # In a user namespace, this works only if the machine's /proc is completely visible. Without its own /proc,
            # the job sees that other processes exist, but it cannot look into them.
            if self._spec.gpu and notifications.available():
                self._handlers = ThreadNames(self._proc).with_process_numbers()
        else:
            self._layers["own_proc"] = True

    def _supervise(self, die_with_parent: Callable[[], None]) -> NoReturn:
        """Start the job, report its end and exit. The kernel or the worker then ends the job's remaining processes."""
        supervisor = os.getpid()
        self._layers["other_user"] = self._spec.user is not None
        self._layers["supervised"] = bool(self._handlers)
        if self._handlers:
            # The supervisor acts for the job, so it must not have more rights. The job's Landlock domain is inside of
            # its own, which keeps the job out of it.
            self._give_up_privileges(die_with_parent)
            self.step("protect memory", kernel.clear_dumpable)
            self.step("landlock", lambda: self._confine_files(supervisor=True))
        here, there = socket.socketpair()
        job = os.fork()
        if job == 0:
            self._become_job(supervisor, there)
        there.close()
        for listener in socket.recv_fds(here, 1, 1)[1] if self._handlers else ():
            self.step("supervisor", threading.Thread(target=self._answer, args=[listener], daemon=True).start)
        pid = status = 0
        while pid != job:
            pid, status = os.waitpid(-1, 0)
        # SIGTERM ends a shell at once, while the program that it has started still needs its grace period.
        if select.select([self._report], [], [], 0)[0] and os.read(self._report, 1):
            with contextlib.suppress(ChildProcessError):
                while True:
                    status = os.waitpid(-1, 0)[1]
        code = os.waitstatus_to_exitcode(status)
        self.say(event="ended", code=max(code, 0), signal=max(-code, 0))
        os._exit(0)

    def _answer(self, listener: int) -> None:
        self.step("supervisor", lambda: notifications.serve(listener, self._handlers))

    def _give_up_privileges(self, die_with_parent: Callable[[], None]) -> None:
        self.step("user", self._change_user)
        self.step("die with the parent", die_with_parent)
        self.step("capabilities", kernel.drop_capabilities)
        self.step("no new privileges", kernel.no_new_privileges)

    def _become_job(self, supervisor: int, to_supervisor: socket.socket) -> NoReturn:
        spec = self._spec
        self.step("signals", _default_signals)
        self.step("limits", self._set_limits)
        self._give_up_privileges(lambda: _die_with(supervisor))
        # An image's links or WORKDIR could lead through /proc/self/fd to the machine's root folder.
        self.step("descriptors", lambda: self._close_descriptors(to_supervisor.fileno()))
        self.step("landlock", lambda: self._confine_files(supervisor=False))
        self.step("folder", lambda: os.chdir(spec.folder))
        self.step("seccomp", lambda: self._filter_calls(to_supervisor))
        if spec.waits:
            self._wait_for_program()
        self._layers["seccomp"] = True
        self.say(event="jailed", layers=self._layers)
        self.step("exec", self._exec)
        os._exit(REFUSED_STATUS)

    def _wait_for_program(self) -> None:
        line = b""
        while not line.endswith(b"\n"):
            piece = os.read(self._report, 1 << 16)
            if not piece:  # the worker has given up the job
                os._exit(REFUSED_STATUS)
            line += piece
        arguments, variables = json.loads(line)
        self._spec = replace(self._spec, arguments=tuple(arguments), environment=self._spec.environment | variables)

    @property
    def _own_network(self) -> bool:
        return bool(self._layers["namespaces"] and self._layers["sockets"])

    def _filter_calls(self, to_supervisor: socket.socket) -> None:
        metadata = bool(self._spec.user is not None or self._layers["namespaces"])
        listener = seccomp.install(
            gpu=self._spec.gpu,
            metadata=metadata,
            attributes=bool(self._layers["namespaces"]),
            sockets=self._own_network,
            own_processes=bool(self._layers["namespaces"]),
            supervised=self._handlers,
        )
        if self._handlers:
            socket.send_fds(to_supervisor, [b"."], [listener])
            os.close(listener)  # with it, the job could answer its own calls

    def _exec(self) -> None:
        arguments, environment = self._spec.arguments, self._spec.environment
        program = find_program(arguments[0], environment.get("PATH", ""), self._spec.folder)
        if program is None:
            raise FileNotFoundError(errno.ENOENT, NO_PROGRAM, arguments[0])
        if self._layers["own_root"]:
            own_root.require_inner_program(program)
        os.execve(program, (program, *arguments[1:]), environment)  # noqa: S606 - no shell wanted

    def _set_limits(self) -> None:
        spec = self._spec
        processes = spec.processes
        if spec.user is None and not self._layers["namespaces"]:
            processes += _processes_of(os.getuid())  # the kernel's limit counts all processes of this user
        for what, value in (
            (resource.RLIMIT_CORE, 0),
            (resource.RLIMIT_FSIZE, spec.file_bytes),
            (resource.RLIMIT_NOFILE, spec.open_files),
            (resource.RLIMIT_NPROC, processes),
            (resource.RLIMIT_CPU, spec.cpu_seconds),
            (resource.RLIMIT_MSGQUEUE, 0),
        ):
            _lower(what, value)
        allowed = sorted(os.sched_getaffinity(0))
        if spec.cpus < len(allowed):
            # Chosen at random, so that several workers on one machine do not all use the first CPUs.
            os.sched_setaffinity(0, random.sample(allowed, spec.cpus))

    def _change_user(self) -> None:
        user = self._spec.user
        if user is not None and user != os.getuid():
            os.fchown(1, user, user)  # so that the job can open /dev/stdout
            os.setgroups(list(self._spec.groups))
            os.setresgid(user, user, user)
            os.setresuid(user, user, user)

    def _confine_files(self, *, supervisor: bool) -> None:
        spec = self._spec
        readable = ["/"] if spec.image else [*landlock.SYSTEM, *spec.readable, *self._served_readable]
        writable, devices = [*spec.writable, *self._served_writable], list(spec.devices)
        if self._layers["namespaces"]:
            readable += [*spec.texts, *spec.mounts]
            writable += own_root.PRIVATE
            devices.append(own_root.TERMINALS)
        # In a /proc of its own, the job can write only to the files of its own processes.
        thread_names = supervisor or bool(spec.gpu and self._layers["own_proc"])
        abi = landlock.confine(
            readable, writable, devices, tcp=supervisor or self._own_network, thread_names=thread_names
        )
        self._layers["landlock"] = abi
        if abi == 0 and spec.user is None and not self._layers["own_root"]:
            raise OSError(
                errno.ENOSYS,
                "nothing protects the worker's files from the job: this kernel has no Landlock (Linux 5.13; Kata "
                "Containers since May 2026), the worker may not create namespaces, and it may not run the job as "
                "another user. One of these is needed. Namespaces need another user than root, or CAP_SYS_ADMIN",
            )

    def _close_descriptors(self, to_supervisor: int) -> None:
        kernel.close_descriptors(self._report, to_supervisor)
        for kept in (self._report, to_supervisor):
            os.set_inheritable(kept, False)  # closes at exec
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        if null > 0:
            os.close(null)


def find_program(name: str, path: str, folder: str) -> str | None:
    """The executable file that a shell in ``folder`` with this PATH would run."""
    for place in [""] if "/" in name else path.split(":"):
        candidate = os.path.join(folder, place, name)
        if os.path.isfile(candidate) and os.access(candidate, os.X_OK):
            return candidate
    return None


def _yield_memory_first() -> None:
    """If the machine runs out of memory, the kernel kills the job and not the worker."""
    with open("/proc/self/oom_score_adj", "wb") as file:
        file.write(b"1000")


def _die_with(parent: int) -> None:
    kernel.die_with_parent()
    if os.getppid() != parent:  # the parent died before the call above
        os._exit(REFUSED_STATUS)


def _die_with_launcher(watched: int) -> None:
    """Like :func:`_die_with`, but for a new process namespace, in which the parent has no process ID."""
    kernel.die_with_parent()
    if select.select([watched], [], [], 0)[0]:
        os._exit(REFUSED_STATUS)


def _default_signals() -> None:
    for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def _lower(what: int, value: int) -> None:
    """Set the soft and hard limit, but never above the inherited hard limit."""
    hard = resource.getrlimit(what)[1]
    most = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(what, (most, most))


def _processes_of(user: int) -> int:
    """The number of threads that run as ``user``, as RLIMIT_NPROC counts them."""
    count = 0
    for name in os.listdir("/proc"):
        if name.isdigit():
            try:
                if os.stat(f"/proc/{name}").st_uid == user:
                    count += len(os.listdir(f"/proc/{name}/task"))
            except OSError:
                continue  # the process has ended
    return count


def _copy_on_request(control: socket.socket) -> int:
    """Be the template. This returns only in a copy, with the descriptor for its reports."""
    while ends := socket.recv_fds(control, 1, 3)[1]:
        between = os.fork()
        if between == 0:
            if os.fork():  # its orphan goes to the worker, which is a subreaper
                os._exit(0)
            os.setsid()
            with control:  # with it, a job could ask for a launcher that is not confined
                control.send(b"%d" % os.getpid())
            stdin, stdout, report = ends
            for end, place in ((stdin, 0), (stdout, 1), (stdout, 2)):
                os.dup2(end, place)
            os.close(stdin)
            os.close(stdout)
            return report
        for end in ends:
            os.close(end)
        if os.waitpid(between, 0)[1]:
            break
        control.send(b"0")
    sys.exit(REFUSED_STATUS)


def main() -> NoReturn:
    report = int(sys.argv[1])
    is_template = sys.argv[2:] == [TEMPLATE]
    if is_template:
        namespaces.usable()  # so that its copies need not try
    # It may wait for days. Another process of the worker's user could attach meanwhile, and later read the job.
    kernel.clear_dumpable()
    if is_template:
        report = _copy_on_request(socket.socket(fileno=report))
    with open(0, "rb", closefd=False) as stdin:
        given = stdin.read(_MAX_SPEC)
    if not given:  # the worker has ended
        sys.exit(REFUSED_STATUS)
    kernel.prctl(kernel.PR_SET_DUMPABLE, 1)  # to write its own files in /proc, until "protect memory"
    spec = SandboxSpec.from_json(given)
    gc.disable()
    _Launcher(spec, report).run()


if __name__ == "__main__":
    main()
