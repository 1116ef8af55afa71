"""Splits a worker's folder in two: the trusted settings go into the image, and the rest onto a volume."""

from __future__ import annotations

import base64
import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from deploy.guest import cpio, nvidia
from deploy.guest.build import FILES, write_image
from deploy.guest.settings import check_image, check_settings, check_volume
from keyquorum_core.attestation.evidence import NVIDIA_GPU
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.roster import MAX_ROSTER, parse_operators, peek_roster
from keyquorum_gpu_worker.config import CONFIG_NAME, load_config
from keyquorum_gpu_worker.guest import volume
from keyquorum_gpu_worker.guest.folder import CLUSTER_ID, MEASURED_SETTINGS, OPERATORS, ROLES, SCRATCH_DISK
from keyquorum_runtime.disk.files import read_bytes

ALL_ROLES = ("agent", "worker")
_MIB = 1 << 20
# The kernel loads the programs in ACPI tables in acpi_init, and erst_init runs a host's lists of memory accesses.
# acpi=off would leave one processor. Without the programs, the kernel must search the PCI buses itself.
# Its driver for PCIe hot plugging would take over QEMU's root ports, and switch their devices off.
# ACPI's reset would write to an address that the host chooses.
_NO_ACPI_PROGRAMS = " initcall_blacklist=acpi_init,erst_init,bert_init pci=lastbus=255 pcie_ports=compat reboot=t"
# All DMA of a confidential guest passes through the bounce buffer, which Linux limits to 1 GiB by default. This asks
# for 2 GiB, in slots of 2 KiB. More cannot fit, because the buffer must lie below 4 GiB. Linux halves it until it fits.
_LARGEST_BOUNCE_BUFFER = f" swiotlb={(2 << 30) // 2048}"


def bind(
    image: Path,
    worker: Path,
    out: Path,
    *,
    minimum_roster: int | None = None,
    scratch_disk: bool = False,
    roles: Collection[str] = ALL_ROLES,
    acpi_programs: bool | None = None,
) -> None:
    """Write a copy of the image whose initial file system ends with the worker's measured settings."""
    if out.resolve() == image.resolve():
        raise MalformedError(Reason.MALFORMED, "the bound image needs its own folder", next_step="Change --out.")
    files = {name: read_bytes(image / name, f"{name} from `make guest`", 2 << 30) for name in FILES}
    measured = measured_files(worker, minimum_roster, scratch_disk=scratch_disk, roles=roles)
    settings = _settings(worker)
    files["cmdline"] += kernel_arguments(settings, acpi_programs=acpi_programs).encode()
    check_image(
        settings,
        nvidia_driver=nvidia.starts_driver(files["initrd"]),
        acpi_programs=_NO_ACPI_PROGRAMS.encode() not in files["cmdline"],
    )
    files["initrd"] += cpio.archive({f"measured/{name}": data for name, data in measured.items()})
    write_image(out, files)
    (out / ROLES).write_text(" ".join(sorted(set(roles))) + "\n")  # for `attest measure`


def kernel_arguments(sections: Collection[str], *, acpi_programs: bool | None = None) -> str:
    """What to append to the image's command line, for a worker.toml with these sections."""
    if acpi_programs is None:
        # SEV-SNP does not measure the host's ACPI tables, and their programs can read all of the guest's memory.
        acpi_programs = "sev-snp" not in sections
    arguments = _LARGEST_BOUNCE_BUFFER if NVIDIA_GPU in sections else ""
    if not acpi_programs:
        arguments += _NO_ACPI_PROGRAMS + (" tpm_tis.force=1" if "tpm2" in sections else "")
    return arguments


def measured_files(
    worker: Path, minimum_roster: int | None, *, scratch_disk: bool = False, roles: Collection[str] = ALL_ROLES
) -> dict[str, bytes]:
    """The operators' keys, the cluster id, and every setting that the volume does not have. Nothing is secret."""
    if not roles or not set(roles) <= set(ALL_ROLES):
        raise MalformedError(Reason.MALFORMED, "unknown role", expected="worker or agent", actual=", ".join(roles))
    settings = _settings(worker)
    operators = read_bytes(worker / settings.pop("operators"), "operators file")
    parse_operators(operators)
    roster = peek_roster(read_bytes(worker / settings["roster"], "the roster", 2 * MAX_ROSTER))
    # The host chooses the first roster and the clock. It could bring an earlier roster, whose keys were stolen.
    if minimum_roster is None:
        minimum_roster = roster.version
    if roster.cluster_id:
        settings[CLUSTER_ID] = roster.cluster_id
    for name in (*volume.SETTINGS, *volume.FILES):
        settings.pop(name, None)
    if scratch_disk:
        if {"scratch", "cache"} & settings.keys():
            raise MalformedError(
                Reason.MALFORMED,
                "the guest chooses the folders on its scratch disk",
                next_step=f"Remove `scratch` and `cache` from {CONFIG_NAME}.",
            )
        settings[SCRATCH_DISK] = True
    return {
        OPERATORS: jcs.dumps(json.loads(operators)),
        MEASURED_SETTINGS: jcs.dumps(settings | {"minimum_roster": minimum_roster, ROLES: sorted(set(roles))}),
    }


def make_volume(worker: Path, **members: str | bool) -> bytes:
    """One machine's volume. ``members`` are those that worker.toml does not have; empty ones are left out."""
    settings = _settings(worker)
    check_volume(settings, worker, enrol=bool(members.get("enrol")))
    vendors = worker / volume.ENDORSEMENTS
    document = {
        "address": volume.DHCP,
        **{name: settings[name] for name in volume.SETTINGS if name in settings},
        **{name: _encoded(worker / settings[name]) for name in volume.FILES},
        volume.ENDORSEMENTS: {str(at.relative_to(vendors)): _encoded(at) for at in vendors.rglob("*") if at.is_file()},
        **{name: value for name, value in members.items() if value},
    }
    data = jcs.dumps(document)
    volume.Volume.parse(data)
    return data + bytes(_MIB - len(data) % _MIB)  # at least one zero; Azure imports only whole MiB


def _settings(worker: Path) -> dict[str, Any]:
    load_config(worker)
    settings: dict[str, Any] = parse_toml(read_bytes(worker / CONFIG_NAME, CONFIG_NAME), CONFIG_NAME).rest()
    check_settings(settings)
    return settings


def _encoded(path: Path) -> str:
    return base64.b64encode(read_bytes(path, path.name, volume.MAX_VOLUME)).decode()
