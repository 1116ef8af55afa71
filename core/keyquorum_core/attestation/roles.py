"""The roles of an image in the reference values: job worker, agent, or both (docs/spec/evidence.md).

Only a job worker's code enforces a grant's limits on outputs. An agent's image runs its owner's own programs. So an
image that operators accepted for a service must not get the keys of jobs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from keyquorum_core.attestation.formats.reference_fields import bad, unique
from keyquorum_core.encoding.strict_json import Fields

WORKER: Final = "worker"
AGENT: Final = "agent"
ROLES: Final = frozenset({WORKER, AGENT})

Roles: TypeAlias = frozenset[str] | None
"""``None`` if the reference values state no roles. The image then has both, as it had before there were roles."""


def read_roles(fields: Fields, what: str) -> Roles:
    """Read the optional member ``roles`` of an image. Raises :class:`MalformedError`."""
    if "roles" not in fields:
        return None
    given = fields.texts("roles", min_items=1, max_items=len(ROLES), max_length=32)
    unique(what, "roles", given)
    if not set(given) <= ROLES:
        raise bad(what, "roles", f"{WORKER}, {AGENT}, or both", ascii(given))
    return frozenset(given)


def common_roles(stated: Iterable[Roles]) -> Roles:
    """The roles that all of these entries give. A wider entry never adds a role that a narrower one withholds."""
    limits = [each for each in stated if each is not None]
    if not limits:
        return None
    return ROLES.intersection(*limits)


@dataclass(frozen=True, slots=True)
class AcceptedImage:
    """An image that can get a key before the unix second ``ends_at``. ``measurement`` is hex, or empty if unknown."""

    type: str
    name: str
    roles: Roles
    measurement: str
    ends_at: int
    paravisor: str = ""
    """The name of the image below it, on a cloud that has one. A service's register ``image`` has that name."""
    registers: Mapping[str, Collection[bytes]] = field(default_factory=dict, compare=False)
    """The accepted values of other registers than the measurement, by the names that services use."""

    def has_role(self, role: str) -> bool:
        return self.roles is None or role in self.roles


def end_of(until: int | None) -> int:
    """The first second after a grace period. Without one, a second that never comes."""
    return 1 << 53 if until is None else until + 1
