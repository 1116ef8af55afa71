"""Groups of changes that share topics, and the requests that they restrict. The gate's real checks judge these."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from types import SimpleNamespace
from typing import NamedTuple

from keyquorum_core.ceremony.plan import NO_EPOCH, OrderedBy
from keyquorum_core.changes import handover, owners, transfers
from keyquorum_core.changes.approvals import Approval, ApprovalRequest, Asker
from keyquorum_core.changes.cancellations import Cancellation, require_not_cancelled
from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.delegations import Delegation, Delegations
from keyquorum_core.changes.epochs import ERASURE, Erasure, key_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.migration import epoch_lists, revocation_lists
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import NOTHING
from keyquorum_custodian.decide.ceremonies.context import CeremonyFacts
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.members import require_member
from keyquorum_custodian.decide.release.approvals import Approvers
from keyquorum_custodian.decide.release.delegates import DelegateChecks
from keyquorum_custodian.decide.release.rights import Rights
from keyquorum_custodian.decide.release.slots import check_slots
from scripts.vectors import vector_files
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import EVERYONE, ceremony, certificate
from scripts.vectors.vector_files import NOW

identity = cache(vector_files.identity)
ALICE, BOB = identity("alice").public, identity("bob").public
OF_ALICE = {"owner": "alice", "identity": ALICE}
END = NOW + 99_999

Sign = Callable[[Callable, int], bytes]
"""Signs a change at some time, on top of the log's newest change of each topic."""


class Act(NamedTuple):
    """``restricts`` and ``lifts`` name requests, with spaces between them.

    With ``by_digest``, the act sets no mark in a log whose topic has no other act. Its restriction is then not for
    good: the older digest comes back with the owner's next change (docs/spec/changes.md)."""

    sign: Sign
    restricts: str = ""
    lifts: str = ""
    by_digest: bool = False


class Family(NamedTuple):
    """Every log begins with ``base``. A request raises an error or returns False if it is refused. Nothing can lift
    the restriction of those in ``for_good``. ``afterwards`` follows the repeated changes, if any is still kept. With
    ``by_order``, it also follows if the log has all changes again, because it can have them in another order."""

    base: tuple[Sign, ...]
    acts: Mapping[str, Act]
    requests: Mapping[str, Callable]
    for_good: str = ""
    afterwards: tuple[Sign, ...] = ()
    by_order: bool = False


def signed(kind, body, topic, *signers, later=0) -> Sign:
    """A change that replaces the newest one of ``topic``, if there is such a topic."""

    @cache
    def made(before, now):
        text = body(peek_bulletin(before.content).body if before else {}) if callable(body) else body
        version = int(before.value) + 1 if before and signers == ("ann",) and before.value else 1
        place = {"cluster_id": FIRST.digest, "replaces": before.digest if before else ""}
        return sign_bulletin(Bulletin("demo", kind, version, now + later, END, text, **place), map(identity, signers))

    return lambda newest, now: made(topic and newest(topic), now)


def owned(value, **how) -> Sign:
    chained = isinstance(value, (owners.DataSetValue, owners.ServiceValue, owners.CipherValue, Delegations))
    chained |= isinstance(value, Approval) and not value.refusal
    return signed(value.KIND, value.body(), value.follows if chained else None, value.owner, **how)


def word(kind, value, *signers) -> Sign:
    return signed(kind, write_members(value), None, *signers)


def roster(*_) -> bytes:
    return _roster()


_roster = cache(lambda: sign_roster(FIRST, ()))


def _listing(member: str, subject: str) -> Sign:
    """The operators move an owner to ``revoked`` or ``lifted``."""

    def body(before):
        lists = {name: [e for e in before.get(name, ()) if e["subject"] != subject] for name in ("revoked", "lifted")}
        lists[member].append({"target": "owner", "subject": subject, "reason": "test", "at": NOW})
        return lists

    return signed("revocations", body, Topic("revocations"), "ann")


def _revocations() -> Family:
    def request(subject):
        return lambda at: at.revocations.current().require_standing("owner", subject)

    acts = {
        "revoke alice": Act(_listing("revoked", ALICE.fingerprint), "alice"),
        "revoke bob": Act(_listing("revoked", BOB.fingerprint), "bob"),
        "lift alice": Act(_listing("lifted", ALICE.fingerprint), lifts="alice"),
    }
    return Family((), acts, {"alice": request(ALICE.fingerprint), "bob": request(BOB.fingerprint)})


def _members() -> Family:
    def only(*names):
        return signed("members", {f"owner {name}": "ab" * 32 for name in names}, Topic("members"), "ann")

    def request(name):
        return lambda at: at.sources.views(ADMITTED).require(lambda view: require_member(view, name, "ab" * 32))

    acts = {
        "only alice": Act(only("alice"), "bob", "alice"),
        "only bob": Act(only("bob"), "alice", "bob"),
        "both": Act(only("alice", "bob"), lifts="alice bob"),
    }
    return Family((only("alice", "bob"),), acts, {name: request(name) for name in ("alice", "bob")})


