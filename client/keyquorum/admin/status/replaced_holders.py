"""Counts the holders of an epoch that were replaced, or got new keys, since it was made.

An epoch's seeds never change. Each such holder may have left a copy of its seeds, and these copies add up for as long
as the epoch is kept (docs/concepts/keys.md, "Epochs").
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from keyquorum.admin.status.health import KeyHealth
from keyquorum.data.uses import some_of
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.readiness.findings import Finding


def with_replaced(keys: Iterable[KeyHealth], present: Roster, earlier: Mapping[str, Roster]) -> list[KeyHealth]:
    """The epochs with their replaced holders. An epoch whose roster is unknown counts from the first known one."""
    rosters = sorted((*earlier.values(), present), key=lambda roster: roster.version)
    in_place: dict[str, frozenset[str]] = {}
    same = _custodians(present)
    for roster in reversed(rosters):
        same &= _custodians(roster)
        in_place[roster.digest] = frozenset(name for name, _ in same)
    result = []
    for key in keys:
        if key.record is None:
            result.append(key)
            continue
        stayed = in_place.get(key.record.roster_digest, in_place[rosters[0].digest])
        result.append(replace(key, replaced=tuple(name for name in key.record.quorum.ids if name not in stayed)))
    return result


def replaced_findings(keys: Sequence[KeyHealth]) -> Iterator[Finding]:
    """A warning for the epochs whose replaced holders are a quorum, or lack only one custodian for that."""
    exposed: dict[tuple[str, tuple[str, ...], bool], list[KeyHealth]] = {}
    for key in keys:
        if key.record is None or key.canary or not key.replaced:
            continue
        rule = key.record.quorum
        if any(rule.is_qualified({*key.replaced, other}) for other in rule.ids):
            exposed.setdefault((key.key_id, key.replaced, rule.is_qualified(key.replaced)), []).append(key)
    for (key_id, names, is_quorum), epochs in exposed.items():
        numbers = sorted(key.epoch for key in epochs)
        copies = f"old copies of {', '.join(names)}"
        danger = f"{copies} could decrypt it" if is_quorum else f"{copies} and one more custodian could decrypt it"
        steps = [f"`keyquorum key rotate {key_id}`"] if any(key.active for key in epochs) else []
        steps.append(
            f"owners' `keyquorum data rewrap --all --key {key_id}`, `keyquorum data rewrap FILE`,"
            " `keyquorum secret rewrap FILE OUT` and `keyquorum service update DIR`"
        )
        others = " for each epoch" if len(numbers) > 1 else ""
        steps.append(f"`keyquorum key destroy {key_id} --epoch {numbers[0]} --inbox`{others}")
        yield Finding(
            False,
            f"{key_id} epoch {some_of([str(number) for number in numbers])}",
            f"{danger}. Move its data with {', then '.join(steps)}",
            verified=all(key.verified for key in epochs),
        )


def _custodians(roster: Roster) -> set[tuple[str, str]]:
    return {(custodian.id, custodian.identity.fingerprint) for custodian in roster.custodians}
