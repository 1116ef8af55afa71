"""Writes docs/spec/vectors/transfers.json: one ledger with transfers and waiting periods, and orders to delete."""

from __future__ import annotations

from dataclasses import replace

from keyquorum_core.changes import derived_entries, owners, transfers, waiting
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.changes.transfers import Acceptance, OwnerTransfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.datasets.deletion import DATA_SET, JOB, Deletion
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from scripts.vectors.cluster.make_change_vectors import ALICE, DATA, FIRST, change, owned
from scripts.vectors.vector_files import NOW, Vector, b64, identity, write

ABOUT = (
    "docs/spec/transfer.md. Vectors with a leaf are one ledger, in order: expect says whether the change is valid, and"
    " means has the topics that it sets, by tag. The others are orders to delete the data set with the digest subject,"
    " read at the time now (docs/spec/data-store.md)."
)
BOB, CAROL = identity("bob").public, identity("carol").public
TO_BOB = OwnerTransfer("alice", ALICE, "bob", BOB.fingerprint)
_Row = tuple[str, bytes, str, dict[Topic, str]]


def transfer(value: OwnerTransfer, signer: str, after: bytes = b"", now: int = NOW) -> bytes:
    return sign_bulletin(
        value.change(FIRST, now, name_of(after).digest if after else "", now + 600), [identity(signer)]
    )


def acceptance(content: bytes, heir: str = "bob", *, name: str = "", signer: str = "", now: int = NOW) -> bytes:
    said = Acceptance(name or heir, identity(heir).public, name_of(content).digest)
    return sign_bulletin(said.change(FIRST, now, now + 600), [identity(signer or heir)])


def waited(content: bytes, custodian: str, signer: str = "") -> bytes:
    said = Waited(name_of(content).digest, identity(custodian).public.fingerprint)
    return said.sign(identity(signer or custodian), FIRST, NOW)


def revocations(revoked: list[str], lifted: list[str], after: bytes = b"") -> bytes:
    def entries(subjects: list[str]) -> list[dict[str, object]]:
        return [{"target": "owner", "subject": each, "reason": "has left", "at": NOW} for each in subjects]

    body: dict[str, object] = {"revoked": entries(revoked), "lifted": entries(lifted)}
    return change("revocations", body, "ann", replaces=name_of(after).digest if after else "")


def _mark(content: bytes) -> Topic:
    return waiting.topic(name_of(content).digest)


def _accepts(name: str, content: bytes) -> _Row:
    return name, acceptance(content), "ok", {transfers.acceptance_topic(name_of(content).digest): ""}


def _counts(name: str, content: bytes, custodian: str, marks: dict[Topic, str]) -> _Row:
    said = waited(content, custodian)
    return name, said, "ok", {name_of(said).topic: "", **marks}


def _offer(giver: str, name: str, heir: str, new_owners_name: str) -> OwnerTransfer:
    """``giver`` and ``heir`` name identities."""
    return OwnerTransfer(name, identity(giver).public, new_owners_name, identity(heir).public.fingerprint)


def _almost(what: str, giver: str, name: str, heir: str, new_owners_name: str) -> list[_Row]:
    """A transfer that needs one more custodian."""
    value = _offer(giver, name, heir, new_owners_name)
    content = transfer(value, giver)
    accepted = acceptance(content, heir, name=new_owners_name)
    waits = f"waiting {value.heir_fingerprint} {value.identity.fingerprint}"
    return [
        (what, content, "ok", {value.topic: "", _mark(content): waits}),
        (f"{what}: accepted", accepted, "ok", {name_of(accepted).topic: ""}),
        _counts(f"{what}: counted once", content, FIRST.custodians[0].id, {}),
    ]


def _one_name() -> list[_Row]:
    """The identity dave inherits under the name carol, while two transfers wait that call it eve."""
    dave, last = identity("dave").public.fingerprint, FIRST.custodians[1].id
    first = _almost("an heir keeps the name", "carol", "carol", "dave", "carol")
    inherits = _almost("it also inherits under another name", "erin", "erin", "dave", "eve")
    retires = _almost("it also retires under another name", "dave", "eve", "frank", "frank")
    over = {
        _mark(first[0][1]): "over",
        transfers.retired(CAROL.fingerprint): f"carol carol {dave} owner",
        transfers.new_owners_name(dave): "carol",
        transfers.transferred("carol"): CAROL.fingerprint,
    }
    as_heir = transfer(_offer("frank", "frank", "dave", "eve"), "frank")
    as_giver = transfer(_offer("dave", "eve", "bob", "bob"), "dave", retires[0][1])
    own = _offer("dave", "carol", "bob", "bob")
    valid = transfer(own, "dave", retires[0][1])
    return [
        *first,
        *inherits,
        *retires,
        _counts("an heir keeps the name: over", first[0][1], last, over),
        *(
            _counts(f"{what}: cancelled", content, last, {_mark(content): "cancelled"})
            for what, content, _, _ in (inherits[0], retires[0])
        ),
        ("an heir inherits under another name", as_heir, "UNKNOWN_OWNER", {}),
        ("an heir retires under another name", as_giver, "UNKNOWN_OWNER", {}),
        (
            "an heir retires under its name",
            valid,
            "ok",
            {own.topic: "", _mark(valid): f"waiting {BOB.fingerprint} {dave}"},
        ),
    ]