def _rights(at, control=None) -> Rights:
    return Rights(control or _control(at), SimpleNamespace(has=lambda *_: False, require_covered=lambda *_: None))


def _grant(grant_id, digest, *, listed=True, issued_at=NOW):
    about = SimpleNamespace(owner="alice", owner_identity=ALICE, name="cohort")
    grant = SimpleNamespace(
        signer=None, id=grant_id * 16, to="bob", issued_at=issued_at, not_after=END, listed=listed, runs=0
    )
    grant.entrypoint_sha256, grant.regions = "", ()
    grant._refusal = partial(Grant._refusal, grant)
    grant.require_in_force = partial(Grant.require_in_force, grant)
    return lambda at: _rights(at).require_grant(SimpleNamespace(description=about, digest=digest * 32), grant, NOW)


def _data(digest, *ids, issued_at=NOW) -> Sign:
    grants = tuple(owners.ListedGrant(each * 16, "bob", issued_at, END, "", ()) for each in ids)
    return owned(owners.DataSetValue(**OF_ALICE, name="cohort", digest=digest * 32, grants=grants))


def _data_sets() -> Family:
    acts = {
        "grant": Act(_data("d1", "01", "02")),
        "end the grants": Act(_data("d1"), "first"),
        "remove": Act(_data(""), "first"),
        "withdraw": Act(owned(owners.Withdrawal(**OF_ALICE, ends=("01" * 16,))), "first"),
    }
    return Family(
        (_data("d1", "01"),), acts, {"first": _grant("01", "d1"), "second": _grant("02", "d1")}, "first second"
    )


def _unlisted_grants() -> Family:
    revoked = revocation_lists.RevocationList("ch-1", NOW, (f"alice/{'00' * 16}",))
    acts = {
        "push": Act(_data("d1")),
        "push another": Act(_data("d2"), "early late", by_digest=True),
        "grant": Act(_data("d1", "01"), "early"),
        "grant later": Act(_data("d1", "02", issued_at=NOW + 5000), "early late"),
        "a custodian's list": Act(
            signed(revocation_lists.KIND, write_members(revoked), revoked.topic, "ch-1"), "early"
        ),
    }
    early, late = _grant("00", "d1", listed=False), _grant("09", "d1", listed=False, issued_at=NOW + 4000)
    return Family((), acts, {"early": early, "late": late}, "early late")


def _services() -> Family:
    def only(*ids, is_old=False):
        services = tuple(owners.ListedService(each * 16, END) for each in ids)
        value = owners.ServiceValue(**OF_ALICE, name="api", services=services)
        if is_old:
            return owned(value)
        after = cache(lambda means: owned(replace(value, after=means)))
        return lambda newest, now: after(getattr(newest(value.cleared), "value", ""))(newest, now)

    def request(own):
        service = SimpleNamespace(name="api", listed=True)
        manifest = SimpleNamespace(owner="alice", owner_identity=ALICE, service=service)
        return lambda at: _rights(at).require_service(manifest, bytes.fromhex(own * 32))

    withdrawal = owners.Withdrawal(**OF_ALICE, service="api")
    acts = {
        "update": Act(only("02"), "old"),
        "withdraw": Act(owned(withdrawal), "old other withheld"),
        "withdraw with a later date": Act(owned(withdrawal, later=5000), "old other withheld"),
        "a withheld list": Act(only("02", "03", is_old=True), "old"),
    }
    requests = {"old": request("01"), "other": request("02"), "withheld": request("03")}
    return Family((only("01", "02"),), acts, requests, "old other withheld")


def _teams() -> Family:
    bob = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=("store",), not_after=END, nonce="55" * 16)
    carol = replace(bob, name="carol")

    def only(*members):
        return owned(Delegations(**OF_ALICE, delegations=members))

    def request(name):
        asked = SimpleNamespace(owner="alice", owner_identity=ALICE), Delegate(name=name, identity=BOB), NOTHING, NOW
        control = partial(SimpleNamespace, person=lambda _: BOB)
        return lambda at: DelegateChecks("ch-1", control(sources=at.sources), None, None).require(*asked)

    acts = {
        "add": Act(only(bob, carol)),
        "remove": Act(only(), "bob"),
        "withdraw": Act(owned(owners.Withdrawal(**OF_ALICE, ends=(bob.id,))), "bob"),
    }
    return Family((only(bob),), acts, {name: request(name) for name in ("bob", "carol")}, "bob carol")


def _ciphers() -> Family:
    def oldest(number):
        return owned(owners.CipherValue(**OF_ALICE, key_id="demo", name="cards", oldest=number))

    def request(epoch):
        asked = SimpleNamespace(
            owner="alice", owner_identity=ALICE, key_id="demo", name="cards", epoch=epoch, slot_count=1
        )
        return lambda at: _control(at).require(lambda names: check_slots(names, asked, 1, with_data=False))

    acts = {"1": Act(oldest(1), "", "1 2"), "2": Act(oldest(2), "1", "2"), "3": Act(oldest(3), "1 2")}
    return Family((), acts, {"1": request(1), "2": request(2)}, afterwards=(oldest(1),))


