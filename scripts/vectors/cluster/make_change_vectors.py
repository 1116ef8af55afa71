"""Writes docs/spec/vectors/changes.json: one ledger of valid and void changes, and statements about it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from keyquorum_core.changes import owners
from keyquorum_core.changes.approvals import Approval, ApprovalRequest, approved
from keyquorum_core.changes.rules import NO_HISTORY, ledger_entry_of, name_of, next_history
from keyquorum_core.changes.statement import LedgerStatement, TopicState
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.encoding.transcript import H
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.migration import revocation_lists
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster, sign_roster
from scripts.vectors.cluster.make_succession_vectors import CUSTODIANS, PEM, YEAR, custodian, people
from scripts.vectors.vector_files import NOW, Vector, b64, fixed, identity, write

ABOUT = (
    "docs/spec/changes.md. Vectors with a leaf are one ledger, in order: expect says whether the change is valid,"
    " history is the running hash after it, and means has the topics that it sets, by tag. The others are statements"
    " of the first custodian, for the question with this nonce and the data set's topic. One also answers for a key"
    " and its older epochs: the custodian has erased the first, never had the third, and holds the others."
    " In another, it keeps a later value of the data set, which a continuation has left out."
)
ALICE, DATA, GRANT, SERVICE = identity("alice").public, fixed("data").hex(), "11" * 16, "22" * 16
FIRST = Roster(
    "demo", 2, NOW, NOW + YEAR, "main", tuple(custodian(*each) for each in CUSTODIANS), {"at_least": 2}, people("ann"),
    1, (PEM,), LogSigner.from_seeds("demo/ledger", fixed("log 1"), fixed("log 2")).keys, previous="ab" * 32,
    oldest_release="0.3",
)  # fmt: skip


def change(kind: str, body: dict[str, object], signer: str, **members: Any) -> bytes:
    members = {"cluster_id": FIRST.digest} | members
    return sign_bulletin(Bulletin("demo", kind, 1, NOW, NOW + 600, body, **members), [identity(signer)])


def owned(value: owners.OwnerValue, signer: str = "alice", **members: Any) -> bytes:
    return change(value.KIND, value.body(), signer, **members)


def listed(name: str, since: int, signer: str = "") -> bytes:
    found = revocation_lists.RevocationList(name, since, (f"alice/{'33' * 16}",), operators_covered=True)
    return change(revocation_lists.KIND, write_members(found), signer or name)


def marks_of_list(name: str) -> dict[Topic, str]:
    entry, signer = ("alice", "33" * 16), identity(name).public.fingerprint
    return {revocation_lists.revoked(*entry): "", revocation_lists.revoked_at(*entry, signer): ""}


def approvals() -> list[tuple[str, bytes, str, dict[Topic, str]]]:
    bob, period = identity("bob").public, {"key_id": "hr", "classification": "payroll"}
    asked = ApprovalRequest(
        owner="alice",
        identity=ALICE,
        to=("bob",),
        reason="audit",
        not_after=NOW + 60,
        key_id="hr",
        classification="payroll",
    )
    request, scope = owned(asked), asked.asker.for_period(**period)
    refusal = Approval(owner="bob", identity=bob, request=name_of(request).digest, refusal="no")
    given = replace(refusal, scope=scope, reason="audit", not_after=NOW + 60, refusal="")
    second, third = replace(given, request="44" * 32), replace(given, request="55" * 32)
    mark = {approved(bob, scope): ""}
    after_given = owned(second, "bob", replaces=name_of(owned(given, "bob")).digest)
    return [
        ("a request for approvals", request, "ok", {asked.topic: ""}),
        ("an approval without a reason", owned(replace(given, reason=""), "bob"), "MALFORMED", {}),
        ("an approval that the asker signed", owned(given), "SIGNATURE", {}),
        ("an approval too late", owned(given, "bob", last_moment=NOW - 1), "EXPIRED", {}),
        ("an approval", owned(given, "bob"), "ok", {given.topic: "approved", approved(bob, scope): ""}),
        ("a refusal", owned(refusal, "bob"), "ok", {given.topic: "refused: no"}),
        ("an approval after the refusal", owned(given, "bob", last_moment=NOW + 1), "REVOKED", {}),
        ("an approval that was held back", owned(second, "bob"), "ROLLBACK", {}),
        ("an approval of another request", after_given, "ok", {second.topic: "approved", **mark}),
        (
            "an approval that replaces it",
            owned(third, "bob", replaces=name_of(after_given).digest),
            "ok",
            {third.topic: "approved", second.topic: f"replaced: {third.request}", **mark},
        ),
    ]


def services() -> list[tuple[str, bytes, str, dict[Topic, str]]]:
    listed, later = ((owners.ListedService(each, NOW + 60),) for each in (SERVICE, "66" * 16))
    service = owners.ServiceValue(owner="alice", identity=ALICE, name="model", services=listed)
    withdrawal = owners.Withdrawal(owner="alice", identity=ALICE, service="model")
    marks = {withdrawal.topic: "", owners.withdrawn(ALICE, "alice", "model"): ""}
    first, second = (owned(replace(withdrawal, nonce=each * 32)) for each in "12")
    once = H("keyquorum/v1/cleared", b"", name_of(first).digest.encode()).hex()
    twice = H("keyquorum/v1/cleared", once.encode(), name_of(second).digest.encode()).hex()
    gone, sparing = {owners.ended(ALICE, SERVICE): ""}, replace(withdrawal, ends=(GRANT,), spares_listed=True)

    def next_list(after: str) -> bytes:
        return owned(replace(service, services=later, after=after), replaces=name_of(owned(service)).digest)

    return [
        ("a service", owned(service), "ok", {service.topic: ""}),
        ("a withdrawal that spares it", owned(sparing), "ok", {**marks, owners.ended(ALICE, GRANT): ""}),
        ("a withdrawal", first, "ok", {**marks, **gone, service.cleared: once}),
        ("a list from before it", next_list(""), "REVOKED", {}),
        ("a second withdrawal", second, "ok", {**marks, service.cleared: twice}),
        ("a list from between them", next_list(once), "REVOKED", {}),
        ("a list after both", next_list(twice), "ok", {service.topic: twice, **gone}),
    ]


def ledger() -> list[tuple[str, bytes, str, dict[Topic, str]]]:
    grant = owners.ListedGrant(GRANT, "bob", NOW, NOW + 60, "", ("eu",))
    data = owners.DataSetValue(owner="alice", identity=ALICE, name="cohort", digest=DATA, grants=(grant,))
    removed, first = replace(data, digest="", grants=()), owned(data, last_moment=NOW + 600)
    after = name_of(first).digest
    second = replace(FIRST, version=3, previous=FIRST.digest, first_roster=FIRST.digest, operators=people("ben"))
    a, b = (each.id for each in FIRST.custodians[:2])
    return [
        ("operators before the first roster", change("inventory", {}, "ann"), "ROSTER", {}),
        ("another first roster", sign_roster(replace(FIRST, committee="pilot"), [identity("ann")]), "ROSTER", {}),
        ("the first roster", sign_roster(FIRST, [identity("ann")]), "ok", {ROSTER: "2", UPGRADED: ""}),
        ("a data set with a grant", first, "ok", {data.topic: DATA, owners.granted(ALICE, DATA, "bob"): str(NOW)}),
        ("the same again", first, "ROLLBACK", {}),
        ("another cluster", owned(removed, replaces=after, cluster_id="ab" * 32), "BULLETIN", {}),
        ("another signer", owned(removed, "bob", replaces=after), "SIGNATURE", {}),
        ("too late", owned(removed, replaces=after, last_moment=NOW - 1), "EXPIRED", {}),
        (
            "a removal",
            owned(removed, replaces=after),
            "ok",
            {data.topic: "", owners.ended(ALICE, GRANT): "", owners.replaced(ALICE, "alice", "cohort"): ""},
        ),
        *services(),
        *approvals(),
        ("another custodian's list", listed(a, 5, b), "SIGNATURE", {}),
        ("one custodian's list", listed(a, 5), "ok", {Topic(revocation_lists.KIND, a): "5", **marks_of_list(a)}),
        (
            "the lists of a quorum",
            listed(b, 9),
            "ok",
            {
                Topic(revocation_lists.KIND, b): "9",
                revocation_lists.COVERED: "9",
                revocation_lists.OPERATORS_COVERED: "",
                revocation_lists.revoked("alice", "33" * 16, listed=True): "",
                **marks_of_list(b),
            },
        ),
        ("a bulletin that poses as a roster", change("roster", {}, "ann"), "BULLETIN", {}),
        ("new operators", sign_roster(second, [identity("ann"), identity("ben")]), "ok", {ROSTER: "3"}),
        ("an operator who has left", change("inventory", {}, "ann"), "SIGNATURE", {}),
        ("the present operator", change("inventory", {}, "ben"), "ok", {Topic("inventory"): "1"}),
    ]


def main() -> None:
    vectors: list[Vector] = []
    history = NO_HISTORY
    for name, content, expect, sets in ledger():
        leaf = ledger_entry_of(content, NOW).to_bytes()
        history, means = next_history(history, leaf), {topic.tag: value for topic, value in sets.items()}
        members = {"leaf": b64(leaf), "envelope": b64(content), "history": history, "means": means}
        vectors.append({"name": name, "expect": expect, **members})
    tag, nonce, signer = Topic("data-set", "alice/cohort", ALICE).tag, "00" * 16, FIRST.custodians[0].id
    stated = LedgerStatement(
        cluster_id=FIRST.digest, nonce=nonce, roster=FIRST.digest, ledger_roster=FIRST.digest, size=4, decided_size=3,
        history=NO_HISTORY, knows="", knows_decided=True, topics=(TopicState(tag, "cd" * 32, DATA),),
        time=NOW, decided_at=NOW, max_decision_age=86400, ledger_time=NOW, decided_time=NOW,
    )  # fmt: skip
    epochs = {"hr/1": f"1/{'01' * 32}", "hr/2": f"2/{'02' * 32}", "hr/3": "", "hr/4": f"4/{'04' * 32}"}
    holding = replace(stated, keys={"hr": epochs["hr/4"], **epochs}, holds=("hr/2", "hr/4"))
    keeping = replace(stated, topics=(replace(stated.topics[0], kept="ef" * 32, kept_means="05" * 32),))
    inherited = replace(stated, owner="bob", owner_fingerprint="06" * 32, passed_on="07" * 16)
    for name, statement, by, expect in (
        ("a statement", stated, signer, "current"),
        ("a statement about older epochs", holding, signer, "current"),
        ("another question, about an owner", replace(stated, owner="bob", owners=("alice",)), signer, "invalid"),
        ("an old decision", replace(stated, decided_at=NOW - 86401), signer, "valid"),
        ("another nonce", replace(stated, nonce="01" * 16), signer, "invalid"),
        ("no topic", replace(stated, topics=()), signer, "invalid"),
        ("a statement in another cluster", replace(stated, cluster_id="ab" * 32), signer, "invalid"),
        ("a statement of another signer", stated, "alice", "invalid"),
        ("a statement with a kept change", keeping, signer, "current"),
        ("another question, about an inherited service", inherited, signer, "invalid"),
        ("a statement while a custodian is leaving", replace(stated, leaving=1), signer, "current"),
    ):
        vectors.append({"name": name, "expect": expect, "envelope": b64(statement.sign(identity(by)))})
    write("changes", ABOUT, vectors, cluster_id=FIRST.digest, nonce=nonce, topic=tag)


if __name__ == "__main__":
    main()