def _in_turn() -> list[_Row]:
    """Two transfers of one name wait together, and the earlier one ends first."""
    starts: list[_Row] = []
    ends: list[_Row] = []
    chain = ""
    for which in ("first", "second"):
        giver, heir = (identity(f"{which} {each}").public.fingerprint for each in ("giver", "heir"))
        rows = _almost(f"the {which} of two transfers", f"{which} giver", "ward", f"{which} heir", "ward")
        over = {
            _mark(rows[0][1]): "over",
            transfers.retired(giver): f"ward ward {heir} owner",
            transfers.new_owners_name(heir): "ward",
            transfers.transferred("ward"): giver,
        } | ({transfers.displaced(giver): chain} if chain else {})
        starts += rows
        ends.append(_counts(f"the {which} of two transfers: over", rows[0][1], FIRST.custodians[1].id, over))
        chain = f"{giver} {heir}"
    return [*starts, *ends]


def _kept_back() -> list[_Row]:
    """The end of a former owner's transfer comes after a later owner has passed the name on."""
    giver, heir = (identity(each).public.fingerprint for each in ("later owner", "later heir"))
    former = _almost("a former owner's transfer", "former owner", "lab", "former heir", "lab")
    later, last = (
        _almost("a later owner's transfer", "later owner", "lab", "later heir", "team"),
        FIRST.custodians[1].id,
    )
    over = {
        _mark(later[0][1]): "over",
        transfers.retired(giver): f"lab team {heir} owner",
        transfers.new_owners_name(heir): "team",
        transfers.transferred("lab"): giver,
    }
    oldest = _almost("the oldest transfer", "oldest owner", "lab", "later heir", "team")
    first = identity("oldest owner").public.fingerprint
    same_heir = {
        _mark(oldest[0][1]): "over",
        transfers.retired(first): f"lab team {heir} owner",
        transfers.new_owners_name(heir): "team",
        transfers.transferred("lab"): first,
        transfers.displaced(first): f"{giver} {heir}",
    }
    return [
        *oldest,
        *former,
        *later,
        _counts("a later owner's transfer: over", later[0][1], last, over),
        _counts("the oldest transfer, to the same heir: over", oldest[0][1], last, same_heir),
        _counts("a former owner's transfer: cancelled", former[0][1], last, {_mark(former[0][1]): "cancelled"}),
    ]


def _replaced_operators(listed: bytes) -> list[_Row]:
    value, (a, b, *_) = replace(_offer("gina", "gina", "bob", "bob"), by_operators=True), FIRST.custodians
    ordered, operators = transfer(value, "ann"), (Operator("per", identity("per").public),)
    later = replace(FIRST, version=3, previous=FIRST.digest, first_roster=FIRST.digest, operators=operators)
    again, entry = (
        transfer(value, "per", ordered),
        {"target": "roster", "subject": later.digest, "reason": "stolen", "at": NOW},
    )
    ending = change("revocations", {"revoked": [entry], "lifted": []}, "per", replaces=name_of(listed).digest)
    lift = change("revocations", {"revoked": [], "lifted": [entry]}, "per", replaces=name_of(ending).digest)
    third = transfer(value, "per", again)
    return [
        ("an operator's last order", ordered, "ok", {value.topic: "", _mark(ordered): f"waiting {BOB.fingerprint}"}),
        _accepts("the last order: accepted", ordered),
        _counts("the last order: counted once", ordered, a.id, {}),
        ("the operator is replaced", sign_roster(later, [identity("ann"), identity("per")]), "ok", {ROSTER: "3"}),
        _counts("the last order: cancelled", ordered, b.id, {_mark(ordered): "cancelled"}),
        ("the new operator's order", again, "ok", {value.topic: "", _mark(again): f"waiting {BOB.fingerprint}"}),
        _accepts("the new order: accepted", again),
        _counts("the new order: counted once", again, a.id, {}),
        (
            "its roster is revoked",
            ending,
            "ok",
            {Topic("revocations"): "1", derived_entries.revoked_roster(later.digest): "revoked"},
        ),
        _counts("the new order: cancelled", again, b.id, {_mark(again): "cancelled"}),
        ("an order under that roster", third, "ok", {value.topic: "", _mark(third): f"waiting {BOB.fingerprint}"}),
        _accepts("that order: accepted", third),
        _counts("that order: counted once", third, a.id, {}),
        (
            "the roster's lift",
            lift,
            "ok",
            {Topic("revocations"): "1", derived_entries.revoked_roster(later.digest): "lifted"},
        ),
        _counts("that order: cancelled", third, b.id, {_mark(third): "cancelled"}),
    ]


