"""Boots an image under QEMU's software emulation, with swtpm. The guest can reach one port of this machine."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import struct
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from deploy.guest.build import DISK
from deploy.guest.toolbox import run
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_gpu_worker.guest.disks import ROOT_NAME
from keyquorum_gpu_worker.guest.volume import SERIAL

ADDRESS, COORDINATOR = "10.0.2.15/24", "10.0.2.100:7400"
"""Addresses in a network that exists only inside the QEMU process."""
_PACKAGES = {"qemu-system-x86_64": "qemu-system-x86", "swtpm": "swtpm", "swtpm_setup": "swtpm-tools", "socat": "socat"}
_PATIENCE = 600
# NumPy needs these features. On an Intel model, Linux would isolate its page tables, which is slow to emulate.
_CPU = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdrand,+aes"


def require_programs() -> None:
    if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program)]:
        raise UnavailableError(
            Reason.NOT_FOUND, "the emulator is not installed", next_step=f"Run: apt-get install {' '.join(missing)}"
        )


def manufacture_tpm(state: Path, maker: Path) -> tuple[bytes, bytes]:
    """Make a TPM in the folder ``state``. Returns the certificates of its maker: the issuer's and the root."""
    state.mkdir(parents=True)
    maker.mkdir(exist_ok=True)
    (maker / "options").write_text("--platform-manufacturer keyquorum\n--platform-version 1\n--platform-model demo\n")
    (maker / "ca.conf").write_text(
        f"statedir = {maker}\nsigningkey = {maker}/key.pem\nissuercert = {maker}/issuer.pem\n"
        f"certserial = {maker}/serial\n"
    )
    (maker / "setup.conf").write_text(
        f"create_certs_tool = {shutil.which('swtpm_localca')}\n"
        f"create_certs_tool_config = {maker}/ca.conf\ncreate_certs_tool_options = {maker}/options\n"
    )
    options = ("--tpm2", "--create-ek-cert", "--pcr-banks", "sha256")
    run("swtpm_setup", *options, "--tpmstate", state, "--config", maker / "setup.conf")
    return (maker / "issuer.pem").read_bytes(), (maker / "swtpm-localca-rootca-cert.pem").read_bytes()


@dataclass(slots=True)
class Machine:
    """A running guest. ``console`` is the file with all that it printed."""

    process: subprocess.Popen[bytes]
    console: Path
    _lines_read: int = 0

    def expect(self, text: str, patience: float = _PATIENCE) -> dict[str, Any]:
        """Wait for the next JSON line that contains ``text``. Raises :class:`UnavailableError` if none comes."""
        deadline = time.monotonic() + patience
        while True:
            over = self.process.poll() is not None or time.monotonic() > deadline
            printed = self.console.read_bytes().decode(errors="replace")
            for line in printed.split("\n")[self._lines_read : -1]:
                self._lines_read += 1
                if text in line and "{" in line:
                    return dict(json.loads(line[line.index("{") :]))
            if over:
                raise UnavailableError(
                    Reason.UNAVAILABLE, f"the guest did not print {text!r}; its console ends with {printed[-1500:]!r}"
                )
            time.sleep(0.1)

    def type(self, line: bytes) -> None:
        assert self.process.stdin is not None  # noqa: S101 - boot opens it
        self.process.stdin.write(line + b"\n")


