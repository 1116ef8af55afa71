"""Lists of revocations that carry an earlier lift, because the coordinator has hidden a later list."""

import time

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations.lists import successor
from keyquorum_core.revocations import Revocation
from tests.support.boards.founded import DAY, key_of

THIEF = "a" * 64


class Lists:
    """Signs the operators' lists, and brings them to ch-1."""

    def __init__(self, scene):
        self.scene = scene
        self.now = int(time.time())
        self.signers = [key_of(scene, "olga"), key_of(scene, "per")]

    def revoke(self, previous, subject, days_ago=0, *, lift=False, enter=True):
        at, lineage = self.now - days_ago * DAY, Lineage(self.scene.board.register.roster.cluster_id, previous)
        entry = Revocation("owner", subject, "a reason", at)
        made, envelope = successor(
            previous, "demo", entry, lift=lift, now=at, expires_at=self.now + DAY, signers=self.signers, lineage=lineage
        )
        if enter and made.cluster_id:
            self.scene.enter(envelope)
        else:  # in release 0.2, or by hand while the coordinator refuses the list
            with self.scene.custodian("ch-1") as node:
                node.bulletins.accept(envelope)
        return made

    def revoked(self):
        """The revoked subjects, and the custodian's warnings."""
        with self.scene.custodian("ch-1") as node:
            return {subject for _, subject in node.revocations.current().revoked}, node.warnings()

    def lift_and_revoke_in_secret(self):
        """Returns the list that lifts the thief's revocation. Only ch-1 gets the next one, which revokes it again."""
        lifted = self.revoke(self.revoke(None, THIEF, 3), THIEF, 2, lift=True)
        self.revoke(lifted, THIEF, 1, enter=False)
        return lifted

    def require_that_only_a_new_lift_counts(self, lifted):
        last = self.revoke(self.revoke(lifted, "b" * 64), "c" * 64)  # their differences do not mention the thief
        subjects, warnings = self.revoked()
        assert subjects == {THIEF, "b" * 64, "c" * 64}
        assert any("was lifted before" in warning for warning in warnings)
        self.revoke(self.revoke(last, THIEF), THIEF, lift=True)
        assert self.revoked()[0] == {"b" * 64, "c" * 64}
