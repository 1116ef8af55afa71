"""The rosters and certificates of one explored cluster, and the stand-in for signatures.

The cluster has one key. A ceremony's messages are left out (``test_explore.py`` searches those): an epoch is a real
certificate with real seeds. All custodians sign it, so that nothing tells the honest ones apart.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from keyquorum_core.ceremony import certified
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate, commitment
from keyquorum_core.ceremony.plan import NO_EPOCH, CeremonyPlan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes import rules
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.crypto.signing import Identity, PublicIdentity, sign_many
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.migration import epoch_lists
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_custodian.ledger import changes
from tests.explore.rosters.chains import first_roster

KEY, NOW, SEED = "key", 1_800_000_000, bytes(32)


@dataclass(frozen=True, eq=False)
class Epoch:
    """A complete certificate. It is ``older`` if its roster is from before the upgrade."""

    number: int
    parent: Epoch | None
    older: bool
    invented: bool
    certificate: EpochCertificate
    envelope: bytes
    digest: str

    @property
    def plan(self) -> CeremonyPlan:
        return self.certificate.plan

    def follows(self, other: Epoch) -> bool:
        """Whether this is ``other``, or comes from it."""
        return self is other or (self.parent is not None and self.parent.follows(other))

    def __repr__(self) -> str:
        kind = "invented " if self.invented else "older " if self.older else ""
        return f"{kind}epoch {self.number}" + (f" (from {self.parent.number})" if self.parent else "")


class Cluster:
    """``threshold`` of ``count`` custodians. As many are corrupt as can be without being a quorum."""

    def __init__(self, threshold: int, count: int) -> None:
        self.title = f"{threshold} of {count}"
        first = first_roster(threshold, count, by_ledger=False).roster
        self.identities = {each.id: Identity.generate() for each in first.custodians}
        entries = tuple(
            dataclasses.replace(each, identity=self.identities[each.id].public) for each in first.custodians
        )
        self.before = dataclasses.replace(first, custodians=entries)
        self.after = dataclasses.replace(self.before, version=2, previous=self.before.digest, oldest_release=RELEASE)
        self.quorum = self.after.quorum_of()
        self.honest, self.corrupt = self.quorum.ids[: count - threshold + 1], self.quorum.ids[count - threshold + 1 :]
        self.upgrade = (sign_roster(self.after, ()),)
        self.by_digest: dict[str, Epoch] = {}
        self.by_envelope: dict[bytes, Epoch] = {}
        self.epoch, self.list_of = cache(self._epoch), cache(self._list_of)

    def _epoch(self, number: int, parent: Epoch | None, kind: CeremonyKind, older: bool, serial: int) -> Epoch:
        """``serial`` tells ceremonies with the same number apart. It is -1 for an invention."""
        plan = CeremonyPlan(
            ceremony_id=hashlib.sha256(
                repr((number, parent and parent.digest, kind, older, serial)).encode()
            ).hexdigest()[:32],
            key_id=KEY,
            epoch=number,
            suite=str(Suite.MLKEM768_X25519),
            cluster=self.after.cluster,
            roster_digest=(self.before if older else self.after).digest,
            quorum=self.quorum,
            created_at=NOW,
            policy=KeyPolicy(absent_at_most=2),
            kind=kind,
            certificate=parent.digest if parent else "" if number == 1 else NO_EPOCH,
        )
        seeds = range(self.quorum.seed_count)
        made = EpochCertificate(plan, tuple(commitment(plan.ceremony_id, index, SEED) for index in seeds))
        envelope = sign_many(self.identities.values(), CERTIFICATE_TYPE, made.to_payload())
        found = Epoch(number, parent, older, serial < 0, made, envelope, made.digest)
        self.by_digest[made.digest] = self.by_envelope[envelope] = found
        return found

    def invented(self, number: int) -> Epoch:
        """The stolen keys of former custodians can sign anything under the older roster."""
        return self.epoch(number, None, CeremonyKind.GENERATE, True, -1)

    def _list_of(self, name: str, entries: tuple[str, ...]) -> bytes:
        body = write_members(epoch_lists.OldEpochs(name, self.after.digest, entries))
        change = Bulletin(self.after.cluster, epoch_lists.KIND, 1, NOW, NOW + 1, body, cluster_id=self.after.cluster_id)
        return sign_bulletin(change, [self.identities[name]])

    def lists(self, honest: Iterable[tuple[str, ...]], lie: tuple[str, ...]) -> tuple[bytes, ...]:
        """The changes of an import. Those of the corrupt custodians come first."""
        told = [*((name, lie) for name in self.corrupt), *zip(self.honest, sorted(honest), strict=False)]
        return tuple(self.list_of(*each) for each in told)


def sign_cheaply(patch) -> None:
    """A signature is a digest of key and message. Rosters and certificates are parsed only once."""

    def signature(public: PublicIdentity, message: bytes) -> bytes:
        return hashlib.sha256(public.ed25519 + message).digest()

    patch.setattr(Identity, "sign_pair", lambda own, message: (signature(own.public, message), b"-"))
    patch.setattr(PublicIdentity, "_ed25519_verifies", lambda own, message, said: said == signature(own, message))
    patch.setattr(PublicIdentity, "_ml_dsa_verifies", lambda *_: True)
    patch.setattr(certified, "_read_once", cache(certified._read))
    for module, name in (
        (changes, "peek_roster"),
        (rules, "peek_roster"),
        (rules, "peek_bulletin"),
        (rules, "peek_type"),
        (epoch_lists, "peek_bulletin"),
    ):
        patch.setattr(module, name, cache(getattr(module, name)))