def _approvals() -> Family:
    asker, job = Asker("bob", "", BOB), SimpleNamespace(key="demo", classification="internal")
    first = Approval(**OF_ALICE, request="11" * 32, scope=asker.for_document("ab" * 32), reason="first", not_after=END)
    asked = ApprovalRequest(owner="bob", identity=BOB, to=("alice",), reason="first", not_after=END, document=b"{}")

    def request(at):
        find = Approvers(lambda _: ALICE, NOTHING, asker, BOB, "ab" * 32, NOW).find
        return all(at.sources.views().each(lambda view: any(e.reason == "first" for e in find(view, job, ["alice"]))))

    acts = {
        "ask": Act(owned(asked)),
        "approve": Act(owned(first)),
        "approve another": Act(owned(replace(first, request="22" * 32, reason="second"))),
        "refuse": Act(owned(Approval(**OF_ALICE, request=first.request, refusal="no")), "release"),
    }
    return Family((owned(first),), acts, {"release": request}, "release", (owned(first),), by_order=True)


def _rotation(number: int) -> Sign:
    made = cache(lambda before: certificate(number, before))
    return lambda newest, _: made(found.digest if (found := newest(key_topic("demo"))) else NO_EPOCH)


def _certificates() -> Family:
    def request(number):
        return lambda at: CeremonyFacts.span(at, "demo").last < number

    acts = {
        "make epoch 3": Act(_rotation(3), "3"),
        "make epoch 4": Act(_rotation(4), "3 4"),
        "cancel epoch 3": Act(word("cancellation", Cancellation(ceremony(3)), "ann"), "go-on"),
    }

    def go_on(at):
        for ending in CeremonyFacts.endings(at, ceremony(3)):
            require_not_cancelled(ending)
        return request(3)(at)

    return Family((_rotation(2),), acts, {"3": request(3), "4": request(4), "go-on": go_on}, "3 4", (_rotation(5),))


def _erasures() -> Family:
    erasure = Erasure("demo", 1, "ab" * 32, OrderedBy.OPERATORS, ceremony("erase"), FIRST.digest)
    notice = DataNotice("demo", "demo", 1, "alice", 1000 * NOW, REGISTER, ("ab" * 32,))
    acts = {
        "notice": Act(owned(owners.Notice(**OF_ALICE, notice=notice))),
        "erase": Act(word(ERASURE, erasure, *EVERYONE), "repair"),
    }
    return Family((), acts, {"repair": lambda at: CeremonyFacts.require_not_erased(at, "demo", 1)}, "repair")


def _control(at) -> NameControl:
    return NameControl(SimpleNamespace(identity={"alice": ALICE, "bob": BOB}.get), at.sources)


def _transfers() -> Family:
    transfer = transfers.OwnerTransfer("alice", ALICE, "bob", BOB.fingerprint)
    offer = signed(transfers.KIND, write_members(transfer), transfer.topic, "alice")

    def about(kind, value, signer):
        """A change that names the newest change in the topic of the transfer."""
        made = cache(lambda digest: word(kind, value(digest), signer))
        return lambda newest, now: made(newest(transfer.topic).digest)(newest, now)

    def waited(name):
        return about("waited", lambda digest: Waited(digest, identity(name).public.fingerprint), name)

    acts = {
        "accept": Act(about(transfers.ACCEPTANCE, partial(transfers.Acceptance, "bob", BOB), "bob")),
        "wait": Act(waited("is-1"), "alice"),
        "cancel": Act(word(transfers.KIND, transfers.OwnerTransfer("alice", ALICE), "alice")),
        "revoke the new owner": Act(_listing("revoked", BOB.fingerprint)),
    }
    requests = {
        "alice": lambda at: _control(at).identity("alice") == ALICE,
        "heir": lambda at: _control(at).identity("alice") == BOB,
    }
    afterwards = _listing("lifted", BOB.fingerprint), offer, acts["accept"].sign, waited("ch-1"), waited("is-1")
    return Family((offer, waited("ch-1")), acts, requests, afterwards=afterwards)


def _words() -> Family:
    """These restrict nothing, so they must leave a grant alone."""
    own = identity("ch-1")
    acts = {
        "hand over": Act(lambda _, now: handover.sign_handover(own, BOB, FIRST, now)),
        "confirm": Act(word("decided", CommitDeclaration("66" * 32, own.public.fingerprint), "ch-1")),
        "list epochs": Act(word(epoch_lists.KIND, epoch_lists.OldEpochs("ch-1", FIRST.digest, ()), "ch-1")),
    }
    return Family((_data("d1", "01"),), acts, {"grant": _grant("01", "d1")})


FAMILIES = {
    make.__name__.strip("_"): make
    for make in (
        _revocations, _members, _data_sets, _unlisted_grants, _services, _teams, _ciphers, _approvals, _certificates,
        _erasures, _transfers, _words,
    )
}  # fmt: skip
