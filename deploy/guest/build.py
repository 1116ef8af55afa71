"""Builds the guest image's files. Their bytes depend only on this repository."""

from __future__ import annotations

import hashlib
import lzma
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from deploy.guest import cpio, nvidia
from deploy.guest.disk import write_disk
from deploy.guest.packages import Archive, digest_of, pinned
from deploy.guest.toolbox import run_inside
from deploy.guest.uki import unify
from deploy.images.role_files import ROOT, install
from keyquorum_gpu_worker.guest.network import LEASE_SCRIPT
from keyquorum_gpu_worker.guest.scratch_disk import SCRATCH

FILES = ("vmlinuz", "initrd", "cmdline", "root.squashfs", "OVMF.fd", "stub.efi")
UKI, DISK = "keyquorum.efi", "disk.raw"
"""These two are put together from :data:`FILES`."""
# The host reads the console and types on it. So the kernel prints no registers there, and obeys no SysRq key.
# At a panic, pstore would copy the kernel's log and the registers to any store that the host offers.
# The host also writes the random seed that the firmware and the stub pass on. So it does not count as entropy.
# Disks of clouds can pause for longer than NVMe's usual 30 seconds.
_CMDLINE = (
    "console=ttyS0 loglevel=0 sysctl.kernel.sysrq=0 panic=-1 oops=panic nohibernate cryptomgr.notests"
    " pstore.backend=none random.trust_bootloader=off nvme_core.io_timeout=240 rdinit=/init"
)
# Emulated firmware hashes the initrd slowly, so it has only the modules that reach the root. NVMe is built in.
_FOR_THE_ROOT = ("loop", "squashfs", "virtio_blk", "virtio_scsi", "sd_mod", "hv_storvsc", "pci-hyperv")
# The guest has no modprobe, and a cipher is not among the dependencies of the driver that asks for it by name.
# So all ciphers come first: sev-guest needs gcm(aes) while it loads, and aesni-intel provides that.
_CIPHERS = ("aesni-intel", "sha256-ssse3", "xts", "cts")
_FOR_THE_WORKER = (
    *_CIPHERS,
    *("overlay", "fuse", "vmw_vsock_virtio_transport", "sev-guest", "tdx-guest", "dm-crypt", "dm-integrity"),
    *("virtio_net", "wireguard"),
    *("hv_netvsc", "mana", "mlx4_en", "mlx5_core"),  # Azure
    *("gve", "idpf"),  # Google Cloud
    *("ena", "ixgbevf"),  # Amazon's and Intel's virtual network cards
)
_PREFIX = "opt/keyquorum"
_UNUSED = (
    *(f"usr/share/{name}" for name in ("doc", "info", "lintian", "locale", "man")),
    "usr/lib/x86_64-linux-gnu/gconv",
    f"{_PREFIX}/lib/*/site-packages/numpy/**/tests",
)
_SOURCES = ("core", "protos", "runtime", "gpu_worker", "deploy/guest", "deploy/images")
_ETC = {
    "passwd": "root:*:0:0::/:/bin/false\nnobody:*:65534:65534::/:/bin/false\n",
    "group": "root:*:0:\nnogroup:*:65534:\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}


def build(
    out: Path,
    archive: Archive,
    *,
    driver: nvidia.Installer | None = None,
    step: Callable[[str], None] = lambda text: None,
) -> None:
    """Write the image's files to ``out``, unless they are up to date. Raises :class:`KeyquorumError`."""
    if driver:
        driver.check()
    stamp, sources = out / ".built", f"{_digest_of_sources()} {driver and driver.sha256}\n"
    complete = all((out / name).exists() for name in (stamp.name, *FILES, UKI, DISK))
    if complete and stamp.read_text() == sources + _sums(out):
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
        early = _add_modules(tools, root, release, nvidia.MODULES if driver else ())
        if driver:
            step("adding NVIDIA's driver; the first build compiles it")
            early |= nvidia.add_driver(driver, archive, tools, root, release)
        step("installing the worker")
        _install_worker(root, ["gpu_worker/nvidia"] if driver else [])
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
            "stub.efi": (tools / "usr/lib/systemd/boot/efi/linuxx64.efi.stub").read_bytes(),
        }
    write_image(out, files)
    stamp.write_text(sources + _sums(out))


def write_image(out: Path, files: Mapping[str, bytes]) -> None:
    """Write :data:`FILES`, the unified kernel image and the disk that are made of them, and their digests."""
    out.mkdir(parents=True, exist_ok=True)
    for name in FILES:
        (out / name).write_bytes(files[name])
    unified = unify(files["stub.efi"], kernel=files["vmlinuz"], initrd=files["initrd"], cmdline=files["cmdline"])
    (out / UKI).write_bytes(unified)
    write_disk(out / DISK, unified, files["root.squashfs"])
    (out / "SHA256SUMS").write_text(_sums(out))


def _sums(image: Path) -> str:
    return "".join(f"{digest_of(image / name)}  {name}\n" for name in (*FILES, UKI, DISK))


def _digest_of_sources() -> str:
    paths = sorted(path for name in _SOURCES for path in (ROOT / name).rglob("*") if "__pycache__" not in path.parts)
    listed = "".join(f"{digest_of(path)} {path}\n" for path in (*paths, ROOT / "requirements.lock") if path.is_file())
    return hashlib.sha256(listed.encode()).hexdigest()


def _add_modules(tools: Path, root: Path, release: str, more: Sequence[str]) -> dict[str, bytes]:
    """Put kernel modules into ``root``, and return those for the initrd. Their names give the order of loading."""
    run_inside(tools, "depmod", release)
    early = _with_dependencies(tools, release, _FOR_THE_ROOT)
    late = [each for each in _with_dependencies(tools, release, (*_FOR_THE_WORKER, *more)) if each not in early]
    (root / "usr/lib/modules").mkdir()
    for name, data in _numbered(late).items():
        (root / "usr/lib" / name).write_bytes(data)
    return _numbered(early)


def _with_dependencies(tools: Path, release: str, names: Sequence[str]) -> list[Path]:
    listed = run_inside(tools, "modprobe", "--all", "--show-depends", f"--set-version={release}", *names)
    return list(dict.fromkeys(tools / word.lstrip("/") for word in listed.split() if word.endswith(".ko.xz")))


def _numbered(paths: Sequence[Path]) -> dict[str, bytes]:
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
    for name in ("dev", "proc", "sys", "run", "tmp", "var", "etc/ssl/certs", SCRATCH.name):
        (root / name).mkdir(parents=True, exist_ok=True)
    for name, text in _ETC.items():
        (root / "etc" / name).write_text(text)
    for name in ("hosts", "resolv.conf"):
        (root / "etc" / name).symlink_to(f"../run/{name}")
    if not (root / "var/run").is_symlink():
        shutil.rmtree(root / "var/run", ignore_errors=True)
        (root / "var/run").symlink_to("../run")
    (root / "usr/bin/busybox").replace(root / "usr/sbin/busybox")
    shutil.copyfile(Path(__file__).with_name("dhcp-lease"), root / LEASE_SCRIPT.lstrip("/")).chmod(0o755)
    authorities = sorted(root.glob("usr/share/ca-certificates/mozilla/*.crt"), key=bytes)
    (root / "etc/ssl/certs/ca-certificates.crt").write_bytes(b"\n".join(each.read_bytes() for each in authorities))
    (root / "usr/lib/ssl").mkdir(exist_ok=True)
    (root / "usr/lib/ssl/cert.pem").unlink(missing_ok=True)  # the package openssl has this link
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
