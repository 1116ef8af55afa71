"""The setting ``other_coordinators``, which profiles and workers share."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keyquorum_core.encoding import names
from keyquorum_core.encoding.setting_fields import TEXTS, bad_setting
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_runtime.tls.coordinator_choice import CoordinatorPlace
from keyquorum_runtime.tls.pairs import dns_name


def _read(fields: Fields, name: str) -> tuple[tuple[str, str], ...]:
    coordinators = []
    for entry in fields.texts(name, max_items=16):
        coordinator, _, address = entry.partition("=")
        if not (names.PRINCIPAL.fullmatch(coordinator) and address.rpartition(":")[2].isdigit()):
            raise bad_setting(fields, name, "NAME=HOST:PORT", entry)
        coordinators.append((coordinator, address))
    return tuple(coordinators)


OTHER_COORDINATORS: Final = TEXTS.read_by(_read)
"""Gives pairs of a name and an address."""


def places_of(cluster: str, coordinators: Iterable[tuple[str, str]]) -> list[CoordinatorPlace]:
    return [CoordinatorPlace(address, dns_name(cluster, "coordinator", name)) for name, address in coordinators]
