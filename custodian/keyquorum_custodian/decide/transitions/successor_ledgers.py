"""Whether a new log continues the one that this custodian has followed (docs/spec/ledger.md, "Successor ledgers").

The coordinator writes a successor ledger alone, and the operators sign only its keys. Only the custodians know what the
old log contained. So each custodian compares the two logs, and cosigns nothing until they agree or its admin approves
the differences. No approval covers a change that the custodian knows to be committed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from keyquorum_core.changes.epochs import KEY
from keyquorum_core.changes.topics import Topic
from keyquorum_core.entries.types import SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError

LACKS_COMMITTED: Final = "it does not begin with the committed changes of the old ledger"
OLD_ORIGIN: Final = "it has the origin of an earlier ledger, so the next one needs an unused --origin"
_MAX_NAMED_CHANGES: Final = 20


def why_no_approval_helps(*, has_old_origin: bool, was_left: bool, has_committed_changes: bool) -> str:
    """Return why the new log is refused whatever the admin says, or an empty string.

    ``was_left`` means that this custodian has accepted the same log before, and then moved on to another.
    """
    # A cosignature names the origin, but not the log's keys. It would also count in a fork of the earlier log.
    if has_old_origin:  # check
        return OLD_ORIGIN
    # Such a log has committed a roster already, so it would go on without the custodians that refuse it.
    if was_left:  # check
        return OLD_ORIGIN
    # Callers were told that these changes are in force. A new log needs the cosignature of every remaining custodian,
    # so this refusal also protects the custodians that have missed the commit.
    if not has_committed_changes:  # check
        return LACKS_COMMITTED
    return ""


def how_the_start_differs(first_entry: bytes, old_log: str, accepted: tuple[int, bytes] | None) -> list[str]:
    """The first entry must name the old log, with exactly the size and root that this custodian has accepted."""
    start = None
    with suppress(KeyquorumError):
        start = SuccessorLedgerEntry.parse(first_entry)
    # Otherwise a coordinator could start an empty ledger, or continue another log that contained less.
    if accepted is None or start is None or start.keys_sha256 != old_log:  # check
        return ["its first entry does not name the ledger that this custodian followed"]
    size, root = accepted
    # Otherwise releases would vanish, and readers would be told that nothing is missing.
    if start.size < size:  # check
        return [f"it continues after {start.size} entries, but this custodian has accepted {size}"]
    # A fork that is padded to a larger size would hide them too.
    if start.size > size:  # check
        return [f"it continues after {start.size} entries; this custodian has {size}, and cannot compare them"]
    if start.root_sha256 != root.hex():  # check
        return [f"it continues another history of {size} entries than this custodian has accepted"]
    return []


def how_the_changes_differ(missing: Mapping[str, Topic], *, has_same_order: bool) -> list[str]:
    """The new log must have every valid change that this custodian has read, in the same order.

    That includes pending changes, because a lost custodian may have known that they were committed. ``missing`` has the
    topic of each change that the new log lacks, by the change's digest.
    """
    differences = _describe_missing(missing)
    if missing:
        differences.append(
            "the signers must repeat what it lacks. Otherwise their next change builds on the older value, and can"
            " bring back a removed member or right"
        )
        differences.append(
            "tell the signers before you approve. A custodian keeps only the changes that it has read, so what was"
            " revoked can work again until they repeat them"
        )
    if any(topic.kind == KEY for topic in missing.values()):
        differences.append(
            "it lacks an epoch. If that epoch was ever active, data under it cannot be read after an approval"
        )
    # A restriction is in force before it is committed. What it has cancelled could be put in front of it.
    if not has_same_order:  # check
        differences.append("it lacks changes or has them in another order, which can undo a revocation or cancellation")
    return differences


def what_was_not_read(*, read: int, accepted: int) -> list[str]:
    """The custodian must have read every entry of its last checkpoint in the old log."""
    # The coordinator could withhold a change, and then continue a checkpoint that contains it.
    if read < accepted:  # check
        unread = accepted - read
        return [f"this custodian has not read the last {unread} entries of the old ledger, so changes may be missing"]
    return []


def _describe_missing(missing: Mapping[str, Topic]) -> list[str]:
    """Name some of the changes, and count the others by kind."""
    # The coordinator could hide the operators' changes behind many changes of an invented owner.
    counts = Counter(topic.kind for topic in missing.values())
    digests = sorted(missing, key=lambda digest: (missing[digest].owner is not None, counts[missing[digest].kind]))
    lines = []
    for digest in digests[:_MAX_NAMED_CHANGES]:
        topic = missing[digest]
        whose = f" (owner {topic.owner.fingerprint[:16]})" if topic.owner else ""
        lines.append(f"it lacks a change of {f'{topic.kind} {topic.name}'.strip()}: {digest}{whose}")
    if others := Counter(missing[digest].kind for digest in digests[_MAX_NAMED_CHANGES:]):
        kinds = ", ".join(f"{count} of {kind}" for kind, count in others.items())
        lines.append(f"it lacks {others.total()} more changes, so tell all owners and operators: {kinds}")
    return lines
