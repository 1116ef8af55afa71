"""Installs a roster with new operators in a custodian's folder, and pins these operators.

The custodian reads the files at its next start, and checks that the roster follows the last one it used. The files are
replaced one after the other, ``roster.json`` last. After a crash in between, the next start writes it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import RefusedError
from keyquorum_core.operators.recovery import differences
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, operators_file, peek_roster
from keyquorum_core.operators.succession import approved_by, check_only_operators_change, open_successor, own_signatures
from keyquorum_custodian.config import load_config
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes


@dataclass(frozen=True, slots=True)
class NextRoster:
    """A verified successor of the roster in a custodian's folder.

    ``custodians`` are those that signed instead of the old operators. ``files`` are the paths and contents to write.
    """

    roster: Roster
    differences: tuple[str, ...]
    custodians: tuple[str, ...]
    files: tuple[tuple[Path, bytes], ...]


def read_next(directory: Path, envelope: bytes) -> NextRoster:
    """Verify a roster with new operators, and show what it would change. Writes nothing.

    Raises the errors of :func:`open_successor`, ``ROSTER`` if it changes more than operators and dates or has too few
    operators for this custodian, and ``NOT_FOUND``.
    """
    config = load_config(directory)
    current = peek_roster(read_bytes(config.path(config.roster), "the roster", 2 * MAX_ROSTER))
    following = open_successor(envelope, current)
    try:
        check_only_operators_change(current, following)
    except RefusedError as error:
        error.next_step = f"Save this roster as {config.path(config.roster)}, and restart the custodian."
        raise
    config.require_operators(following)
    pins = operators_file(following.operator_identities(), following.operator_threshold)
    return NextRoster(
        following,
        tuple(differences(current, following)),
        approved_by(envelope, current),
        (
            (config.path(config.rosters) / f"{following.version}.json", envelope),
            (config.path(config.operators), pins),
            (config.path(config.roster), own_signatures(envelope, current)),
        ),
    )


def install(found: NextRoster) -> None:
    """Write the files. The custodian uses them from its next start. Raises ``STORAGE``."""
    for path, data in found.files:
        replace_file(path, data)