@contextlib.contextmanager
def boot(
    image: Path, volume: bytes, tpm: Path, coordinator: str, options: Sequence[str] = (), *, uefi: bool = False
) -> Iterator[Machine]:
    """Run a guest until the block ends. ``tpm`` is the absolute folder of its TPM; ``options`` are more for QEMU.

    With ``uefi``, the firmware boots the image's disk, as in a cloud. Otherwise QEMU hands it the kernel."""
    (tpm / "volume").write_bytes(volume)
    control, console = tpm / "control", tpm / "console.log"
    control.unlink(missing_ok=True)
    _advance_clock(tpm)
    swtpm = ["swtpm", "socket", "--tpm2", "--tpmstate", f"dir={tpm}", "--ctrl", f"type=unixio,path={control}"]
    qemu = [
        *("qemu-system-x86_64", "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio"),
        *("-accel", "tcg", "-machine", "q35,smm=off,sata=off", "-cpu", _CPU, "-m", "3072"),
        *("-bios", f"{image}/OVMF.fd", *(_from_disk if uefi else _directly)(image, tpm / "volume")),
        *(word for ip in "46" for word in ("-fw_cfg", f"opt/org.tianocore/IPv{ip}PXESupport,string=n")),
        *("-chardev", f"socket,id=tpm,path={control}", "-tpmdev", "emulator,id=tpm,chardev=tpm"),
        *("-device", "tpm-tis,tpmdev=tpm"),
        *("-netdev", f"user,id=net,restrict=on,ipv6=off,guestfwd=tcp:{COORDINATOR}-cmd:socat - TCP:{coordinator}"),
        *("-device", "virtio-net-pci,netdev=net,romfile=", *options),
    ]
    with _running(swtpm, tpm / "swtpm.log") as chip:
        while not control.exists() and chip.poll() is None:
            time.sleep(0.02)
        with _running(qemu, console) as process:
            yield Machine(process, console)


def _advance_clock(tpm: Path) -> None:
    """Set the TPM's clock to this machine's. swtpm can lose time when it is ended, and custodians then refuse it."""
    path = tpm / "commands"
    path.unlink(missing_ok=True)
    swtpm = ["swtpm", "socket", "--tpm2", "--tpmstate", f"dir={tpm}", "--server", f"type=unixio,path={path}"]
    owner, password = 0x40000001, 0x40000009
    clock_set = struct.pack(">HIIIIIHBHQ", 0x8002, 35, 0x128, owner, 9, password, 0, 0, 0, time.time_ns() // 10**6)
    shutdown = struct.pack(">HIIH", 0x8001, 12, 0x145, 0)
    with (
        _running([*swtpm, "--flags", "not-need-init,startup-clear"], tpm / "swtpm.log") as chip,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        while connection.connect_ex(str(path)) and chip.poll() is None:
            time.sleep(0.02)
        for command in (clock_set, shutdown):
            connection.sendall(command)
            if (status := connection.recv(4096)[6:10]) != bytes(4):
                raise UnavailableError(Reason.UNAVAILABLE, "swtpm did not set its clock", actual=status.hex())


def nvme(name: str, file: Path, *, drive: str = "", device: str = "") -> tuple[str, ...]:
    """QEMU's options for an NVMe disk. ``drive`` and ``device`` are more settings, each after a comma."""
    return (
        *("-drive", f"if=none,id={name},format=raw,file={file}{drive}"),
        *("-device", f"nvme,drive={name},serial=disk-{name}{device}"),
    )


def _from_disk(image: Path, volume: Path) -> tuple[str, ...]:
    return (*nvme("a", volume), *nvme("b", image / DISK, drive=",snapshot=on", device=",bootindex=0"))


def _directly(image: Path, volume: Path) -> tuple[str, ...]:
    return (
        *("-kernel", f"{image}/vmlinuz", "-initrd", f"{image}/initrd"),
        *("-append", (image / "cmdline").read_text(), *_unchanged_kernel(image)),
        *("-drive", f"if=none,id=volume,format=raw,readonly=on,file={volume}"),
        *("-device", f"virtio-blk-pci,drive=volume,serial={SERIAL}"),
        *("-drive", f"if=none,id=root,format=raw,readonly=on,file={image}/root.squashfs"),
        *("-device", f"virtio-blk-pci,drive=root,serial={ROOT_NAME}"),
    )


def _unchanged_kernel(image: Path) -> tuple[str, ...]:
    """QEMU writes addresses into the kernel's header. From version 10, it also gives the firmware the original."""
    major = int(run("qemu-system-x86_64", "--version").split()[3].partition(".")[0])
    return () if major >= 10 else ("-fw_cfg", f"etc/boot/kernel,file={image}/vmlinuz")


@contextlib.contextmanager
def _running(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as out, subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=out, stderr=out) as process:
        try:
            yield process
        finally:
            process.terminate()
