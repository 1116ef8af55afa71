"""Tries what jobs do. It prints ``NAME ok`` or ``NAME CAUSE`` for each probe.

Arguments: the path of a data set, then the names of the probes. This program runs in the sandbox and imports only the
standard library.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import socket
import sys
import threading

_MARK = 1337
_SECONDS = 120  # for one step that takes milliseconds
_KERNEL = b"""
.version 6.0
.target sm_50
.address_size 64
.visible .entry mark(.param .u64 place)
{
    .reg .b64 %rd<3>;
    .reg .b32 %r<2>;
    ld.param.u64 %rd1, [place];
    cvta.to.global.u64 %rd2, %rd1;
    mov.u32 %r1, 1337;
    st.global.u32 [%rd2], %r1;
    ret;
}
"""


def _expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise ValueError(f"expected {expected!r}, got {actual!r}")


def scratch() -> None:
    with open("written", "w+b") as file:
        file.write(bytes(1 << 16))
        file.seek(0)
        _expect(len(file.read()), 1 << 16)


def programs() -> None:
    """Compiled packages and images are mapped from the scratch folder."""
    import mmap

    with open("program", "w+b") as file:
        file.write(b".")
        file.flush()
        mmap.mmap(file.fileno(), 1, prot=mmap.PROT_READ | mmap.PROT_EXEC).close()


def installer() -> None:
    for name in ("pip", "venv"):
        if importlib.util.find_spec(name) is None:
            raise ModuleNotFoundError(f"the worker's Python has no {name}")


def processes() -> None:
    import multiprocessing

    with multiprocessing.get_context("fork").Pool(1) as pool:
        _expect(pool.apply_async(abs, [-_MARK]).get(_SECONDS), _MARK)


def limits() -> None:
    """Linux exempts root from the limit on processes, also without capabilities and in a user namespace."""
    import resource

    before = resource.getrlimit(resource.RLIMIT_NPROC)
    resource.setrlimit(resource.RLIMIT_NPROC, (0, before[1]))
    try:
        if (child := os.fork()) == 0:
            os._exit(0)
        os.waitpid(child, 0)
    except BlockingIOError:
        return
    finally:
        resource.setrlimit(resource.RLIMIT_NPROC, before)
    raise PermissionError("jobs run as root, so the kernel does not limit the number of their processes")


def _talk(listener: socket.socket, address: object) -> None:
    with listener, socket.socket(listener.family, listener.type) as caller:
        caller.settimeout(_SECONDS)
        caller.connect(address)  # type: ignore[arg-type]
        caller.sendall(b".")
        with listener.accept()[0] as called:
            _expect(called.recv(1), b".")


def sockets() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    _talk(listener, ("localhost", listener.getsockname()[1]))
    _talk(socket.create_server("socket", family=socket.AF_UNIX), "socket")


def egress() -> None:
    with socket.create_connection(("check.invalid", 443), _SECONDS) as connection:
        _expect(connection.recv(1), b".")


def data() -> None:
    _expect(os.listdir(sys.argv[1]), ["file"])
    with open(f"{sys.argv[1]}/file", "rb") as file:
        _expect(len(file.read()), os.stat(file.name).st_size)


def _memory_file(name: bytes) -> int:
    """Portable builds of Python, such as conda's, lack ``os.memfd_create``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "memfd_create")
    return descriptor


def gpu_start() -> None:
    """What the drivers of CUDA and NCCL ask of the system before they use a GPU."""
    done = threading.Event()
    thread = threading.Thread(target=done.wait, daemon=True)
    thread.start()
    with open(f"/proc/self/task/{thread.native_id}/comm", "wb") as file:
        file.write(b"cuda-EvtHandlr")
    done.set()
    namespace = os.stat(f"/proc/{os.getpid()}/ns/pid").st_ino
    listener, name = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET), f"\0cuda-uvmfd-{namespace}-{os.getpid()}\0"
    listener.bind(name)
    listener.listen()
    _talk(listener, name)
    os.close(_memory_file(b"cuda"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as proxy:
        proxy.bind(f"\0tmp/nccl-socket-0-{os.getpid()}".ljust(108, "\0"))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as interfaces:
        interfaces.bind((0, 0))
    shared = os.open("/dev/shm/nccl-check", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)  # noqa: S108 - the job's own
    os.posix_fallocate(shared, 0, 4096)
    os.unlink("/dev/shm/nccl-check")  # noqa: S108
    os.close(shared)


def gpu() -> None:
    """Runs a kernel on the first visible GPU through CUDA's driver API, and reads what it wrote."""
    cuda = ctypes.CDLL("libcuda.so.1")

    def call(name: str, *arguments: object) -> None:
        if status := getattr(cuda, name)(*arguments):
            text = ctypes.c_char_p()
            cuda.cuGetErrorName(status, ctypes.byref(text))
            raise OSError(f"{name} returned {status} ({(text.value or b'unknown').decode()})")

    device, memory, result = ctypes.c_int(), ctypes.c_uint64(), ctypes.c_uint32()
    context, module, function = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_void_p()
    call("cuInit", 0)
    call("cuDeviceGet", ctypes.byref(device), 0)
    call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
    call("cuCtxSetCurrent", context)
    call("cuModuleLoadData", ctypes.byref(module), _KERNEL)
    call("cuModuleGetFunction", ctypes.byref(function), module, b"mark")
    call("cuMemAlloc_v2", ctypes.byref(memory), ctypes.c_size_t(4))
    parameters = (ctypes.c_void_p * 1)(ctypes.addressof(memory))
    call("cuLaunchKernel", function, 1, 1, 1, 1, 1, 1, 0, None, parameters, None)
    call("cuCtxSynchronize")
    call("cuMemcpyDtoH_v2", ctypes.byref(result), memory, ctypes.c_size_t(4))
    _expect(result.value, _MARK)


def main(names: list[str]) -> None:
    for name in names:
        try:
            globals()[name]()
        except Exception as error:
            print(name, f"{type(error).__name__}: {error}".replace("\n", " "))
        else:
            print(name, "ok")


if __name__ == "__main__":
    main(sys.argv[2:])
