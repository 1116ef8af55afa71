"""Builds the guest image's files. Their bytes depend only on this repository."""

from __future__ import annotations

import hashlib
import lzma
import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from deploy.guest import cpio, nvidia
from deploy.guest.packages import Archive, digest_of, pinned
from deploy.guest.toolbox import run_inside
from deploy.images.role_files import ROOT, install

__all__ = ["FILES", "build", "write_image"]

FILES = ("vmlinuz", "initrd", "cmdline", "root.squashfs", "OVMF.fd")
# The host reads the console and types on it. So the kernel prints no registers there, and obeys no SysRq key.
_CMDLINE = (
    "console=ttyS0 loglevel=0 sysctl.kernel.sysrq=0 panic=-1 oops=panic nohibernate cryptomgr.notests rdinit=/init"
)
_MODULES = ("loop", "squashfs", "overlay", "virtio_blk", "virtio_net", "vmw_vsock_virtio_transport")
_FOR_EVIDENCE = ("aesni-intel", "sev-guest", "tdx-guest")
_PREFIX = "opt/keyquorum"
_UNUSED = (
    *(f"usr/share/{name}" for name in ("doc", "info", "lintian", "locale", "man")),
    "usr/lib/x86_64-linux-gnu/gconv",
    f"{_PREFIX}/lib/*/site-packages/numpy/**/tests",
)
_SOURCES = ("core", "protos", "gpu_worker", "deploy/guest", "deploy/images")
_ETC = {
    "passwd": "root:*:0:0::/:/bin/false\nnobody:*:65534:65534::/:/bin/false\n",
    "group": "root:*:0:\nnogroup:*:65534:\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}


def build(out: Path, archive: Archive, *, gpu: bool = False, step: Callable[[str], None] = lambda text: None) -> None:
    """Write :data:`FILES` to ``out``, unless they are up to date. Raises :class:`UnavailableError`."""
    stamp, sources = out / ".built", f"{_digest_of_sources()} {gpu}\n"
    if all((out / name).exists() for name in (stamp.name, *FILES)) and stamp.read_text() == sources + _sums(out):
        step(f"the image in {out} is up to date")
        return
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".work-", dir=out) as folder:
        tools = Path(folder).absolute()
        root = tools / "image"
        step("unpacking the pinned Debian packages")
        archive.unpack(pinned("tools"), tools)
        archive.unpack(pinned("root"), root)
        (kernel,) = tools.glob("boot/vmlinuz-*")
        release = kernel.name.removeprefix("vmlinuz-")
        early = _modules(tools, release, *_MODULES, *_FOR_EVIDENCE, *(nvidia.MODULES if gpu else ()))
        if gpu:
            step("adding NVIDIA's driver; the first build compiles it")
            early |= nvidia.add_driver(archive, tools, root, release)
        step("installing the worker")
        _install_worker(root, ["gpu_worker/nvidia"] if gpu else [])
        _configure(root)
        step("compiling and compressing the root file system")
        packed = _pack(tools, root)
        early["root.sha256"] = f"{hashlib.sha256(packed).hexdigest()}  /root.squashfs\n".encode()
        early["busybox"] = (root / "usr/sbin/busybox").read_bytes()
        early["init"] = Path(__file__).with_name("init").read_bytes()
        files = {
            "vmlinuz": kernel.read_bytes(),
            "initrd": cpio.archive(early, programs=("init", "busybox")),
            "cmdline": _CMDLINE.encode(),
            "root.squashfs": packed,
            "OVMF.fd": (tools / "usr/share/ovmf/OVMF.fd").read_bytes(),
        }
    write_image(out, files)
    stamp.write_text(sources + _sums(out))


def write_image(out: Path, files: Mapping[str, bytes]) -> None:
    out.mkdir(parents=True, exist_ok=True)
    for name in FILES:
        (out / name).write_bytes(files[name])
    (out / "SHA256SUMS").write_text(_sums(out))


def _sums(image: Path) -> str:
    return "".join(f"{digest_of(image / name)}  {name}\n" for name in FILES)


def _digest_of_sources() -> str:
    paths = sorted(path for name in _SOURCES for path in (ROOT / name).rglob("*") if "__pycache__" not in path.parts)
    listed = "".join(f"{digest_of(path)} {path}\n" for path in (*paths, ROOT / "requirements.lock") if path.is_file())
    return hashlib.sha256(listed.encode()).hexdigest()


def _modules(tools: Path, release: str, *names: str) -> dict[str, bytes]:
    """Kernel modules with their dependencies, numbered in the order in which they are loaded."""
    run_inside(tools, "depmod", release)
    listed = run_inside(tools, "modprobe", "--all", "--show-depends", f"--set-version={release}", *names)
    paths = dict.fromkeys(tools / word.lstrip("/") for word in listed.split() if word.endswith(".ko.xz"))
    return {f"modules/{number:02}-{path.stem}": lzma.decompress(path.read_bytes()) for number, path in enumerate(paths)}


def _install_worker(root: Path, extras: list[str]) -> None:
    python = (root / "usr/bin/python3").readlink().name
    install("gpu_worker", extras, root, f"/{_PREFIX}", python.removeprefix("python"))
    # The TPM's library has no wheel, so it comes from Debian.
    (root / _PREFIX / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = true\n")
    for name in ("python", "python3"):
        (root / _PREFIX / "bin" / name).symlink_to(f"/usr/bin/{python}")


def _configure(root: Path) -> None:
    """Do the work of the packages' installation scripts."""
    for folder in [each for pattern in _UNUSED for each in root.glob(pattern)]:
        shutil.rmtree(folder)
    for name in ("dev", "proc", "sys", "run", "tmp", "var", "etc/ssl/certs"):
        (root / name).mkdir(parents=True, exist_ok=True)
    for name, text in _ETC.items():
        (root / "etc" / name).write_text(text)
    for name in ("hosts", "resolv.conf"):
        (root / "etc" / name).symlink_to(f"../run/{name}")
    if not (root / "var/run").is_symlink():
        shutil.rmtree(root / "var/run", ignore_errors=True)
        (root / "var/run").symlink_to("../run")
    (root / "usr/bin/busybox").replace(root / "usr/sbin/busybox")
    authorities = sorted(root.glob("usr/share/ca-certificates/mozilla/*.crt"), key=bytes)
    (root / "etc/ssl/certs/ca-certificates.crt").write_bytes(b"\n".join(each.read_bytes() for each in authorities))
    (root / "usr/lib/ssl").mkdir(exist_ok=True)
    (root / "usr/lib/ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")


def _pack(tools: Path, root: Path) -> bytes:
    inside = f"/{root.name}"
    run_inside(tools, "ldconfig", "-r", inside)
    shutil.rmtree(root / "var/cache", ignore_errors=True)  # ldconfig writes inode numbers there
    # One process compiles all files in a fixed order: bytecode can depend on the strings that it has interned.
    compile_all = ("python3", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", "-s", inside, "-p", "/")
    run_inside(tools, *compile_all, f"{inside}/usr/lib", f"{inside}/{_PREFIX}/lib")
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
    options = ("-all-root", "-no-xattrs", "-no-hardlinks", "-exit-on-error", "-mem", "256M", "-comp", "zstd")
    run_inside(tools, "mksquashfs", inside, "/root.squashfs", *options, "-Xcompression-level", "6")
    return (tools / "root.squashfs").read_bytes()
