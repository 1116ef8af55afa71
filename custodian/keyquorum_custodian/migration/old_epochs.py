"""This custodian's epochs from before the ledger's say: its list for the import, and what it states about them.

The rules are in docs/spec/ceremony.md, "Older epochs".
"""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.migration.epoch_lists import HELD, IMPORTED, KIND, MAX_LISTED, OldEpochs, old_epoch, old_key
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.decide.records import DESTROYED, EpochWithSeeds
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keys.epochs import EpochsInUse
from keyquorum_custodian.keystore.database import number
from keyquorum_custodian.keystore.store import Keystore


class OlderEpochs:
    """Used from the keystore's thread."""

    def __init__(self, keystore: Keystore, epochs: EpochsInUse, sources: Sources) -> None:
        self._keystore = keystore
        self._epochs = epochs
        self._sources = sources
        self._signed: dict[str, list[bytes]] = {}
        """The offer for each roster's digest."""

    def offers(self, me: str, identity: Identity, clock: Callable[[], float]) -> list[bytes]:
        """The signed list, while the ledger needs it."""
        log = self._sources.log
        roster = log.roster
        if roster is None or not self._is_due():
            return []
        if (
            self._sources.views().newest.value(Topic(KIND, me)) == roster.digest
        ):  # a kept list can be void in the new log
            return []
        if roster.digest not in self._signed:
            entries, now, offer = self._entries(), int(clock()), []
            # A part of the list could lack a key's newest epoch.
            if len(entries) <= MAX_LISTED:
                body = write_members(OldEpochs(me, roster.digest, entries))
                change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=log.cluster_id)
                offer.append(sign_bulletin(change, [identity]))
            self._signed = {roster.digest: offer}
        return self._signed[roster.digest]

    def _is_due(self) -> bool:
        """Custodians that came later would have a say in a second import, so a kept one counts too."""
        return bool(self._newest(UPGRADED)) and not self._newest(IMPORTED)

    def _newest(self, topic: Topic) -> list[InForce]:
        return self._sources.views().entries(topic)

    def _decided(self, topic: Topic) -> InForce | None:
        return self._sources.views().newest.committed(topic)

    def _entries(self) -> tuple[str, ...]:
        held, entries = {(each.key_id, each.epoch): each.certificate_digest for each in self._epochs.all()}, []
        for name, epoch in self._keystore.select("SELECT key_id, epoch FROM epochs"):
            where = str(name), number(epoch)
            # A fork's certificate could keep this epoch out of the list, and so bring back the one before it.
            if self._is_entered(*where, decided=True):
                continue
            if where in held:
                entries.append(f"{name}/{epoch}/{held[where]}{HELD}")
            elif (row := self._keystore.epoch(*where)) is not None:
                # After a restore, one liar can make this custodian withhold an epoch. That is no erasure.
                seeds = "" if row.state == DESTROYED else HELD
                entries.append(f"{name}/{epoch}/{peek_certificate(row.certificate).digest}{seeds}")
        return tuple(sorted(entries))

    def _is_entered(self, key_id: str, epoch: int, *, decided: bool = False) -> bool:
        """Whether only a certificate in the ledger counts for this number."""
        topic = key_topic(key_id)
        entered = [self._decided(topic)] if decided else self._newest(topic)
        return any(each is not None and epoch >= topic.read(each).first for each in entered)

    def require_confirmed(self, epoch: EpochWithSeeds) -> None:
        """Raises ``NO_QUORUM`` for an epoch from before the ledger's say, unless it was imported as the newest."""
        if self._is_entered(epoch.key_id, epoch.epoch, decided=True):
            return
        topic = old_key(epoch.key_id)
        imported = set(map(topic.read, self._newest(topic)))
        # This custodian may have missed a rotation, which a corrupt one then denies. In a fork, replaced keys can too.
        if imported != {(epoch.epoch, epoch.certificate_digest)} or not self._decided(topic):
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"epoch {epoch.epoch} of key {epoch.key_id} is not confirmed as its newest",
                next_step="See `keyquorum status`. If all custodians run, an operator rotates the key.",
            )

    def stated(self, name: str) -> str | None:
        """What a statement has in ``keys`` for a key or for ``KEY/EPOCH``. None leaves it out."""
        key_id, _, epoch = name.partition("/")
        entered = self._newest(key_topic(key_id))
        if entered and (not epoch or self._is_entered(key_id, int(epoch))):
            return None
        has_mark = self._newest(old_epoch(name))
        # In a fork or a lost log, replaced keys and corrupt custodians can import an invented certificate.
        if has_mark and (imported := self._decided(old_epoch(name))):
            return f"{epoch}/{old_epoch(name).read(imported).certificate}"
        newest = self._keystore.newest_epoch(key_id)
        row = self._keystore.epoch(key_id, int(epoch)) if epoch else newest
        if row is not None:
            held = next((each for each in self._epochs.of(key_id) if each.epoch == row.epoch), None)
            return f"{row.epoch}/{held.certificate_digest if held else peek_certificate(row.certificate).digest}"
        # An empty text would let that certificate pass, or any other in place of a real one.
        if has_mark:
            return None
        # An empty text would let an invented later epoch pass.
        if epoch and newest is not None and int(epoch) > newest.epoch and not entered:
            return None
        # Or an invented key, or epoch, that no custodian had at the import.
        if epoch and self._sources.log.roster is not None and not self._is_due():
            listed = self._newest(old_key(key_id))
            if not listed or any(int(epoch) > old_key(key_id).read(each).epoch for each in listed):
                return None
        return ""

    def has_seeds(self, name: str) -> bool:
        """Whether this custodian has the seeds of ``KEY/EPOCH``, or any had them at the import."""
        key_id, _, epoch = name.partition("/")
        if not epoch:
            return False
        if (row := self._keystore.epoch(key_id, int(epoch))) is not None and row.state != DESTROYED:
            return True
        # Before the upgrade, a coordinator could keep an erasure from all honest custodians but this one.
        return any(old_epoch(name).read(each).is_held for each in self._newest(old_epoch(name)))
