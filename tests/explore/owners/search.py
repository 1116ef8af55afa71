"""Random stories in which a name passes between owners, who run real commands and also sign hostile changes.

:class:`Story` knows who controls the name and what commands have reported. It reads no mark to judge a promise.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, replace
from hashlib import sha256
from random import Random
from types import SimpleNamespace as Stub

from keyquorum.data.ledger_changes import revocation_report
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.changes.owner_value import PATIENCE
from keyquorum_core.changes.owners import DataSetValue, ListedGrant, ListedService, ServiceValue, Withdrawal
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from tests.explore.kept.families import END
from tests.explore.owners.cluster import NAME, OWN_NAMES, SERVICE, Client, Cluster, public

ENDED = "what a command has ended stays ended"
WANTED = "only its signer or the data's sealer makes a right count"
ENTITLED = "a right needs a signer that has had the name, and was not robbed"
MEMBER = "only a present member changes a team's data, and it lists no grant"
WORKS = "the controller's commands work"

_MOVES = {
    "grants": {
        "forge_grants": 8,
        "grant": 3,
        "revoke_id": 1,
        "push": 1,
        "remove": 2,
        "team": 1,
        "member_signs": 1,
        "remove_earlier": 1,
    },
    "services": {"forge_services": 8, "withdraw": 1, "create": 2, "update": 3, "revoke_id": 1, "revoke_name": 2},
}
_ALWAYS = {"transfer": 4, "rejoin": 0.5, "deliver": 1}
KINDS = tuple(_MOVES)


class Broken(AssertionError):
    seed: int


@dataclass
class Right:
    """A signed grant or service. ``under`` has sealed the grant's data set, or has signed the service."""

    id: str
    signer: str
    under: str
    entry: ListedGrant | ListedService
    wanted: bool
    """Whether its signer or ``under`` has listed it, after the last command that covered it."""
    header: Stub | None = None
    grant: Grant | None = None
    manifest: Stub | None = None
    subject: bytes = b""
    counts: bool = False
    ended: bool = False
    revoked_by: frozenset[str] = frozenset()
    """Who has revoked it by its id, also before inheriting it."""
    stopped_by: frozenset[str] = frozenset()
    """Who has ended it by its name, before inheriting it."""


def header_of(who: str, version: int) -> Stub:
    about = Stub(owner=NAME, owner_identity=public(who), name="cohort", layout="file")
    digest = sha256(f"{who} {version}".encode()).hexdigest()
    return Stub(description=about, digest=digest, signer=public(who), key_id="demo", epoch=1, sealer=who)


