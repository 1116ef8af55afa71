"""The roster that the worker uses: the one on disk, or a newer one that the coordinator sent.

The coordinator is not trusted. A roster counts only if the operators in ``operators.json`` signed it, as for the file
on disk, and if these are enough operators of the roster in use. So the worker follows changes of the committee by
itself, and new operators must be accepted by hand. Only a worker that joined with a link follows them, too: the board
has the signatures of their predecessors.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import (
    MAX_ROSTER,
    Roster,
    open_roster,
    open_signed_roster,
    parse_operators,
    peek_roster,
    require_in_date,
)
from keyquorum_gpu_worker.config import WorkerConfig, load_roster
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.install import install_roster
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import MEMORY
from keyquorum_runtime.system.logs import logger

_OFFER_SECONDS: Final = 600


class RosterInUse:
    """The worker's roster. It never goes back to an older version. Raises the errors of :func:`load_roster`.

    ``inherited`` is the roster that another process of this worker has verified. It can be newer than the file.

    A roster that has ended serves only to reach the coordinator and to verify its successor. Before any other use, call
    :meth:`refresh` or :meth:`require_not_ended`.
    """

    def __init__(
        self, config: WorkerConfig, clock: Callable[[], float] = time.time, *, inherited: Roster | None = None
    ) -> None:
        self._config = config
        self._clock = clock
        self._on_disk = inherited is None
        self._ask_board()
        self.current: Roster = inherited or load_roster(config, clock, ended=True)
        self._offered, self._offered_at = 0, 0.0

    @property
    def seen(self) -> int:
        """The version in use, or a newer one that this worker was offered lately and could not use."""
        # One invented version would hide every real roster, also after the coordinator is honest again.
        is_recent = 0 <= self._clock() - self._offered_at < _OFFER_SECONDS
        return max(self.current.version, self._offered if is_recent else 0)

    @property
    def has_ended(self) -> bool:
        return self._clock() >= self.current.expires_at

    def refresh(self) -> None:
        """Read the file again. Raises the errors of :func:`load_roster`, and :class:`RefusedError` (``ROSTER``) if it
        was replaced by an older one, or by another cluster's."""
        if self.has_ended:
            self._ask_board()
        try:
            found = load_roster(self._config, self._clock)
        except RefusedError as error:
            # A file that could not be replaced ends before the roster in use.
            if self._on_disk or error.reason is not Reason.EXPIRED:
                raise
            self.require_not_ended()
            return
        if found.version >= self.current.version:
            self._use(found, on_disk=True)
        elif self._on_disk:
            raise RefusedError(
                Reason.ROSTER,
                "the roster on disk is older than the one in use",
                expected=f"version {self.current.version} or later",
                actual=f"version {found.version}",
                next_step="Get the current roster from the cluster's operators and save it in the worker's folder.",
            )

    def require_not_ended(self) -> None:
        """Raises :class:`RefusedError` (``EXPIRED``)."""
        require_in_date(self.current, max(int(self._clock()), self.current.issued_at))

    def follow(self, envelope: bytes) -> None:
        """Use a newer roster from the coordinator, and save it. One that cannot be used is logged and ignored."""
        log = logger().bind(worker=self._config.name)
        self._ask_board()
        with suppress(KeyquorumError):  # the board or the admin may have installed new operators with their roster
            if (installed := load_roster(self._config, self._clock)).version > self.current.version:
                self._use(installed, on_disk=True)
        try:
            offered = peek_roster(envelope)
            if offered.digest == self.current.digest:
                return
            self._offered, self._offered_at = offered.version, self._clock()
            operators, threshold = parse_operators(read_bytes(self._config.operators, "operators file"))
            found = open_roster(
                envelope,
                operators,
                threshold,
                int(self._clock()),
                minimum_version=self.current.version + 1,
                cluster=self._config.cluster,
            )
            # The pinned operators can include removed ones, or have a threshold that was raised since.
            self._require_present([operators[name] for name in open_signed_roster(envelope, operators, threshold)[1]])
            self._require_same_cluster(found)
            found.require_migrated()
        except KeyquorumError as error:
            log.warning("the coordinator has a newer roster that this worker does not accept", **error.as_dict())
            return
        try:
            replace_file(self._config.roster, envelope)
        except KeyquorumError as error:  # for example in a container, whose configuration cannot be changed
            log.info("the new roster is used, but could not be saved", why=error.actual)
            self._use(found, on_disk=False)
        else:
            self._use(found, on_disk=True)
        log.info("following the cluster's new roster", version=found.version)

    def _require_same_cluster(self, found: Roster) -> None:
        # A pilot cluster can have the same name and operators.
        if found.cluster_id != self.current.cluster_id:
            raise RefusedError(
                Reason.ROSTER,
                "the roster is for another cluster of the same name",
                expected=self.current.cluster_id,
                actual=found.cluster_id or "no cluster id",
                next_step="Save this cluster's roster in the worker's folder. To move to another cluster, restart it.",
            )

    def _require_present(self, signers: Sequence[PublicIdentity]) -> None:
        present = [each.name for each in self.current.operators if each.identity in signers]
        if len(present) < self.current.operator_threshold:
            raise RefusedError(
                Reason.SIGNATURE_MISSING,
                "too few operators of the roster in use signed the new roster",
                expected=self.current.operator_threshold,
                actual=", ".join(present) or "none of them",
                next_step="If the operators have changed, save their roster and operators.json in the worker's folder.",
            )

    def _ask_board(self) -> None:
        roster = self._config.roster
        if (roster.parent / MEMORY).exists():
            try:
                member = Member(roster.parent, seconds=3)
                member.look()
                register = member.learn(read_bytes(roster, "the roster", 2 * MAX_ROSTER))
                install_roster(register, roster, self._config.operators, is_worker=True)
            except KeyquorumError as error:
                logger().warning("could not look for a newer roster on the board", **error.as_dict())

    def _use(self, roster: Roster, *, on_disk: bool) -> None:
        self._require_same_cluster(roster)
        self.current, self._on_disk = roster, on_disk
