"""The UEFI disk, its predicted registers, and how the guest finds its devices. tests/guest boots it."""

import hashlib
import json
import struct
import subprocess
import zlib

import pytest

from deploy.guest.disk import write_disk
from deploy.guest.nvidia import Installer, install_files
from deploy.images.role_files import ROOT
from keyquorum.cli import run
from keyquorum_core.errors import KeyquorumError, MalformedError, StateError
from keyquorum_core.offline.measure.disk_boot import partition_event
from keyquorum_core.offline.measure.pe_image import authenticode, sections
from keyquorum_core.offline.measure.tdx import disk_boot_rtmrs
from keyquorum_core.offline.measure.tpm2 import disk_boot_pcrs
from keyquorum_gpu_worker.guest import disks
from keyquorum_gpu_worker.guest.network import cards
from keyquorum_gpu_worker.guest.programs import run as run_program
from keyquorum_gpu_worker.jobs.environment.driver import parse_driver
from tests.support.machines.firmware import pe_image
from tests.support.machines.guest import partition_table, small_volume, stub, unified
from tests.support.software import write
from tests.support.vendor import read_reference

VOLUME = json.dumps(json.loads(small_volume()), sort_keys=True).encode()


def test_the_unified_image_contains_the_files_exactly():
    found = sections(unified())
    assert (found[".linux"], found[".initrd"], found[".cmdline"]) == (pe_image(), b"files", b"quiet")


@pytest.mark.parametrize(
    ("change", "pcrs"),
    [
        ({"kernel": pe_image(trailing=b"x")}, {4, 11}),
        ({"initrd": b"Files"}, {4, 9, 11}),
        ({"cmdline": b"a"}, {4, 9, 11}),
    ],
)
def test_each_file_changes_its_pcrs(change, pcrs):
    assert {pcr for pcr, _ in disk_boot_pcrs(unified(**change)).items() - disk_boot_pcrs(unified()).items()} == pcrs


@pytest.mark.parametrize(
    "image",
    [
        unified(stub(258)),
        unified(stub(more=[".osrel"])),
        unified(stub(more=[".linux"])),
        unified(cmdline=b"quiet\n"),
        unified()[:-1],
        stub(),
    ],
    ids=["newer stub", "more files", "two kernels", "line break", "cut off", "no kernel"],
)
def test_an_image_that_would_measure_differently_gets_no_prediction(image):
    with pytest.raises(MalformedError):
        disk_boot_pcrs(image)


def test_rtmr1_has_the_partition_table_before_the_programs():
    table = partition_table()
    texts = [
        b"Calling EFI Application from Boot Option",
        bytes(4),
        table[512:604] + b"\1" + bytes(7) + table[1024:1152],
    ]
    texts += [b"Exit Boot Services Invocation", b"Exit Boot Services Returned with Success"]
    digests = [hashlib.sha384(each).digest() for each in texts]
    digests[3:3] = [authenticode(unified(), "sha384"), authenticode(pe_image(), "sha384")]
    register = bytes(48)
    for digest in digests:
        register = hashlib.sha384(register + digest).digest()
    assert disk_boot_rtmrs(unified(), table)[0] == register
    with pytest.raises(MalformedError, match="no GUID partition table"):
        partition_event(bytes(len(table)))


@pytest.fixture
def image(tmp_path):
    (tmp_path / "keyquorum.efi").write_bytes(unified())
    write_disk(tmp_path / "disk.raw", unified(), b"root".ljust(4096))
    return tmp_path


@pytest.mark.slow
def test_the_disk_has_whole_gib_and_two_valid_partition_tables(image):
    assert (image / "disk.raw").stat().st_size == 1 << 30
    with (image / "disk.raw").open("rb") as disk:

        def read(sector, size):
            disk.seek(sector * 512)
            return disk.read(size)

        for sector in (1, (1 << 21) - 1):
            header = read(sector, 92)
            checksum, own, table_at, table_checksum = struct.unpack("<16xI4xQ40xQ8xI", header)
            table = read(table_at, 128 * 128)
            assert (checksum, own) == (zlib.crc32(header[:16] + bytes(4) + header[20:]), sector)
            assert table_checksum == zlib.crc32(table)
        first, last, name = struct.unpack_from("<32xQQ8x72s", table, 128)
        assert name.decode("utf-16-le").rstrip("\0") == "keyquorum-root"
        assert read(first, (last + 1 - first) * 512) == b"root".ljust(4096)


def test_the_command_writes_values_that_include_the_final_command_line(image, capsys):
    (image / "roles").write_text("worker\n")
    into = [f"--into={image}/values", "--tpm-firmware=2019102300163636", f"--pcr0={'ab' * 32}"]
    assert run(["attest", "measure", "disk", f"--image={image}", "--json", *into]) == 0
    said, pcrs = json.loads(capsys.readouterr().out), disk_boot_pcrs(unified())
    assert (said["pcr11"], said["pcr12"], said["roles"]) == (pcrs[11].hex(), "00" * 32, ["worker"])
    assert [each["roles"] for each in json.loads((image / "values").read_text())["tpm2"]["images"]] == [["worker"]]
    accepted = read_reference(json.loads((image / "values").read_text())).section("tpm2").pcrs
    assert {pcr: list(values) for pcr, values in accepted.items()} == {0: [b"\xab" * 32]} | {
        pcr: [pcrs[pcr]] for pcr in (2, 4, 9)
    }


def attach(root, name, gib, start=b"", files=None):
    for path, text in {"device/model": "", "size": str(gib << 21), **(files or {})}.items():
        (root / "sys/block" / name / path).parent.mkdir(parents=True, exist_ok=True)
        (root / "sys/block" / name / path).write_text(text)
    (root / "dev").mkdir(exist_ok=True)
    (root / "dev" / name).write_bytes(start)