class Story:
    def __init__(self, seen: Counter) -> None:
        self.cluster, self.rights, self.told, self.seen = Cluster(), [], [], seen
        self.heirs, self.first = {}, None
        self.robbed, self.teams = set(), set()
        self.holders = set()
        """The identities that had the name when they retired."""
        self.withdrawn = set()
        """The identities under which a changed client has revoked the service's name."""

    async def play(self, steps) -> None:
        with closing(self.cluster.at.disk):
            for move, seed in steps:
                self.random = Random(seed)  # noqa: S311
                self.cluster.now += self.pick(0, 1)
                self.told.append(f"{move}, while {self.controller} controls:")
                await getattr(self, move)()
                await self.judge()

    def pick(self, *choices):
        return self.random.choice(choices)

    def mostly(self, usual, *others):
        return usual if self.random.random() < 0.75 else self.pick(*others)

    def tell(self, *words) -> None:
        self.told[-1] += " " + " ".join(map(str, words))

    # -- the promises --------------------------------------------------------------------------------------------------

    def chain(self, who: str) -> list[str]:
        return [who, *self.chain(self.heirs[who])] if who in self.heirs else [who]

    @property
    def controller(self) -> str:
        last = self.chain(self.first or "giver")[-1]
        return self.cluster.files[OWN_NAMES[last]]

    def is_inherited(self, who: str) -> bool:
        return who == self.controller or (who in self.holders and self.chain(who)[-1] == self.controller)

    def can_dispute(self, signer: str) -> set[str]:
        """Who can dispute a name of this identity at its heir's client (docs/spec/transfer.md)."""
        chains = [self.chain(who) for who in self.heirs if OWN_NAMES[who] == NAME]
        holders = {who for chain in chains if chain[-1] == self.controller for who in chain}
        others = {who for who in holders if signer not in self.chain(who)}
        if others.issubset(self.chain(signer)):
            return {who for who in others if OWN_NAMES[who] == NAME}
        return others

    def require(self, holds: bool, promise: str, detail: object = "") -> None:
        if not holds:
            raise Broken("\n".join((f"{promise}: {detail}", *self.told)))

    def gate_accepts(self, right: Right) -> bool:
        if right.grant:
            return self.cluster.opens(right.header, right.grant)
        return self.cluster.serves(right.manifest, right.subject)

    async def judge(self) -> None:
        for each in self.rights:
            each.counts = self.gate_accepts(each)
            if each.counts or (each.manifest and await self.cluster.agent_runs(each.manifest, each.subject)):
                detail = f"{'the gate' if each.counts else 'an agent'} accepts {each.id[:4]}"
                self.require(not each.ended, ENDED, detail)
                if each.under in self.heirs:
                    self.require(not any(map(self.is_inherited, each.revoked_by)), ENDED, detail)
                    # A stated limit: a signer that gets the name back has its own rights again.
                    others = [who for who in each.stopped_by if each.signer not in self.chain(who)]
                    self.require(not any(map(self.is_inherited, others)), ENDED, detail)
                self.require(each.wanted, WANTED, detail)
                self.require(self.is_inherited(each.signer) and each.signer not in self.robbed, ENTITLED, detail)
                self.require(each.signer in self.chain(each.under), ENTITLED, detail)

    async def command(self, run, covers=lambda _: False, *, new=None, may_fail=(), by_id=False) -> bool:
        """The controller runs a command that says that it ends the rights that it ``covers``."""
        withheld, chance = len(self.cluster.withheld), self.mostly(0, 0, 0.5)
        self.cluster.withholds = lambda: self.random.random() < chance
        try:
            await run(Client(self.cluster, self.controller))
        except KeyquorumError as error:
            self.tell("fails:", error.message)
            self.require(error.reason in may_fail or len(self.cluster.withheld) > withheld, WORKS, error.message)
            return False
        for each in filter(covers, self.rights):
            if by_id:
                each.revoked_by |= {self.controller}
            elif not self.is_inherited(each.under):
                each.stopped_by |= {self.controller}
            if self.is_inherited(each.under):
                each.wanted = False
                # A stated limit: the owner's own key can list a right of release 0.2, unless its id was revoked.
                each.ended |= by_id or (each.counts and (each.grant or each.manifest.service).listed)
                self.seen["inherited rights ended"] += each.counts and each.signer != self.controller
        if new:
            new.wanted = True
            self.rights.append(new)
            self.require(self.gate_accepts(new), WORKS, f"the gate refuses {new.id[:4]}")
        return True

    # -- operators and the coordinator ---------------------------------------------------------------------------------

    async def transfer(self) -> None:
        present = [each for each in OWN_NAMES if each not in self.heirs]
        if len(present) < 2:
            return
        giver = self.pick(self.controller, self.pick(*present))
        heir = self.pick(*(each for each in present if each != giver))
        is_robbed = self.mostly(False, True)
        if is_robbed:
            self.cluster.revoke(giver)
            self.robbed.add(giver)
        self.tell(giver, "to", heir, "after a theft" * is_robbed)
        self.cluster.transfer(giver, heir, is_robbed or giver != self.controller)
        if OWN_NAMES[giver] == NAME or (self.first and giver == self.chain(self.first)[-1]):
            self.holders.add(giver)
        if OWN_NAMES[giver] == NAME:
            self.first = giver
        self.heirs[giver] = heir
        self.cluster.files[OWN_NAMES[heir]] = heir

    async def rejoin(self) -> None:
        """The hospital joins again with its other key, and without a transfer."""
        if (other := "second" if self.cluster.files[NAME] == "giver" else "giver") not in self.heirs:
            self.cluster.files[NAME] = other

    async def deliver(self) -> None:
        """A withheld change enters, or an earlier one enters again."""
        self.cluster.add(self.pick(*(self.cluster.withheld or self.cluster.contents.values())))

    # -- the controller's commands -------------------------------------------------------------------------------------

    def a_header(self) -> Stub:
        """The coordinator chooses which one it sends for the name."""
        return header_of(self.pick(*filter(self.is_inherited, OWN_NAMES)), self.mostly(1, 2))

    def new_grant(self, signer: str, header: Stub, *, listed: bool = True) -> Right:
        grant = Grant(
            header.digest, self.mostly("alice", "erin"), self.cluster.now, END, self.random.randbytes(16).hex()
        )
        heir = None if signer == header.sealer else public(signer)
        regions = self.mostly((), ("eu",), ("jp",))
        grant = replace(grant, to_identity="ab" * 32, listed=listed, signer=heir, regions=regions)
        self.tell(f"({signer} signs {grant.id[:4]} for {header.digest[:4]}, {listed=})")
        return Right(grant.id, signer, header.sealer, ListedGrant.of(grant), not listed, header, grant)

    def new_service(self, signer: str, date: int, *, listed: bool = True) -> Right:
        service, subject = Stub(name=SERVICE.name, listed=listed), self.random.randbytes(32)
        manifest = Stub(owner=NAME, owner_identity=public(signer), service=service, issued_at=date, not_after=END)
        entry = ListedService(revocation_id(subject), END)
        self.tell(f"({signer} signs {entry.id[:4]} at {date}, {listed=})")
        return Right(entry.id, signer, signer, entry, not listed, manifest=manifest, subject=subject)

    async def grant(self) -> None:
        new = self.new_grant(self.controller, self.a_header())

        def fits_the_same_job(old):
            is_apart = {old.grant.regions, new.grant.regions} == {("eu",), ("jp",)}
            return old.header == new.header and old.grant.to == new.grant.to and not is_apart

        refusals = Reason.EXISTS, Reason.DIGEST, Reason.NOT_FOUND
        await self.command(
            lambda client: client.listing.grant(new.header, new.grant), fits_the_same_job, new=new, may_fail=refusals
        )

    async def push(self) -> None:
        header = self.a_header()
        self.tell(header.digest[:4], "of", header.sealer)
        await self.command(
            lambda client: client.listing.name(header), lambda old: old.header != header, may_fail=[Reason.EXISTS]
        )

    async def remove(self) -> None:
        header, by_name = self.a_header(), self.mostly(True, False)
        self.tell(header.digest[:4], "of", header.sealer, f"{by_name=}")
        await self.command(
            lambda client: client.listing.remove(header, by_name=by_name),
            lambda old: by_name or old.header == header,
            may_fail=[Reason.EXISTS] if by_name else [Reason.EXISTS, Reason.DIGEST],  # the name can be disputed
        )

    async def remove_earlier(self) -> None:
        if earlier := [each.header for each in self.rights if not self.is_inherited(each.under)]:
            header = self.pick(*earlier)
            self.tell(header.digest[:4], "of", header.sealer)
            await self.command(lambda client: client.listing.remove_earlier(header), lambda old: old.header == header)

    async def revoke_id(self) -> None:
        async def run(client):
            with revocation_report() as report:
                await client.listing.end(report, [chosen.id], "it")

        if self.rights:
            chosen = self.pick(*self.rights)
            self.tell(chosen.id[:4])
            await self.command(run, lambda old: old is chosen, by_id=True)

    async def create(self) -> None:
        new = self.new_service(self.controller, self.cluster.now)
        await self.command(lambda client: client.listing.service(new.manifest, new.id), new=new)

    async def update(self) -> None:
        new = self.new_service(self.controller, self.cluster.now)
        # An update follows no disputed version, even if the gate serves it (docs/spec/changes.md).
        undisputed = [each for each in self.rights if self.withdrawn.isdisjoint(self.can_dispute(each.signer))]
        await self.command(lambda client: client.update(new), bool, new=new, may_fail=self.no_service(undisputed))

    async def revoke_name(self) -> None:
        await self.command(
            lambda client: client.service_revoke(SERVICE.name), bool, may_fail=self.no_service(self.rights)
        )

    @staticmethod
    def no_service(rights: list[Right]) -> list[Reason]:
        return [] if any(each.counts and each.manifest.service.listed for each in rights) else [Reason.NOT_FOUND]

    async def team(self) -> None:
        if self.controller not in self.teams:
            terms = {"actions": ("store",), "not_after": END, "nonce": self.random.randbytes(16).hex()}
            new = Delegation(name="member", fingerprint=public("member").fingerprint, **terms)
            self.teams.add(self.controller)  # an error cancels nothing
            await self.command(lambda client: client.listing.delegate(new))
        elif await self.command(lambda client: client.listing.end_delegation("member")):
            self.teams.remove(self.controller)

    # -- changed clients -----------------------------------------------------------------------------------------------

    def parties(self) -> tuple[str, str]:
        """An identity, and who signs under it. Mostly that is the one whom the ledger allows."""
        under = self.mostly(self.pick("giver", self.controller), *OWN_NAMES)
        return under, self.mostly(self.chain(under)[-1], *self.chain(under), self.pick(*OWN_NAMES))

    def a_date(self) -> int:
        now = self.cluster.now
        return self.pick(0, 0, 1, now - 1, now + 1, now + 5000, MAX_INTEGER - PATIENCE, MAX_INTEGER)

    def is_old(self, signer: str, under: str) -> bool:
        """Whether to use the format of release 0.2, which knew no heirs."""
        return signer == under and OWN_NAMES[under] == NAME and self.mostly(False, False, True)

    def entries(self, under: str, lie) -> tuple:
        """Some of all rights so far, also twice or with false members."""
        chosen = [each.entry for each in self.rights if each.under == under for _ in range(self.mostly(1, 0, 0, 2))]
        return tuple(self.mostly(each, replace(each, **lie())) for each in chosen)

    def forge(self, who: str, under: str, value, entries) -> None:
        is_valid = self.cluster.sign(who, value, self.cluster.now)
        self.tell(who, "lists under", under, "as", value.owner, entries, f"{is_valid=}")
        for each in self.rights:
            if each.id in value.ids and who in (each.signer, each.under) and who not in self.heirs:
                each.wanted |= is_valid

    async def forge_grants(self) -> None:
        def lie():
            dates = {self.pick("issued_at", "not_after"): self.a_date()}
            return self.pick({"to": "nobody"}, {"regions": ("us",)}, {"entrypoint_sha256": "cd" * 32}, dates)

        under, who = self.parties()
        if self.pick(True, False):
            signer, header = self.mostly(self.pick(who, under), *OWN_NAMES), header_of(under, self.mostly(1, 2))
            self.rights.append(self.new_grant(signer, header, listed=not self.is_old(signer, under)))
        digest = self.mostly(header_of(under, 1).digest, header_of(under, 2).digest, "")
        value = DataSetValue(owner=self.mostly(NAME, "bob"), identity=public(under), name="cohort", digest=digest)
        self.tell(f"for {digest[:4] or 'nothing'},")
        entries = self.entries(under, lie)
        self.forge(who, under, replace(value, grants=entries), entries)

    async def forge_services(self) -> None:
        under, who = self.parties()
        if self.pick(True, False):
            date = self.mostly(self.cluster.now, self.a_date())
            self.rights.append(self.new_service(under, date, listed=not self.is_old(under, under)))
        entries = self.entries(under, lambda: {"not_after": self.a_date()})
        value = ServiceValue(owner=self.mostly(NAME, "bob"), identity=public(under), name=SERVICE.name)
        after = self.mostly(self.cluster.newest(value.cleared).value, "")
        self.forge(who, under, replace(value, services=entries, after=after), entries)

    async def withdraw(self) -> None:
        (under, who), date = self.parties(), min(self.a_date(), MAX_INTEGER - PATIENCE)
        self.tell(who, "under", under, "at", date)
        if self.cluster.sign(who, Withdrawal(owner=NAME, identity=public(under), service=SERVICE.name), date):
            self.withdrawn.add(under)

    async def member_signs(self) -> None:
        under, _ = self.parties()
        grants = self.pick((), self.entries(under, dict))
        value = DataSetValue(owner=NAME, identity=public(under), name="cohort", digest="", grants=grants)
        digest = self.mostly(header_of(under, 1).digest, header_of(under, 2).digest, "")
        value = replace(value, digest=digest, delegate=Delegate("member", public("member")))
        named = self.cluster.changes.newest(value.topic)
        if named is not None and named.value == digest and set(value.of(named.content).grants) == set(grants):
            grants = ()  # it only repeats them
        if self.cluster.sign("member", value, self.cluster.now):
            self.require(under in self.teams and under not in self.heirs and not grants, MEMBER, under)


def search(kind: str, seeds, story: str = "", *, length: int = 16, shorten: bool = True) -> Counter:
    """Plays one story for each seed. Raises :class:`Broken`, with only the steps that the fault needs.

    ``story`` names the moves, so that only their parties and contents are random."""
    moves, seen = _MOVES[kind] | _ALWAYS, Counter()
    for seed in seeds:
        random = Random(seed)  # noqa: S311
        chosen = story.split() or random.choices(list(moves), list(moves.values()), k=length)
        steps = [(each, random.random()) for each in chosen]
        if (fault := _fault(steps, seen)) is None:
            continue
        for step in steps[::-1] if shorten else ():
            fewer = [each for each in steps if each != step]
            if found := _fault(fewer, seen):
                steps, fault = fewer, found
        fault = Broken(f"seed {seed}: {fault}")
        fault.seed = seed
        raise fault
    return seen


def _fault(steps, seen: Counter) -> Broken | None:
    try:
        asyncio.run(Story(seen).play(steps))
    except Broken as error:
        return error
    return None
