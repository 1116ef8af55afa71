"""Makes a bulletin a change: finds the cluster's id and the change that it replaces, without a network."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.profiles import find_profile
from keyquorum.cluster.profile import load_profile
from keyquorum_core.changes.rules import operators_topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, Bulletin, peek_bulletin
from keyquorum_core.operators.roster import Roster, peek_roster
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.memory import JoiningStore

_ENTERS_WITHIN: Final = 900


@dataclass(frozen=True, slots=True)
class Lineage:
    """A cluster's id, which is empty under older rosters, and what the signer knows of the earlier versions."""

    cluster_id: str = ""
    given: Bulletin | None = None
    """The predecessor that the signer named."""
    known: Sequence[Bulletin] = ()
    """The newest documents from the signer's inbox."""

    def place(self, made: Bulletin) -> Bulletin:
        """``made`` with the id and its predecessor. Raises :class:`RefusedError` if ``given`` cannot be that."""
        if self.given is not None and not _precedes(self.given, made):
            raise RefusedError(
                Reason.BULLETIN,
                f"{made.name} cannot replace this document",
                expected=f"an earlier version of the same kind, for {made.cluster}",
                actual=f"{self.given.name} for {self.given.cluster}",
            )
        if not self.cluster_id:
            return made
        earlier = (each for each in ((self.given,) if self.given else self.known) if _precedes(each, made))
        # A bulletin from before the cluster had an id is not in the ledger, so the first change replaces nothing.
        replaces = next((each.digest for each in earlier if each.cluster_id == self.cluster_id), "")
        return replace(made, cluster_id=self.cluster_id, replaces=replaces)


NO_LINEAGE = Lineage()


def is_too_late(change: Bulletin) -> bool:
    """Whether the last moment at which this change could enter the ledger has passed."""
    return 0 < change.last_moment < time.time()


def on_its_way(change: Bulletin, newest: str) -> bool:
    """Whether a complete change is about to follow the ledger's ``newest``, so that the next one should replace it.

    If an older one is still missing, the ledger has refused it, or the coordinator withholds it.
    """
    if is_too_late(change):
        return False
    return change.replaces == newest and time.time() < change.issued_at + _ENTERS_WITHIN


def _precedes(earlier: Bulletin, made: Bulletin) -> bool:
    same = earlier.cluster == made.cluster and operators_topic(earlier) == operators_topic(made)
    return same and earlier.version < made.version


def find_lineage(cluster: str, keys: Iterable[Path], roster: Path | None, replaces: Path | None) -> Lineage | None:
    """What the signer's own files say about ``cluster``. None if they do not have its roster.

    The id is from the file ``roster``, or else from the profile or roster beside the ``keys``, from the predecessor, or
    from the default profile. Raises :class:`RefusedError` (``ROSTER``) if these files are of different clusters.
    """
    given = None if replaces is None else peek_bulletin(read_bytes(replaces, "the document", MAX_BULLETIN_ENVELOPE))
    folders = [each.parent for each in keys]
    if roster is not None:
        named = _read(roster)
        if named.cluster != cluster:
            raise RefusedError(
                Reason.ROSTER, f"{roster} is for another cluster", expected=cluster, actual=named.cluster
            )
        rosters = [named]
    else:
        beside = map(own_roster, folders)
        rosters = [each for each in beside if each and each.cluster == cluster]
    ids = {each.cluster_id for each in rosters} | ({given.cluster_id} if given and given.cluster_id else set())
    if not ids:
        with suppress(KeyquorumError):  # a machine that only signs has no profile
            path = find_profile(None)
            pinned = load_profile(path, expired=True).roster
            ids, folders = {pinned.cluster_id} if pinned.cluster == cluster else set(), [*folders, path.parent]
    if len(ids - {""}) > 1:
        raise RefusedError(
            Reason.ROSTER,
            f"your files are of several clusters with the name {cluster}",
            actual=", ".join(sorted(ids - {""})),
            next_step="Give the cluster's roster with --roster, and only a document of that cluster with --replaces.",
        )
    if not ids:
        return None if given is None else Lineage("", given)
    accepted = (
        each
        for folder in folders
        if JoiningStore(folder).begun
        for each in JoiningStore(folder).learn().accepted.values()
    )
    return Lineage(max(ids), given, [each.content for each in accepted if isinstance(each.content, Bulletin)])


def own_roster(folder: Path) -> Roster | None:
    """The roster of the profile in ``folder``, or else its ``roster.json``."""
    # A profile that has followed the roster names another file than roster.json.
    with suppress(KeyquorumError):
        return load_profile(folder / "profile.toml", expired=True).roster
    return _read(folder / "roster.json") if (folder / "roster.json").is_file() else None


def _read(path: Path) -> Roster:
    # These are the signer's own files. A false id gives only a document that no custodian accepts.
    return peek_roster(read_bytes(path, "the roster", 16 << 20))
