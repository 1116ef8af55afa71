"""The setup for witness tests: a log, one custodian's keystore and witness, and two peers that cosign."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner, log_name
from keyquorum_core.ledger.log_trust import DECISION_AGE, LogTrust
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_custodian.decide.release.request import Inclusion
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.store import LedgerStore, StoredAlarm
from keyquorum_custodian.ledger.vouchers import Vouchers
from keyquorum_custodian.ledger.witness import Witness
from tests.support.ledger import MemoryLog

__all__ = ["AGE", "COSIGNERS", "LOG", "ME", "OTHERS", "QUORUM", "START", "TRUST", "Scene", "make_scene"]

START = 1_800_000_000
AGE = 600
IDS = ("ch-1", "is-1", "no-1")
COSIGNERS = {name: Cosigner.generate(f"demo/{name}") for name in IDS}
ME = "ch-1"
OTHERS = ("is-1", "no-1")
LOG = LogSigner.generate("demo/ledger")
QUORUM = Quorum({"at_least": 2}, [Custodian(name, name[:2].upper()) for name in IDS])
TRUST = LogTrust(LOG.keys, {name: each.keys for name, each in COSIGNERS.items()}, QUORUM)


class FixedVoters(Vouchers):
    """Vouchers for a witness without a node. Its log has no changes, so the decision time waits for none."""

    def take(self, cosigned: Mapping[str, int], size: int, newest: int, now: int) -> None:
        super().take(cosigned, size, newest, now)
        self.advance(self._trust.decided_at({**self.heard, self._me: now}))


class HasReadEverything:
    """The follower of a witness without a node. Its log has no changes, so there is nothing to read."""

    def __init__(self, witness):
        pass

    def follow(self, tail, size, root):
        pass

    def root_of(self, size, tail):
        return None

    def settle(self):
        pass

    def require_complete(self):
        pass


def lone_witness(trust, cosigner, store, clock, name, *, open_follower=HasReadEverything, **options):
    """The witness of custodian ``name``, which was never restored."""
    vouchers = FixedVoters(trust, store, log_name(trust.log), name, max_age=DECISION_AGE, now=int(clock()))
    return Witness(
        trust,
        cosigner,
        store,
        clock,
        max_age=AGE,
        vouchers=vouchers,
        open_follower=open_follower,
        may_cosign=lambda: None,
        **options,
    )


class Scene:
    """A log, this custodian's keystore, and its witness; :meth:`restart` forgets what was only in memory."""

    def __init__(self, path: Path, keystore: Keystore) -> None:
        self.now: float = START
        self.path = path
        self.keystore = keystore
        self.log = MemoryLog(LOG, self.clock, COSIGNERS)
        self.heard: list[StoredAlarm] = []
        self.witness = self.restart()

    def clock(self) -> float:
        return self.now

    def restart(self, trust: LogTrust = TRUST, **options) -> Witness:
        store = LedgerStore(self.keystore)
        self.witness = lone_witness(trust, COSIGNERS[ME], store, self.clock, ME, on_alarm=self.heard.append, **options)
        return self.witness

    def vouch(self) -> None:
        """Have the other custodians, a quorum, cosign the current log, and show that to this custodian."""
        self.witness.update(self.log.update(self.witness.size, cosigned=self.log.cosigned(by=OTHERS)))

    def show(self, leaf: bytes = b"leaf") -> Inclusion:
        inclusion = self.log.append(leaf)
        self.vouch()
        return inclusion


def make_scene(folder: Path) -> Scene:
    """Create a scene with its own keystore. The caller must close the keystore."""
    path = folder / "k.db"
    keystore = Keystore.create(
        path, ME, Identity.generate(), RecipientKey.generate(), COSIGNERS[ME], "p", opslimit=1, memlimit=8 << 10
    )
    return Scene(path, keystore)
