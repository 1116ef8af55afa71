"""``keyquorum attest measure disk``: computes the registers of a machine that boots the guest image's UEFI disk."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from keyquorum.cli.commands.hardware.measure import IntoOption, NameOption, measured_roles, roles_for_entry
from keyquorum.cli.ui import output

_MAX_PROGRAM = 1 << 30
_ACCEPTED = (2, 4, 9)  # they cover all that PCR 11 and 12 do, and a direct boot has them too


def disk(
    image: Annotated[Path, typer.Option(help="A guest image's folder, with disk.raw and keyquorum.efi.")],
    into: IntoOption = None,
    name: NameOption = "",
    tpm_firmware: Annotated[
        list[str] | None,
        typer.Option(help="With --into: an accepted version of the TPM's firmware, 16 hex digits. Repeatable."),
    ] = None,
    pcr0: Annotated[
        str, typer.Option(help="With --into: PCR 0 in hex, from a machine with this firmware that you trust.")
    ] = "",
    bank: Annotated[str, typer.Option(help="The PCR bank: sha256, sha384 (for AWS) or sha512.")] = "sha256",
    as_json: output.JsonOption = False,
) -> None:
    """Compute PCR 2, 4, 9, 11 and 12, and TDX's RTMR1 and RTMR2, of a guest that boots its UEFI disk.

    --into adds PCR 0, 2, 4 and 9 to the section tpm2, with the role that the image was bound with. Always require
    PCR 9: without it, the host can change the command line.

    Not covered: the firmware (PCR 0, PCR 7, RTMR0), Secure Boot, and devices with option ROMs.
    """
    from keyquorum.admin.hardware.reference_values import add_tpm
    from keyquorum_core.offline.measure.tdx import disk_boot_rtmrs
    from keyquorum_core.offline.measure.tpm2 import disk_boot_pcrs
    from keyquorum_runtime.disk.files import read_bytes

    if bank not in ("sha256", "sha384", "sha512"):
        raise typer.BadParameter("choose sha256, sha384 or sha512", param_hint="--bank")
    if not bool(into) == bool(tpm_firmware) == bool(pcr0):
        raise typer.BadParameter("--into, --pcr0 and --tpm-firmware must be used together")
    program = read_bytes(image / "keyquorum.efi", "unified kernel image", _MAX_PROGRAM)
    pcrs = disk_boot_pcrs(program, bank)
    rtmr1, rtmr2 = disk_boot_rtmrs(program, _start_of(image / "disk.raw"))
    roles = roles_for_entry(into, name, None, image)
    if into and tpm_firmware:
        accepted = {0: pcr0} | {index: pcrs[index].hex() for index in _ACCEPTED}
        add_tpm(into, bank, accepted, tpm_firmware, name=name, roles=roles)
    values = {f"pcr{index}": value.hex() for index, value in pcrs.items()} | {
        "rtmr1": rtmr1.hex(),
        "rtmr2": rtmr2.hex(),
    }
    if as_json:
        output.emit({**values, "roles": measured_roles(image)})
        return
    for register, value in values.items():
        output.line(f"{register}: {value}")
    output.line(f"roles: {', '.join(measured_roles(image)) or 'none, because the image is not bound'}")


def _start_of(path: Path) -> bytes:
    from keyquorum_core.errors import Reason, UnavailableError
    from keyquorum_core.offline.measure.disk_boot import TABLE_BYTES

    try:
        with path.open("rb") as file:
            return file.read(TABLE_BYTES)
    except OSError as error:
        raise UnavailableError(
            Reason.NOT_FOUND,
            f"cannot read {path}",
            actual=error.strerror,
            next_step="Give --image the output of `bind`.",
        ) from None