def test_disks_are_told_apart_by_their_contents(tmp_path):
    attach(tmp_path, "nvme0n1", 90, VOLUME + b"\0\xffnever written")
    attach(tmp_path, "nvme1n1", 80, files={"nvme1n1p2/uevent": "PARTN=2\nPARTNAME=keyquorum-root\n"})
    attach(tmp_path, "vda", 70, files={"serial": "keyquorum-root"})
    with pytest.raises(StateError, match="no scratch disk"):
        disks.largest_spare(disks.attached(tmp_path))
    attach(tmp_path, "sda", 2)
    attach(tmp_path, "sdb", 3)
    assert disks.largest_spare(disks.attached(tmp_path)).device.name == "sdb"
    assert disks.read_volume(disks.attached(tmp_path)).settings["name"] == "gpu-1"
    attach(tmp_path, "vdb", 1, small_volume(), {"serial": "keyquorum"})
    with pytest.raises(StateError, match="2 configuration volumes"):
        disks.read_volume(disks.attached(tmp_path))
    with pytest.raises(StateError, match="no configuration volumes"):
        disks.read_volume([])


def test_in_azure_the_accelerated_card_gets_no_address(tmp_path):
    for name, driver in {"eth0": "mana", "eth1": "hv_netvsc"}.items():
        (tmp_path / "sys/class/net" / name / "device").mkdir(parents=True)
        (tmp_path / driver).mkdir()
        (tmp_path / "sys/class/net" / name / "device/driver").symlink_to(tmp_path / driver)
    assert cards(tmp_path) == ["eth0", "eth1"]
    (tmp_path / "sys/bus/vmbus/devices/a").mkdir(parents=True)
    assert cards(tmp_path) == ["eth1"]


def test_an_error_does_not_repeat_a_key():
    with pytest.raises(KeyquorumError) as failed:
        run_program("sh", "-c", "cat >&2; exit 3", failure="no disk", next_step="", secret_input="the-key")
    assert "status 3" in failed.value.for_people()
    assert "the-key" not in failed.value.for_people()


def unpacked_driver(folder, version):
    libraries = ("cuda", *(f"nvidia-{each}" for each in ("cfg", "ml", "nvvm", "ptxjitcompiler", "gpucomp", "glcore")))
    programs = ("nvidia-smi", "nvidia-modprobe", "nvidia-persistenced")
    (folder / "firmware").mkdir(parents=True)
    for name in (*(f"lib{each}.so.{version}" for each in libraries), *programs, "firmware/gsp_ga10x.bin"):
        (folder / name).write_bytes(b"\x7fELF\x02")
    return folder


def test_jobs_images_get_the_drivers_libraries_by_all_their_names(tmp_path):
    root = tmp_path / "root"
    install_files(unpacked_driver(tmp_path / "driver", "580.126.20"), root)
    assert (root / "usr/lib/firmware/nvidia/580.126.20/gsp_ga10x.bin").exists()
    described = (root / "etc/cdi/nvidia.json").read_text().replace('"hostPath": "', f'"hostPath": "{root}')
    names = {path.rpartition("/")[2] for path in parse_driver(described.encode(), "nvidia.json").files}
    assert {"libcuda.so.1", "libcuda.so", "libnvidia-ml.so.1", "libnvidia-gpucomp.so.580.126.20", "nvidia-smi"} <= names
    assert not [each for each in names if "glcore" in each]


def test_an_old_or_incomplete_driver_is_refused(tmp_path):
    with pytest.raises(MalformedError, match="no driver for CUDA 13"):
        install_files(unpacked_driver(tmp_path / "old", "575.64.05"), tmp_path / "a")
    (unpacked_driver(tmp_path / "new", "590.48.01") / "firmware/gsp_ga10x.bin").unlink()
    with pytest.raises(MalformedError, match="no gsp_ga10x"):
        install_files(tmp_path / "new", tmp_path / "b")


@pytest.mark.parametrize(
    ("classes", "parameter"),
    [
        (["030200"], "NVreg_NvLinkDisable=1"),
        (["030000", "040300"], "NVreg_NvLinkDisable=1"),
        (["030200", "030200"], ""),
        (["030200", "068000"], ""),
    ],
    ids=["one GPU", "with audio", "two GPUs", "with a switch"],
)
def test_only_a_gpu_that_is_alone_gets_no_nvlink(tmp_path, classes, parameter):
    for number, (vendor, kind) in enumerate([("1234", "030000"), *(("10de", kind) for kind in classes)]):
        files = {"vendor": f"0x{vendor}\n", "class": f"0x{kind}\n"}
        write(tmp_path / f"sys/bus/pci/devices/0000:0{number}:00.0", files)
    part = (ROOT / "deploy/guest/init-nvidia").read_text().replace("/new/", f"{tmp_path}/")
    stubs = 'mkdir() { :; }; ln() { :; }; module_failed() { :; }; load() { echo "${1##*/}:$parameter"; }; parameter='
    loaded = subprocess.run(["/bin/sh", "-euc", f"{stubs}\n{part}"], capture_output=True, text=True, check=True).stdout
    assert loaded.split() == [f"nvidia.ko:{parameter}", "nvidia-uvm.ko:"]


def test_only_the_pinned_installer_is_used(tmp_path):
    (tmp_path / "a.run").write_bytes(b"driver")
    assert Installer(tmp_path / "a.run", hashlib.sha256(b"driver").hexdigest()).check() == tmp_path / "a.run"
    with pytest.raises(KeyquorumError, match="not the pinned one"):
        Installer(tmp_path / "a.run").check()
    with pytest.raises(KeyquorumError, match="missing"):
        Installer(None).check()
