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
from keyquorum_core.encoding.setting_fields import BOOLEAN, INTEGER, TABLE, TEXT, SettingsTable, tables
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.setting_kinds import (
    WHAT_IT_GETS,
    WHO_MAY_RUN,
)

MAX_SERVICE_LIFETIME: Final = 366 * 86400
MAX_BUNDLE: Final = 2 << 20
PACKAGES_MOUNT: Final = "/keyquorum-packages"
"""The data set with the large wheels of a service, below the minimum cluster version 0.6."""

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
_PORT: Final = optional(integer(1, 65535), 0)


class _MachineTable(SettingsTable):
    NAME: Annotated[Fields, TABLE]
    """Registers of one type of evidence, such as ``sev-snp.image = "server 2"`` or ``tpm2.pcr9 = "…"``. See [all
    registers](../spec/service.md#machines)."""


def _read_machines(fields: Fields, name: str) -> tuple[dict[str, object], ...]:
    listed = fields.list(name, min_items=1, max_items=16)
    return tuple(_registers(Fields(machine, f"{fields.what}: [[{name}]]")) for machine in listed)


def _registers(kinds: Fields) -> dict[str, object]:
    """TOML reads ``tpm2.pcr9`` as a table in a table."""
    return {f"{kind}.{name}": value for kind in kinds.names() for name, value in kinds.object(kind).rest().items()}


_MACHINE_TABLES: Final = tables(lambda: _MachineTable).read_by(_read_machines)
_SECONDS: Final = INTEGER.read_by(Fields.raw)


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The owner's settings and limits for a service. Raises :class:`MalformedError` for invalid values."""

    # A member with a setting's kind in its annotation is also a setting of service.toml.
    name: Annotated[str, text(PRINCIPAL), TEXT]
    """Agents ask for ``OWNER/NAME``."""
    machines: Annotated[tuple[Mapping[str, str], ...], _MACHINES, _MACHINE_TABLES, WHO_MAY_RUN] = field(hash=False)
    """1 to 16 kinds of machine. A machine must match all values of one of them."""
    secrets: Annotated[tuple[str, ...], texts(_SECRET, 64)] = ()
    shared: Annotated[Bool, BOOLEAN] = False
    """``true``: every program on the machine may get the secrets and data, under ``agent run``."""
    logs: Annotated[Bool, BOOLEAN] = False
    """``true`` copies the command's output to the agent's output, which the host can usually read."""
    lease_seconds: Annotated[int, integer(5, 7 * 86400), _SECONDS, WHAT_IT_GETS] = 600
    """The machine must prove itself again within this time. The key's policy can shorten it."""
    stop_seconds: Annotated[int, integer(0, 60), _SECONDS] = 10
    """The time from SIGTERM to SIGKILL."""
    listed: Annotated[bool, optional(TRUE, False)] = False
    """Whether the service runs only while the ledger lists it (:mod:`keyquorum_core.changes.owners`)."""
    port: Annotated[int, _PORT, INTEGER.read_by(_PORT.read)] = 0
    """The entrypoint's port on 127.0.0.1 to which users can connect. Without it, the service has no channel."""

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