def _heirs_lists(data: owners.DataSetValue) -> list[_Row]:
    grant = owners.ListedGrant("ab" * 16, "carol", NOW - 60, NOW + 60, "", ())
    first = owned(data, "bob", last_moment=NOW)
    added = owned(replace(data, grants=(grant,)), "bob", replaces=name_of(first).digest)
    same = owned(replace(data, grants=(grant,)), "bob", replaces=name_of(added).digest)
    shorter = replace(data, grants=(replace(grant, not_after=NOW),))
    changed = owned(shorter, "bob", replaces=name_of(same).digest)
    elsewhere = replace(data, owner="other")
    moved = owned(elsewhere, "bob", replaces=name_of(changed).digest)
    marked = {data.topic: DATA, owners.listed_by(ALICE, grant.id): BOB.fingerprint}
    marked[owners.granted(ALICE, DATA, "carol")] = str(NOW)
    empty = owners.ServiceValue(owner="alice", identity=ALICE, signer=BOB, name="model")
    service = replace(empty, services=(owners.ListedService("cd" * 16, NOW + 60),))
    return [
        ("a change of the heir", first, "ok", {data.topic: DATA}),
        ("the heir adds a grant", added, "ok", marked),
        ("the heir keeps a grant", same, "ok", {data.topic: DATA}),
        ("the heir changes a grant's entry", changed, "ok", marked),
        ("the heir replaces the list under another owner's name", moved, "ROLLBACK", {}),
        ("another owner's name has its own topic", owned(elsewhere, "bob"), "ok", {elsewhere.topic: DATA}),
        ("the heir adds a service of the retired identity", owned(service, "bob"), "UNKNOWN_OWNER", {}),
        ("the heir adds no service", owned(empty, "bob"), "ok", {empty.topic: ""}),
    ]


