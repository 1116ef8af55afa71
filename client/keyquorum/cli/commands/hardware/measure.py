"""``keyquorum attest measure``: computes the measurements that the evidence of an image must contain."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keyquorum.cli.ui import output
from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum_core.offline.measure.sev_snp import DirectBoot

_MAX_FIRMWARE = 64 << 20
_MAX_FILE = 1 << 30

RuntimeLogOption = Annotated[
    Path | None,
    typer.Option(help="With --event-log: the events for RTMR3 from dstack or Confidential Containers. Default: none."),
]
KernelOption = Annotated[
    Path | None, typer.Option(help="The kernel, if the hypervisor boots it directly (without a boot loader).")
]
InitrdOption = Annotated[Path | None, typer.Option(help="With --kernel: the initrd.")]
CmdlineOption = Annotated[
    str, typer.Option(help="With --kernel: the kernel's command line, exactly as the hypervisor gets it.")
]
ImageOption = Annotated[
    Path | None, typer.Option(help="A guest image's folder, instead of --kernel, --initrd and --cmdline.")
]
IntoOption = Annotated[
    Path | None, typer.Option(help="Add the result to this JSON file of reference values, for `bulletin create`.")
]
NameOption = Annotated[
    str, typer.Option(help="With --into: the image's name, for jobs, grants and policies. Default: from its digests.")
]
RoleOption = Annotated[
    list[str] | None,
    typer.Option(help="With --into: worker (the image runs jobs) or agent (it runs services). Repeat it for both."),
]


def snp(
    ovmf: Annotated[Path, typer.Option(help="The guest's firmware image (OVMF).")],
    vcpus: Annotated[int, typer.Option(help="Number of the guest's virtual CPUs.")],
    cpu: Annotated[
        str, typer.Option(help="QEMU's CPU model (EPYC-Milan, EPYC-Genoa-v1, …), or FAMILY.MODEL.STEPPING.")
    ] = "EPYC-Milan",
    kernel: KernelOption = None,
    initrd: InitrdOption = None,
    cmdline: CmdlineOption = "",
    image: ImageOption = None,
    into: IntoOption = None,
    name: NameOption = "",
    role: RoleOption = None,
    guest_features: Annotated[int, typer.Option(help="The guest's SEV_FEATURES. 1 means only SEV-SNP.")] = 1,
    hypervisor: Annotated[str, typer.Option(help="The hypervisor: qemu, ec2 or gce.")] = "qemu",
    as_json: output.JsonOption = False,
) -> None:
    """Compute the launch measurement of an SEV-SNP guest.

    Not covered: guests with an SVSM, guests from an IGVM file (such as Hyper-V's), and other hypervisors. The
    measurement does not include what the guest loads after its launch; the image itself must verify that.
    """
    from keyquorum.admin.hardware.reference_values import add_snp
    from keyquorum_core.offline.measure.sev_snp import snp_measurement, takes_unchecked_files

    roles = roles_for_entry(into, name, role, image)
    boot = _boot(image, kernel, initrd, cmdline)
    firmware = _read(ovmf, "firmware image", _MAX_FIRMWARE)
    measurement = snp_measurement(
        firmware,
        cpus=vcpus,
        signature=_signature(cpu),
        guest_features=guest_features,
        hypervisor=hypervisor,
        boot=boot,
    )
    if boot is not None and takes_unchecked_files(firmware):
        risk = "this firmware can let the host start any kernel under this measurement, as the file etc/boot/shim"
        step = "Build the firmware as docs/guides/worker/guest.md describes."
        if into is not None:
            raise RefusedError(Reason.UNSUPPORTED, risk, next_step=step)
        output.note(f"WARNING: {risk}. {step}")
    if into is not None:
        add_snp(into, measurement.hex(), name=name, roles=roles)
    _show({"measurement": measurement.hex()}, as_json)


def tdx(
    tdvf: Annotated[Path, typer.Option(help="The TD's firmware image (TDVF).")],
    kernel: KernelOption = None,
    initrd: InitrdOption = None,
    cmdline: CmdlineOption = "",
    image: ImageOption = None,
    into: IntoOption = None,
    name: NameOption = "",
    role: RoleOption = None,
    event_log: Annotated[
        Path | None,
        typer.Option(help="Event log (CCEL) to compute RTMR0 to RTMR3 from. It must be from a machine that you trust."),
    ] = None,
    runtime_log: RuntimeLogOption = None,
    rtmr0: Annotated[
        str, typer.Option(help="With --into and a kernel: RTMR0 in hex, from a machine of this type that you trust.")
    ] = "",
    two_passes: Annotated[
        bool,
        typer.Option(
            "--two-passes",
            help="For hypervisors that first add all pages of a section and then measure them, such as KVM before Linux"
            " 6.16. Default: page by page.",
        ),
    ] = False,
    as_json: output.JsonOption = False,
) -> None:
    """Compute the measurements of an Intel TDX guest (TD).

    Computes MRTD. With --kernel, also RTMR1 to RTMR3 as QEMU's direct boot with edk2 sets them. With --event-log, also
    RTMR0 to RTMR3 from that log.

    Not covered without an event log: RTMR0, which depends on the machine's memory map, ACPI tables and variables, and
    the RTMRs of a TD that uses a boot loader.
    """
    from keyquorum.admin.hardware.reference_values import add_tdx
    from keyquorum_core.offline.measure.tdx import direct_boot_rtmrs, tdx_mrtd, tdx_rtmrs

    if (kernel or image) and event_log is not None:
        raise typer.BadParameter("use --kernel or --event-log, not both")
    roles = roles_for_entry(into, name, role, image)
    boot = _boot(image, kernel, initrd, cmdline)
    if bool(rtmr0) != bool(into and boot) or (into and not boot and not event_log):
        raise typer.BadParameter("--into needs --event-log, or a kernel and --rtmr0; --rtmr0 has no other use")
    firmware = _read(tdvf, "firmware image", _MAX_FIRMWARE)
    out = {"mrtd": tdx_mrtd(firmware, two_passes=two_passes).hex()}
    if boot is not None:
        rtmr1, rtmr2 = direct_boot_rtmrs(boot.kernel, boot.initrd, boot.cmdline, firmware)
        out |= {"rtmr1": rtmr1.hex(), "rtmr2": rtmr2.hex(), "rtmr3": bytes(48).hex()}
    if (log := read_logs(event_log, runtime_log)) is not None:
        registers, events = tdx_rtmrs(log)
        out |= {f"rtmr{number}": each.hex() for number, each in enumerate(registers)}
        if not as_json:
            output.table(
                "Events",
                ("register", "type", "digest", "is the hash of its data"),
                [
                    (each.register, f"{each.type:#x}", each.digest.hex(), "yes" if each.data_is_measured else "no")
                    for each in events
                ],
            )
    if into is not None:
        add_tdx(into, {"rtmr0": rtmr0} | out, name=name, roles=roles)
    _show(out, as_json)


def tpm(
    ovmf: Annotated[Path, typer.Option(help="The guest's firmware image (OVMF).")],
    kernel: KernelOption = None,
    initrd: InitrdOption = None,
    cmdline: CmdlineOption = "",
    image: ImageOption = None,
    into: IntoOption = None,
    name: NameOption = "",
    role: RoleOption = None,
    tpm_firmware: Annotated[
        list[str] | None,
        typer.Option(help="With --into: an accepted version of the TPM's firmware, 16 hex digits. Repeatable."),
    ] = None,
    pcr0: Annotated[
        str, typer.Option(help="With --into: PCR 0 in hex, from a machine with this firmware that you trust.")
    ] = "",
    bank: Annotated[str, typer.Option(help="The PCR bank: sha256, sha384 or sha512.")] = "sha256",
    as_json: output.JsonOption = False,
) -> None:
    """Compute PCR 2, 4 and 9 of a guest that QEMU boots directly with OVMF.

    Not covered: PCR 0, other firmware, boot loaders, and devices with option ROMs.
    """
    from keyquorum.admin.hardware.reference_values import add_tpm
    from keyquorum_core.offline.measure.tpm2 import direct_boot_pcrs

    if bank not in ("sha256", "sha384", "sha512"):
        raise typer.BadParameter("choose sha256, sha384 or sha512", param_hint="--bank")
    if not bool(into) == bool(tpm_firmware) == bool(pcr0):
        raise typer.BadParameter("--into, --pcr0 and --tpm-firmware must be used together")
    roles = roles_for_entry(into, name, role, image)
    boot = _boot(image, kernel, initrd, cmdline)
    if boot is None or not boot.initrd:
        raise typer.BadParameter("give --image, or --kernel and --initrd")
    pcrs = direct_boot_pcrs(_read(ovmf, "firmware image", _MAX_FIRMWARE), boot.kernel, boot.initrd, boot.cmdline, bank)
    if into and tpm_firmware:
        values = {0: pcr0} | {index: value.hex() for index, value in pcrs.items()}
        add_tpm(into, bank, values, tpm_firmware, name=name, roles=roles)
    _show({f"pcr{index}": value.hex() for index, value in pcrs.items()}, as_json)


def measured_roles(image: Path | None) -> list[str]:
    """The roles that a guest image was bound with. Other images have none."""
    if image is None or not (image / "roles").exists():
        return []
    return _read(image / "roles", "the image's roles", 100).decode(errors="replace").split()


def roles_for_entry(into: Path | None, name: str, roles: list[str] | None, image: Path | None) -> list[str]:
    """The roles to write into the reference values: those of ``--role``, or the only role of the image."""
    if into is None and (name or roles):
        raise typer.BadParameter("--name and --role need --into")
    if not set(roles or ()) <= {"worker", "agent"}:
        raise typer.BadParameter("choose worker or agent", param_hint="--role")
    measured = measured_roles(image)
    # An image with both roles has one measurement, so its host could run the role that the operators did not name.
    if roles and measured and set(roles) != set(measured):
        raise typer.BadParameter(f"the image was bound as {' and '.join(measured)}: bind it again", param_hint="--role")
    return roles or (measured if len(measured) == 1 else [])


def _boot(image: Path | None, kernel: Path | None, initrd: Path | None, cmdline: str) -> DirectBoot | None:
    from keyquorum_core.offline.measure.sev_snp import DirectBoot

    if image is not None:
        if kernel or initrd or cmdline:
            raise typer.BadParameter("--image replaces --kernel, --initrd and --cmdline")
        kernel, initrd = image / "vmlinuz", image / "initrd"
        cmdline = _read(image / "cmdline", "command line", 4096).decode(errors="replace").rstrip("\n")
    if kernel is not None:
        return DirectBoot(_read(kernel, "kernel"), b"" if initrd is None else _read(initrd, "initrd"), cmdline)
    if initrd is not None or cmdline:
        raise typer.BadParameter("--initrd and --cmdline need --kernel")
    return None


def read_logs(event_log: Path | None, runtime_log: Path | None) -> bytes | None:
    """The files of ``--event-log`` and ``--runtime-log`` as one log."""
    if event_log is None:
        if runtime_log is not None:
            raise typer.BadParameter("--runtime-log needs --event-log")
        return None
    from keyquorum_core.attestation.tdx.runtime_log import MAX_AREA_BYTES, joined_log

    area = _read(event_log, "event log", MAX_AREA_BYTES)
    return area if runtime_log is None else joined_log(area, _read(runtime_log, "runtime log"))


def _signature(cpu: str) -> int:
    from keyquorum_core.offline.measure.sev_snp import CPU_MODELS, cpu_signature

    model, _, version = cpu.rpartition("-v")
    found = CPU_MODELS.get(model if model and version.isdigit() else cpu)
    if found is None:
        numbers = cpu.split(".")
        if len(numbers) != 3 or not all(each.isascii() and each.isdigit() for each in numbers):
            raise typer.BadParameter(
                f"{cpu!r} is not a CPU model: write FAMILY.MODEL.STEPPING, or one of {', '.join(CPU_MODELS)}",
                param_hint="--cpu",
            )
        found = (int(numbers[0]), int(numbers[1]), int(numbers[2]))
    return cpu_signature(*found)


def _read(path: Path, what: str, max_bytes: int = _MAX_FILE) -> bytes:
    from keyquorum_runtime.disk.files import read_bytes

    return read_bytes(path, what, max_bytes=max_bytes)


def _show(values: dict[str, str], as_json: bool) -> None:
    if as_json:
        output.emit(values)
    for name, value in () if as_json else values.items():
        output.line(f"{name}: {value}")
