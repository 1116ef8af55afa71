"""Migrates a stopped local cluster of release 0.1 to 0.3, in the roles of its operator and of all its admins.

The coordinator's ``roster.json`` is replaced first, and everything else is copied from it. So a run after a kill
completes the same migration, and never installs a second roster of that version.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from keyquorum.cluster.profile import follow_profile, load_profile
from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.migration.next_roster import draft_roster, install_roster
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_local.layout import Layout
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes


def migrate(layout: Layout, now: int, step: Callable[[str], None] = lambda text: None) -> None:
    """Does nothing to a cluster that has migrated. Raises the errors of :func:`install_roster`."""
    if not layout.roster().is_migrated:
        config = load_config(layout.coordinator)
        draft = draft_roster(config, now)
        key_file = read_bytes(layout.root / "ops.key.json", "the operator's key file")
        operator = load_keys(key_file, layout.owner_passphrase.read_text())
        install_roster(config, sign_roster(draft, [operator.identity]), now)
        step(f"The cluster is from an earlier release, and migrates with version {draft.version} of its roster.")
    envelope = read_bytes(layout.coordinator / "roster.json", "the roster")
    for file in (*layout.root.glob("custodians/*/roster.json"), *layout.root.glob("worker*/roster.json")):
        _replace_older_roster(file, envelope)
    # If this fails, for example because a profile has missed rosters, the client follows the running cluster.
    for profile in layout.root.glob("*.toml"):
        with suppress(KeyquorumError):
            if not load_profile(profile, now=now, expired=True).roster.is_migrated:
                follow_profile(profile, [envelope], now=now)


def _replace_older_roster(file: Path, envelope: bytes) -> None:
    older = read_bytes(file, "the roster")
    if not (roster := peek_roster(older)).is_migrated:
        make_folder(file.parent / "rosters")
        replace_file(file.parent / "rosters" / f"{roster.version}.json", older)
        replace_file(file, envelope)
