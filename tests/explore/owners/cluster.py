"""The real rules of changes, gate, agent and commands, around one ledger in memory.

Each change is decided at once, and all custodians state the truth. The coordinator hides services, and can withhold
changes. Headers and manifests have stand-ins, and every epoch is recoverable.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace as Stub

from keyquorum.services import methods
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation, StatedChange
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import UPGRADED
from keyquorum_core.changes.transfers import Acceptance, OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.data_sets import DataSets
from keyquorum_gpu_worker.services import lease_confirmation
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.vector_files import NOW
from tests.explore.kept import custodian, families
from tests.explore.kept.families import END, identity

NAME = "hospital"
OWN_NAMES = {"giver": NAME, "second": NAME, "bob": "bob", "carol": "carol", "dave": "dave"}
SERVICE = Stub(name="model", listed=True)
_IN_FORCE = Confirmation(ChangeOutcome.IN_FORCE, {}, applied=True)
_EPOCH = Stub(policy=Stub(recoverable=True), certificate_digest="none")


def stand_in(patch) -> None:
    async def read(*_):
        return Stub(files=(), settings=Stub(options=Stub(service=SERVICE, packages=())))

    async def at_once(function, *given):
        return function(*given)

    custodian.stand_in(patch)
    patch.setattr(asyncio, "to_thread", at_once)
    patch.setattr(methods, "_read", read)
    patch.setattr(methods, "track", lambda *_: asyncio.sleep(0))
    patch.setattr(
        lease_confirmation._Custodians, "ask", lambda own, topics, **_: own.link.tell_agent(own.manifest, topics)
    )


def public(who: str):
    return identity(who).public


def passes(check, *given) -> bool:
    try:
        check(*given)
    except KeyquorumError:
        return False
    return True


class Cluster:
    def __init__(self, *, upgraded: bool = True) -> None:
        self.upgraded = upgraded
        self.at, self.now = custodian.Custodian(), NOW
        self.changes, self.contents = self.at.changes, {}
        self.files = {name: who for who, name in OWN_NAMES.items() if who != "second"}
        self.withheld, self.withholds = [], lambda: False
        owners = Stub(identity=lambda name: public(self.files[name]))
        self.control = NameControl(owners, self.at.sources)
        self.rights = families._rights(self.at, self.control)
        self.data_sets = DataSets(self.control, Stub(in_use=lambda _: _EPOCH), self.rights)
        self.add(families.roster())

    def add(self, content: bytes) -> bool:
        """Returns whether the change is valid."""
        digest, index = name_of(content).digest, self.changes.committed_size
        self.contents[digest] = content
        self.at.read(content)
        self.at.decide(index + 1)
        return self.changes.index_of(digest) == index

    def sign(self, who: str, value, date: int) -> bool:
        return self.add(value.signed(identity(who), FIRST, date, self.newest(value.topic).digest))

    def transfer(self, giver: str, heir: str, by_operators: bool) -> None:
        value = OwnerTransfer(OWN_NAMES[giver], public(giver), OWN_NAMES[heir], public(heir).fingerprint, by_operators)
        change = value.change(FIRST, NOW)
        accepted = Acceptance(OWN_NAMES[heir], public(heir), change.digest).change(FIRST, NOW)
        assert self.add(sign_bulletin(change, [identity("ann" if by_operators else giver)]))
        assert self.add(sign_bulletin(accepted, [identity(heir)]))
        for each in FIRST.custodians[:2]:
            assert self.add(Waited(change.digest, each.identity.fingerprint).sign(identity(each.id), FIRST, NOW))

    def revoke(self, who: str) -> None:
        assert self.add(families._listing("revoked", public(who).fingerprint)(self.changes.newest, NOW))

    # -- what the gate and an agent accept -----------------------------------------------------------------------------

    def opens(self, header, grant) -> bool:
        return passes(self.data_sets.check, Data(b"", ((header, grant),)), self.at.revocations.current(), self.now)

    def serves(self, manifest, subject: bytes) -> bool:
        signer = NAME, manifest.owner_identity, self.at.revocations.current()
        signed = passes(self.control.require, lambda names: names.require_signature(*signer))
        return signed and passes(self.rights.require_service, manifest, subject)

    async def agent_runs(self, manifest, subject: bytes) -> bool:
        """The lease is from a corrupt quorum of an earlier rule."""
        try:
            await lease_confirmation.require_standing(self, FIRST, manifest, subject)
        except KeyquorumError:
            return False
        return True

    async def tell_agent(self, manifest, topics):
        def state(topic):
            found = self.newest(topic)
            newest = {"newest": found.digest, "newest_means": found.value, "kept": "", "kept_means": ""}
            return Stub(decided=found.digest, decided_means=found.value, **newest)

        states = {each.tag: state(each) for each in topics}
        said = Stub(topic=states.get, owner_fingerprint=self.control.identity(NAME).fingerprint)
        said.passed_on = self.rights.passed_on(NAME, list(states), self.at.revocations.current())
        return lease_confirmation._Answer(
            FIRST, manifest, {each.id: said for each in FIRST.custodians}, {}, self.contents
        )

    # -- what a command sees -------------------------------------------------------------------------------------------

    def newest(self, topic) -> StatedChange:
        if topic == UPGRADED and not self.upgraded:
            return StatedChange("", "")
        found = self.changes.at(topic.tag, MAX_INTEGER)
        return StatedChange(found.digest, found.value) if found else StatedChange("", "")

    async def read(self, *_, **__):
        statements = Stub(newest=self.newest, committed=self.newest, problems={}, valid={}, reached=lambda _: NOW)
        statements.absence = statements.confirmation_as_newest = lambda *_, **__: _IN_FORCE
        statements.latest, statements.is_left_out = self.newest, lambda _: False
        statements.lost_before = lambda: 0
        return Stub(statements=statements, content=lambda stated: self.contents[stated.digest])

    ask = read

    async def enter(self, content: bytes, restricts: bool) -> Confirmation:
        if self.withholds():
            self.withheld.append(content)
        elif self.add(content) or self.changes.index_of(name_of(content).digest) is not None:
            return _IN_FORCE
        raise RefusedError(Reason.STATE, "the change is void or withheld")


class Client(methods.ServiceMethods):
    """The commands of ``who``, who acts for the hospital."""

    def __init__(self, cluster: Cluster, who: str) -> None:
        keys, connection = LoadedKeys(NAME, "owner", identity(who), None), Stub(changing={})
        principal = Stub(name=NAME, actor="" if OWN_NAMES[who] == NAME else who)
        self._session = Stub(
            connection=lambda _: connection,
            profile=Stub(roster=FIRST, principal=lambda _: principal),
            clock=lambda: cluster.now,
            unlocked=lambda _: asyncio.sleep(0, keys),
            inherited=set(),
            changes=lambda _: cluster,
        )
        self.listing = ServiceListing(self._session, cluster, keys)
        self._stored = lambda *_: asyncio.sleep(0, [])

    async def update(self, service) -> None:
        async def create(*_, **__):
            await self.listing.service(service.manifest, service.id)
            return Stub(state="active", manifest_sha256=service.subject.hex())

        # The coordinator shows only one version.
        shown = [
            Stub(name=SERVICE.name, state="active", manifest_sha256=each.id, replicas=None, key_id="demo", epoch=1)
            for each in (await self.listing.unrevoked(SERVICE.name))[-1:]
        ]
        self._create, self._stored = create, lambda *_: asyncio.sleep(0, shown)
        await self.service_update("folder", key="demo", until=END, revoke_now=True)
