"""The worker's network code on the kernel's WireGuard, in the guest image. The guest has no network card."""

import lzma
import shutil
from pathlib import Path

import pytest

from deploy.guest import cpio
from deploy.guest.build import build
from deploy.guest.emulator import _CPU, Machine, _running
from deploy.guest.packages import Archive, pinned
from deploy.images.role_files import ROOT
from keyquorum_gpu_worker.guest.disks import ROOT_NAME

pytestmark = [
    pytest.mark.release_check,
    pytest.mark.skipif(not shutil.which("qemu-system-x86_64"), reason="this needs qemu-system-x86"),
    pytest.mark.timeout(3600),
]
SUPPORT = Path(__file__).parents[1] / "support" / "machines"
WORKER = b"python -I -m keyquorum_gpu_worker.guest"


def additions(archive, folder):
    """The test in place of the worker, and veth for its link. WireGuard is only what the image itself loads."""
    (folder / "usr/bin").mkdir(parents=True)
    archive.unpack({path: digest for path, digest in pinned("tools").items() if "/linux-image-" in path}, folder)
    (veth,) = folder.glob("usr/lib/modules/*/kernel/drivers/net/veth.ko.xz")
    init = (ROOT / "deploy/guest/init").read_bytes()
    assert WORKER in init
    files = {f"measured/{name}.py": SUPPORT / f"{name}.py" for name in ("lan", "ranks_on_lan", "ranks_in_guest")}
    return {
        **{name: path.read_bytes() for name, path in files.items()},
        "init": init.replace(WORKER, b"python /run/measured/ranks_in_guest.py"),
        "modules/99-veth.ko": lzma.decompress(veth.read_bytes()),
    }


def test_ranks_in_the_guest_image_use_the_kernels_wireguard(tmp_path):
    image, archive = ROOT / "build/guest", Archive(ROOT / "build/guest-cache")
    build(image, archive)
    more = cpio.archive(additions(archive, tmp_path / "kernel"), programs=["init"])
    (tmp_path / "initrd").write_bytes((image / "initrd").read_bytes() + more)
    qemu = [
        *("qemu-system-x86_64", "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none", "-serial", "stdio"),
        *("-accel", "tcg", "-machine", "q35", "-cpu", _CPU, "-m", "1536", "-nic", "none"),
        *("-kernel", image / "vmlinuz", "-initrd", tmp_path / "initrd", "-append", (image / "cmdline").read_text()),
        *("-drive", f"if=none,id=root,format=raw,readonly=on,file={image}/root.squashfs"),
        *("-device", f"virtio-blk-pci,drive=root,serial={ROOT_NAME}"),
    ]
    with _running(qemu, tmp_path / "console") as process:
        seen = Machine(process, tmp_path / "console").expect('{"seen":', 1800)["seen"]
    udp, call, answer, data = 17, 1, 2, 4
    assert seen == {
        "implementations": ["the kernel's WireGuard"] * 2,
        "jobs": [[["kq0", "lo"], "EPERM", "ENETUNREACH"]] * 2,
        "packets": [[udp, call], [udp, answer], [udp, data]],
        "carried": True,
        "plaintext": False,
        "endpoints": ["[2001:db8::1]:51821", "[2001:db8::2]:51821"],
        "heard": [1],
        "without the key": False,
        "packets without the key": [call, answer],
    }
