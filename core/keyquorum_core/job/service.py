"""The member of a manifest that makes it a service: a job that agents run again and again (docs/spec/service.md)."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    TRUE,
    Bool,
    FieldKind,
    check_members,
    integer,
    nested,
    optional,
    table,
    text,
    texts,
)
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_SERVICE_LIFETIME: Final = 366 * 86400
MAX_BUNDLE: Final = 2 << 20
PACKAGES_MOUNT: Final = "/keyquorum-packages"
"""The data set with the wheels of a service, if they do not fit into its bundle."""

_PART: Final = "[A-Za-z0-9_][A-Za-z0-9._-]{0,63}"
_SECRET: Final = replace(text(f"{_PART}(/{_PART}/{_PART})?"), words="NAME or REPOSITORY/TYPE/TAG")
_REGISTER: Final = replace(
    text(
        r"(sev-snp|az-snp-vtpm)\.(image|measurement|host_data)|(tdx|az-tdx-vtpm)\.(image|mrtd|rtmr[0-3]|mrconfigid)"
        r"|nitro(-tpm)?\.image|(tpm2|nitro(-tpm)?|az-(snp|tdx)-vtpm)\.pcr[12]?[0-9]"
    ),
    words="names such as sev-snp.image, sev-snp.measurement, tdx.rtmr1 or tpm2.pcr9",
)
_MACHINE: Final = table(_REGISTER, text(r"[^\x00-\x1f\ud800-\udfff]{1,256}"), 32)
_DIGEST: Final = text("([0-9a-f]{32}){2,4}")


def _is_machine(value: Mapping[str, str]) -> bool:
    if not (value and _MACHINE.fits(value)):
        return False
    return all(name.endswith(".image") or _DIGEST.fits(each) for name, each in value.items())


_MACHINES: Final = FieldKind(
    f"1…16 tables with {_REGISTER.words}; measurements in lower-case hex",
    lambda value: isinstance(value, tuple) and 1 <= len(value) <= 16 and all(map(_is_machine, value)),
    lambda members, name: tuple(members.list(name, max_items=16)),
    list,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The owner's settings and limits for a service. Raises :class:`MalformedError` for invalid values."""

    name: Annotated[str, text(PRINCIPAL)]
    machines: Annotated[tuple[Mapping[str, str], ...], _MACHINES] = field(hash=False)
    """The permitted machines. A machine's evidence must match all values in one of these tables."""
    secrets: Annotated[tuple[str, ...], texts(_SECRET, 64)] = ()
    shared: Bool = False
    """Whether any process of the machine may get the secrets and data. Otherwise only the entrypoint does."""
    logs: Bool = False
    """Whether the entrypoint's output is copied to the agent's output, which the host can usually read."""
    lease_seconds: Annotated[int, integer(5, 7 * 86400)] = 600
    """The length of a lease. If the key's policy sets a shorter lease, the policy applies."""
    stop_seconds: Annotated[int, integer(0, 60)] = 10
    """The time from SIGTERM to SIGKILL."""
    listed: Annotated[bool, optional(TRUE, False)] = False
    """Whether the service runs only while the ledger lists it (:mod:`keyquorum_core.changes.owners`)."""
    port: Annotated[int, optional(integer(1, 65535), 0)] = 0
    """The loopback port to which the agent forwards each channel. If it is 0, the service has no channel."""

    def __post_init__(self) -> None:
        check_members(self, "service")
        # Any program of the machine could then answer in the name of the service.
        if self.port and self.shared:
            raise MalformedError(Reason.MALFORMED, "a service with a `port` cannot be `shared`")

    def require_machine(self, registers: Mapping[str, str]) -> None:
        """Raises :class:`RefusedError` (``MEASUREMENT``), which names the differences to the most similar machine."""
        differences = [{k: v for k, v in each.items() if registers.get(k) != v} for each in self.machines]
        if nearest := min(differences, key=len):
            raise RefusedError(
                Reason.MEASUREMENT,
                f"service {self.name} was signed for other machines: {', '.join(nearest)} differs",
                expected=", ".join(nearest.values()),
                actual=", ".join(registers.get(name) or "nothing" for name in nearest),
                next_step="Start the image that the owner named, or ask the owner to update the service for this one.",
            )


SERVICE: Final = replace(nested(Service), fits=lambda value: value is None or isinstance(value, Service))


def revocation_id(subject: bytes) -> str:
    """The ``grant_id`` in the revocation of the service whose manifest has this SHA-256."""
    return subject[:16].hex()


def revocation_id_of(service_id: str) -> str:
    """:func:`revocation_id` for a valid id of a service, which has the first 130 bits of that digest."""
    return revocation_id(base64.b32decode(f"{service_id}aaaaaa", casefold=True))