def ledger() -> list[_Row]:
    a, b, c = (each.id for each in FIRST.custodians[:3])
    alice, bob, topic = ALICE.fingerprint, BOB.fingerprint, TO_BOB.topic
    first = transfer(TO_BOB, "alice")
    cancel = transfer(OwnerTransfer("alice", ALICE), "alice")
    second = transfer(TO_BOB, "alice", cancel)
    revoke = revocations([alice], [])
    ordered = transfer(replace(TO_BOB, by_operators=True), "ann", second)
    data = owners.DataSetValue(owner="alice", identity=ALICE, name="cohort", digest=DATA)
    cipher = owners.CipherValue(owner="alice", identity=ALICE, signer=BOB, key_id="demo", name="secrets")
    members = change("members", {"owner alice": "aa" * 32}, "ann")
    over = {
        _mark(ordered): "over",
        transfers.retired(alice): f"alice bob {bob} operators",
        transfers.new_owners_name(bob): "bob",
        transfers.transferred("alice"): alice,
        transfers.recovered("alice"): "",
    }
    return [
        ("the first roster", sign_roster(FIRST, [identity("ann")]), "ok", {ROSTER: "2", UPGRADED: ""}),
        ("signed by the heir", transfer(TO_BOB, "bob"), "SIGNATURE", {}),
        ("a transfer", first, "ok", {topic: "", _mark(first): f"waiting {bob} {alice}"}),
        ("an heir that is too early", owned(replace(data, signer=BOB), "bob"), "UNKNOWN_OWNER", {}),
        ("a stranger has counted", waited(first, "bob"), "ROSTER", {}),
        ("one custodian for another", waited(first, b, a), "SIGNATURE", {}),
        _counts("one custodian has counted", first, a, {}),
        ("a quorum has counted without the heir", waited(first, c), "STATE", {}),
        ("the owner signs for the heir", acceptance(first, signer="alice"), "SIGNATURE", {}),
        ("another identity accepts", acceptance(first, "carol", name="bob"), "UNKNOWN_OWNER", {}),
        ("the heir accepts under another name", acceptance(first, name="carol"), "UNKNOWN_OWNER", {}),
        ("an acceptance after its last moment", acceptance(first, now=NOW - 601), "EXPIRED", {}),
        _accepts("an acceptance", first),
        ("a cancellation", cancel, "ok", {topic: "", _mark(first): "cancelled"}),
        ("counted after the cancellation", waited(first, b), "STATE", {}),
        ("accepted after the cancellation", acceptance(first, now=NOW + 1), "STATE", {}),
        ("a transfer that ignores the cancellation", transfer(TO_BOB, "alice", first), "ROLLBACK", {}),
        ("a second transfer", second, "ok", {topic: "", _mark(second): f"waiting {bob} {alice}"}),
        ("a revocation", revoke, "ok", {Topic("revocations"): "1", derived_entries.revoked(alice): "revoked"}),
        ("counted after the revocation", waited(second, a), "STATE", {}),
        ("a change of a revoked owner", owned(data), "REVOKED", {}),
        ("the owner poses as the operators", transfer(replace(TO_BOB, by_operators=True), "alice"), "SIGNATURE", {}),
        ("the operators' transfer", ordered, "ok", {topic: "", _mark(ordered): f"waiting {bob}"}),
        ("a revoked owner cancels", transfer(OwnerTransfer("alice", ALICE), "alice", now=NOW + 1), "REVOKED", {}),
        _accepts("the heir accepts the operators' transfer", ordered),
        _counts("the first of a quorum", ordered, a, {}),
        _counts("the second of a quorum", ordered, b, over),
        ("counted after the end", waited(ordered, c), "STATE", {}),
        (
            "a lift",
            revocations([], [alice], revoke),
            "ok",
            {Topic("revocations"): "1", derived_entries.revoked(alice): "lifted"},
        ),
        ("a change of a retired identity", owned(replace(data, name="other")), "UNKNOWN_OWNER", {}),
        (
            "a cancellation that is too late",
            transfer(OwnerTransfer("alice", ALICE), "alice", now=NOW + 2),
            "UNKNOWN_OWNER",
            {},
        ),
        ("another heir", owned(replace(data, signer=CAROL), "carol"), "UNKNOWN_OWNER", {}),
        *_heirs_lists(replace(data, signer=BOB)),
        ("a kind that no heir signs for a retired identity", owned(cipher, "bob"), "UNKNOWN_OWNER", {}),
        ("back to a retired identity", transfer(OwnerTransfer("bob", BOB, "alice", alice), "bob"), "UNKNOWN_OWNER", {}),
        ("members", members, "ok", {Topic("members"): "1", derived_entries.first_named("alice"): "aa" * 32}),
        (
            "the same name for another request",
            change("members", {"owner alice": "bb" * 32}, "ann", replaces=name_of(members).digest),
            "ok",
            {Topic("members"): "1", derived_entries.renamed("alice"): "bb" * 32},
        ),
        *_one_name(),
        *_kept_back(),
        *_in_turn(),
        *_replaced_operators(revocations([], [alice], revoke)),
    ]


def main() -> None:
    vectors: list[Vector] = []
    for name, content, expect, sets in ledger():
        leaf, means = ledger_entry_of(content, NOW).to_bytes(), {topic.tag: value for topic, value in sets.items()}
        vectors.append({"name": name, "expect": expect, "leaf": b64(leaf), "envelope": b64(content), "means": means})
    order = Deletion(FIRST.digest, DATA_SET, DATA, ALICE, NOW)
    for name, deletion, signer, expect in (
        ("an order to delete", order, "alice", "ok"),
        ("an order of another signer", order, "bob", "SIGNATURE"),
        ("an order in another cluster", replace(order, cluster_id="ab" * 32), "alice", "DIGEST"),
        ("an order for another data set", replace(order, subject="ab" * 32), "alice", "DIGEST"),
        ("an order for a job", replace(order, kind=JOB), "alice", "DIGEST"),
        ("an old order", replace(order, issued_at=NOW - 1801), "alice", "STALE"),
        ("an order from the future", replace(order, issued_at=NOW + 1801), "alice", "STALE"),
    ):
        vectors.append({"name": name, "expect": expect, "envelope": b64(deletion.sign(identity(signer)))})
    write("transfers", ABOUT, vectors, cluster_id=FIRST.digest, subject=DATA, now=NOW)


if __name__ == "__main__":
    main()
