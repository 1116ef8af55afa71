"""The PCRs without which the measured boot code of a cloud VM says nothing about what runs in it."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from keyquorum_core.attestation.findings import AppraisalFinding, finding
from keyquorum_core.errors import Reason

_NEEDED = (
    2,  # the host could offer the firmware a driver, which runs before the kernel
    9,  # the host could give the boot stub more arguments or files, such as another `init`
)


def check_boot_pcrs(listed: Collection[int]) -> AppraisalFinding:
    """``listed`` are the PCRs that the reference values compare.

    Reference values without them still parse, so that the evidence of other types stays accepted."""
    return finding(
        all(index in listed for index in _NEEDED),
        "pcrs.listed",
        Reason.MEASUREMENT,
        "the reference values lack PCR 2 or 9, so the host could add a driver or change the kernel's arguments",
        expected="values for PCR 2 and 9",
        actual=f"values for PCR {', '.join(map(str, sorted(listed)))}",
        next_step="Add both to the reference values; see docs/guides/worker/guest.md.",
    )


def boot_pcr_warnings(section: str, images: Iterable[Collection[int]]) -> list[str]:
    """The warning for operators, if the PCRs of one of the ``images`` are not enough."""
    if all(check_boot_pcrs(each).ok for each in images):
        return []
    return [
        f"IMAGES WITHOUT PCR 2 OR 9 in the section {section} of the reference values get no keys. Add both; see"
        " docs/guides/worker/guest.md."
    ]
