"""The guest's kernel gives its host neither memory nor messages. A job can write to these, as the name of a process.

These boots have the image's kernel, arguments and ``init``. A script takes the worker's place."""

import contextlib
import hashlib
import json
import lzma
import shutil
import socket
import subprocess
import time

import pytest

from deploy.guest import cpio
from deploy.guest.binding import kernel_arguments
from deploy.guest.build import _CMDLINE
from deploy.guest.packages import Archive, pinned
from deploy.images.role_files import ROOT

pytestmark = pytest.mark.release_check

SECRET = "patient-0815"
# Without a stack, the program crashes. The last line stands for a panic, which the host can cause with a failing disk.
WORKER = f"""#!/usr/sbin/busybox sh
sh -c 'printf {SECRET} >/proc/self/comm; ulimit -s 64; f() {{ f; }}; f' 2>/dev/null
echo the job has ended on $(nproc) processors
sleep 1
echo c >/proc/sysrq-trigger
"""


def module(folder, name):
    return lzma.decompress(next(folder.rglob(f"{name}.ko.xz")).read_bytes())


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    if not shutil.which("mksquashfs"):
        pytest.skip("needs QEMU and squashfs-tools")
    folder = tmp_path_factory.mktemp("image")
    wanted = {path: pin for path, pin in pinned("root", "tools").items() if "busybox" in path or "linux-image" in path}
    Archive(ROOT / "build/guest-cache").unpack(wanted, folder)
    root, busybox = folder / "root", folder / "usr/bin/busybox"
    for name in (
        "dev",
        "proc",
        "sys",
        "run",
        "tmp",
        "usr/bin",
        "usr/sbin",
        "usr/lib/modules",
        "usr/lib/nvidia/modules",
    ):
        (root / name).mkdir(parents=True)
    (root / "usr/lib/modules/configfs.ko").write_bytes(module(folder, "configfs"))
    for name in ("nvidia", "nvidia-uvm"):  # a driver without hardware stands in
        (root / f"usr/lib/nvidia/modules/{name}.ko").write_bytes(module(folder, "hv_vmbus"))
    shutil.copy(busybox, root / "usr/sbin")
    (root / "usr/bin/python").touch(0o755)
    (root / "usr/bin/python").write_text(WORKER)
    subprocess.run([shutil.which("mksquashfs"), root, folder / "root.squashfs"], check=True, capture_output=True)
    digest = hashlib.sha256((folder / "root.squashfs").read_bytes()).hexdigest()
    files = {
        "init": (ROOT / "deploy/guest/init").read_bytes(),
        "nvidia": (ROOT / "deploy/guest/init-nvidia").read_bytes(),
        "busybox": busybox.read_bytes(),
        "root.sha256": f"{digest}  /root.squashfs\n".encode(),
    }
    for name in ("loop", "squashfs", "virtio_blk"):
        files[f"modules/{name}.ko"] = module(folder, name)
    (folder / "initrd").write_bytes(cpio.archive(files, programs=("init", "busybox")))
    return folder


def console_of(image, *options, sysrq=b"", arguments="", root_bus="pcie.0", modules=None, starts=True):
    """Boots without a network, and sends the key ``sysrq`` again and again until the machine stops."""
    more = {f"modules/{number:02}-{name}.ko": data for number, (name, data) in enumerate((modules or {}).items())}
    (image / "booted").write_bytes((image / "initrd").read_bytes() + cpio.archive(more))
    monitor, theirs = socket.socketpair()
    cmdline = _CMDLINE + arguments
    command = [
        *("qemu-system-x86_64", "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-m", "256"),
        *("-accel", "tcg", "-machine", "q35,smm=off,sata=off"),
        *("-chardev", f"stdio,id=console,logfile={image}/console", "-serial", "chardev:console"),
        *("-kernel", next(image.glob("boot/vmlinuz-*")), "-initrd", image / "booted", "-append", cmdline),
        *("-drive", f"if=none,id=root,format=raw,readonly=on,file={image}/root.squashfs"),
        *("-chardev", f"socket,id=monitor,fd={theirs.fileno()}", "-mon", "monitor,mode=control", *options),
        *("-device", f"virtio-blk-pci,drive=root,serial=keyquorum-root,bus={root_bus}"),
    ]
    send_break = {"execute": "chardev-send-break", "arguments": {"id": "console"}}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "pass_fds": [theirs.fileno()]}
    with monitor, theirs, subprocess.Popen(command, 0, **pipes) as machine:
        theirs.close()
        try:
            monitor.sendall(b'{"execute": "qmp_capabilities"}')
            with contextlib.suppress(ConnectionError):
                while sysrq and monitor.recv(1 << 16):
                    monitor.sendall(json.dumps(send_break).encode())
                    time.sleep(0.02)
                    machine.stdin.write(sysrq)
                    time.sleep(0.02)
            machine.wait()
        finally:
            machine.kill()
    console = (image / "console").read_text(errors="replace")
    assert ("the job has ended" in console) is starts, console
    return console


def test_sysrq_during_the_boot_does_not_bring_the_kernels_messages_to_the_console(image):
    console = console_of(image, sysrq=b"9")
    assert "Loglevel set to 9" in console
    assert [line for line in console.splitlines() if SECRET in line or "RAX:" in line] == []


def test_a_panic_leaves_no_log_in_the_hosts_store_for_errors(image, tmp_path):
    store = tmp_path / "store"
    memory = f"memory-backend-file,id=store,mem-path={store},size=64K,share=on"
    console_of(image, "-object", memory, "-device", "acpi-erst,memdev=store")
    assert store.read_bytes().count(b"CPER") == 0  # each record begins with this


@pytest.mark.parametrize(("section", "leaked"), [("tdx", b"c"), ("sev-snp", b"")])
def test_only_evidence_that_covers_acpi_tables_lets_their_programs_read_memory(image, tmp_path, section, leaked):
    def byte_at(name, space, address):
        region = b"\x5b\x80R" + name + bytes([space, 0x0C]) + address.to_bytes(4, "little") + b"\x01"
        return region + b"\x5b\x81\x0bR" + name + b"\x01F" + name + b"\x08"

    # This program stores the first byte of the kernel's arguments in the debug port.
    (tmp_path / "table").write_bytes(byte_at(b"MEM", 0, 0x20000) + byte_at(b"OUT", 1, 0xE9) + b"\x70FMEMFOUT")
    options = "-smp", "2", "-acpitable", f"sig=SSDT,data={tmp_path}/table", "-debugcon", f"file:{tmp_path}/port"
    assert "on 2 processors" in console_of(image, *options, arguments=kernel_arguments([section]))
    assert (tmp_path / "port").read_bytes() == leaked


def test_a_disk_behind_a_root_port_works_without_acpi_programs(image):
    port = "-device", "pcie-root-port,id=p1,chassis=1"
    assert "has ended" in console_of(image, *port, root_bus="p1", arguments=kernel_arguments(["sev-snp"]))


def test_missing_hardware_is_no_error(image):
    console = console_of(image, modules={name: module(image, name) for name in ("hv_vmbus", "hv_netvsc")})
    assert '"loaded": "loop squashfs virtio_blk configfs"' in console
    assert '"without_hardware": "hv_vmbus hv_netvsc nvidia nvidia-uvm"' in console
    assert '"error"' not in console


def test_a_module_that_comes_before_its_dependency_stops_the_machine(image):
    console = console_of(image, modules={"sev-guest": module(image, "sev-guest")}, starts=False)
    assert "the kernel module sev-guest did not load: unknown symbol" in console
    assert "Unknown symbol tsm_" in console


def test_a_driver_that_cannot_start_an_existing_device_stops_the_machine(image):
    # Like a failing sev-guest on SEV-SNP, this module answers "No such device" although its platform device exists.
    console = console_of(image, modules={"serial8250": module(image, "hv_vmbus")}, starts=False)
    assert "serial8250 did not load: it cannot start its device (No such device)" in console
