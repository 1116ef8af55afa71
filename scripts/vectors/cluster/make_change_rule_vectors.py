"""Writes docs/spec/vectors/change-rules.json: one ledger with the kinds and exceptions that the other files lack."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

from keyquorum_core.changes import handover, owners, transfers, waiting
from keyquorum_core.changes.commit_declarations import CommitDeclaration
from keyquorum_core.changes.delegations import Delegation, Delegations, delegated, sealer, undated
from keyquorum_core.changes.derived_entries import first_named, renamed
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.errors import MalformedError
from keyquorum_core.job.data_notice import DataNotice
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster, sign_roster
from scripts.vectors.cluster.make_change_vectors import ALICE, DATA, FIRST, change, owned
from scripts.vectors.cluster.make_transfer_vectors import acceptance, transfer, waited
from scripts.vectors.vector_files import NOW, b64, identity, write

ABOUT = (
    'docs/spec/changes.md, "Topics". The vectors are one ledger, in order: expect says whether a change is valid, and'
    " means has the topics that it sets, by tag."
)
Row = tuple[str, bytes, str, dict[Topic, str]]
BOB, SLOTS = identity("bob").public, (b"kq-slots" + bytes(24)).hex()
OF_ALICE: dict[str, Any] = {"owner": "alice", "identity": ALICE}
OF_CLINIC: dict[str, Any] = {"owner": "clinic", "identity": ALICE}


def _revocations(after: bytes, **dates: int) -> bytes:
    """A list in which one worker is ``revoked`` or ``lifted`` at that date."""
    entry = {"target": "worker", "subject": "66" * 32, "reason": "lost"}
    body: dict[str, object] = {"revoked": [], "lifted": []}
    body |= {member: [entry | {"at": at}] for member, at in dates.items()}
    return change("revocations", body, "ann", replaces=name_of(after).digest)


def documents() -> list[Row]:
    early, late = owners.Withdrawal(**OF_ALICE), owners.Withdrawal(**OF_ALICE, ends=("44" * 16,))
    renamed = Bulletin("other", "inventory", 1, NOW, NOW + 600, {}, cluster_id=FIRST.digest)
    cipher = owners.CipherValue(**OF_ALICE, key_id="demo", name="secrets", oldest=2)
    ended = {late.topic: "", owners.ended(ALICE, "44" * 16): ""}
    policy = change("policy", {"seat": "coordinator"}, "ann")
    malformed, listed = change("revocations", {}, "ann"), {Topic("revocations"): "1"}
    revoking = _revocations(malformed, revoked=NOW)
    return [
        ("an owner before the first roster", owned(early), "ok", {early.topic: ""}),
        ("the first roster", sign_roster(FIRST, [identity("ann")]), "ok", {ROSTER: "2", UPGRADED: ""}),
        ("a withdrawal after its last moment", owned(late, last_moment=NOW - 1), "ok", ended),
        ("the coordinator's policy", policy, "ok", {Topic("policy", "coordinator"): "1"}),
        ("an unknown kind", change("minutes", {}, "ann"), "ok", {Topic("minutes"): "1"}),
        ("a malformed list", malformed, "ok", listed),
        ("a list after a malformed one", revoking, "ok", listed),
        ("a list that drops an entry", _revocations(revoking), "ROLLBACK", {}),
        ("a lift that is older than its entry", _revocations(revoking, lifted=NOW - 1), "ROLLBACK", {}),
        ("a lift", _revocations(revoking, lifted=NOW), "ok", listed),
        ("another cluster's name", sign_bulletin(renamed, [identity("ann")]), "BULLETIN", {}),
        ("an oldest epoch", owned(cipher), "ok", {cipher.topic: "2"}),
        ("a handover", handover.sign_handover(identity("ch-1"), BOB, FIRST, NOW), "ok",
         {handover.topic(identity("ch-1").public, BOB): ""}),
    ]  # fmt: skip


def teams() -> list[Row]:
    bob = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=("store",), not_after=NOW + 60, nonce="55" * 16)
    team = Delegations(**OF_ALICE, delegations=(bob,))
    listed = owned(team)
    marks = {
        team.topic: "",
        delegated("alice", ALICE, bob.digest(ALICE)): f"{bob.id}/{NOW + 60}",
        sealer("alice", ALICE, BOB.fingerprint): "",
    }
    stored = owners.DataSetValue(**OF_ALICE, name="cohort", digest=DATA, delegate=Delegate(name="bob", identity=BOB))
    posing = replace(stored, delegate=Delegate(name="bob", identity=identity("carol").public))
    emptied = owned(replace(team, delegations=()), replaces=name_of(listed).digest)
    inherited = replace(stored, owner="dora", name="diary", delegate=None)
    taken = owned(replace(stored, name="diary", digest=""), "bob", replaces=name_of(owned(inherited)).digest)
    ended, late = replace(bob, not_after=NOW), replace(stored, name="late")
    again = owned(replace(team, delegations=(ended,)), replaces=name_of(emptied).digest)
    early = sign_bulletin(replace(peek_bulletin(again), issued_at=NOW - 60), [identity("alice")])
    grant = owners.ListedGrant("66" * 16, "carol", NOW, NOW + 60, "", ())
    shared = replace(stored, name="shared", grants=(grant,), key_id="demo")
    granting = owned(replace(shared, delegate=None))
    after = name_of(granting).digest
    longer = replace(shared, grants=(replace(grant, not_after=NOW + 61),))
    return [
        ("a member before the list", owned(stored, "bob"), "DELEGATION", {}),
        ("a list of delegations", listed, "ok", marks),
        ("a stranger poses as the member", owned(posing, "carol"), "DELEGATION", {}),
        ("a member stores data", owned(stored, "bob"), "ok", {stored.topic: DATA}),
        ("the team grants", granting, "ok", {shared.topic: DATA, owners.granted(ALICE, DATA, "carol"): str(NOW)}),
        ("a member changes the grant", owned(longer, "bob", replaces=after), "DELEGATION", {}),
        ("a member moves the grant", owned(replace(shared, digest="77" * 32), "bob", replaces=after), "DELEGATION", {}),
        ("a member changes the key", owned(replace(shared, key_id="other"), "bob", replaces=after), "DELEGATION", {}),
        ("a member repeats the grant", owned(shared, "bob", replaces=after), "ok", {shared.topic: DATA}),
        ("a data set under another owner's name", owned(inherited), "ok", {inherited.topic: DATA}),
        ("a member removes it", taken, "ROLLBACK", {}),
        ("the member leaves", emptied, "ok", {team.topic: "", owners.ended(ALICE, bob.id): ""}),
        ("a member who has left", owned(replace(stored, name="other"), "bob"), "DELEGATION", {}),
        (
            "a list while the ledger's time is ahead",
            early,
            "ok",
            {
                team.topic: "",
                undated(ALICE, ended.id): "",
                delegated("alice", ALICE, bob.digest(ALICE)): f"{ended.id}/{NOW}",
            },
        ),
        ("its member stores data", owned(late, "bob"), "ok", {late.topic: DATA}),
    ]


def small_ciphertexts() -> list[Row]:
    def notice(word: str, number: int) -> bytes:
        said = DataNotice(
            cluster="demo", key_id="demo", epoch=1, owner="alice", number=number, change=word, files=(SLOTS,), until=0
        )
        return owned(owners.Notice(**OF_ALICE, notice=said))

    def counted(custodian: str, marks: dict[Topic, str]) -> Row:
        said = waiting.Waited(digest, identity(custodian).public.fingerprint)
        return f"{custodian} has counted", said.sign(identity(custodian), FIRST, NOW), "ok", {said.topic: ""} | marks

    epoch, kept = Topic("epoch", "demo/1"), owners.kept(ALICE, "alice", "demo", 1, SLOTS)
    release = notice("deregister", 6)
    digest = name_of(release).digest
    waits = {
        epoch: "",
        owners.releasing("demo", 1, SLOTS): ALICE.fingerprint,
        waiting.topic(digest): f"waiting {ALICE.fingerprint}",
    }
    return [
        ("small ciphertexts", notice("register", 5), "ok", {epoch: "", kept: "5/register"}),
        ("a notice from the future", notice("register", 1000 * (NOW + 400)), "NOT_YET_VALID", {}),
        ("their release", release, "ok", waits),
        counted("ch-1", {}),
        counted("is-1", {waiting.topic(digest): "over", kept: "6/deregister"}),
    ]


def decisions() -> list[Row]:
    said, stranger = (CommitDeclaration("66" * 32, identity(name).public.fingerprint) for name in ("ch-1", "bob"))
    return [
        ("a stranger says that a roster is decided", stranger.sign(identity("bob"), FIRST, NOW), "ROSTER", {}),
        ("one custodian says it for another", said.sign(identity("is-1"), FIRST, NOW), "SIGNATURE", {}),
        ("a custodian says it", said.sign(identity("ch-1"), FIRST, NOW), "ok", {said.topic: ""}),
    ]


def _recovery(what: str, giver: str, heir: str, marks: dict[Topic, str]) -> list[Row]:
    """The operators pass the name lab from one identity to another. ``marks`` are those that not every step sets."""
    lost, new = identity(giver).public, identity(heir).public.fingerprint
    value = transfers.OwnerTransfer("lab", lost, "lab", new, by_operators=True)
    content = transfer(value, "ann")
    accepted, first, last = acceptance(content, heir, name="lab"), waited(content, "ch-1"), waited(content, "is-1")
    waits = waiting.topic(name_of(content).digest)
    over = {
        name_of(last).topic: "",
        waits: "over",
        transfers.retired(lost.fingerprint): f"lab lab {new} operators",
        transfers.new_owners_name(new): "lab",
        transfers.recovered("lab"): "",
    }
    return [
        (what, content, "ok", {value.topic: "", waits: f"waiting {new}"}),
        (f"{what}: accepted", accepted, "ok", {name_of(accepted).topic: ""}),
        (f"{what}: counted once", first, "ok", {name_of(first).topic: ""}),
        (f"{what}: over", last, "ok", over | marks),
    ]


def recoveries() -> list[Row]:
    names = "carol", "dave", "erin", "frank", "grace"
    carol, dave, erin, frank, grace = (identity(each).public.fingerprint for each in names)
    start = transfers.transferred("lab")
    second = {start: dave, transfers.displaced(dave): f"{carol} {erin}"}
    third = {start: grace, transfers.displaced(grace): f"{dave} {frank}"}
    said = DataNotice("demo", "demo", 2, "lab", 1, "deregister", (SLOTS,))
    release = owned(owners.Notice(owner="lab", identity=identity("carol").public, notice=said), "carol")
    waits, first, last = waiting.topic(name_of(release).digest), waited(release, "ch-1"), waited(release, "is-1")
    begun = {Topic("epoch", "demo/2"): "", owners.releasing("demo", 2, SLOTS): carol, waits: f"waiting {carol}"}
    return [
        ("a release before its signer retires", release, "ok", begun),
        *_recovery("a first chain", "carol", "erin", {start: carol}),
        ("that release: counted once", first, "ok", {name_of(first).topic: ""}),
        ("that release: cancelled", last, "ok", {name_of(last).topic: "", waits: "cancelled"}),
        *_recovery("a second chain displaces it", "dave", "erin", second),
        *_recovery("a further step displaces nothing", "erin", "frank", {}),
        *_recovery("a third chain displaces two steps", "grace", "heidi", third),
    ]


def _member_stores(what: str, name: str, expect: str) -> Row:
    value = owners.DataSetValue(**OF_CLINIC, name=name, digest=DATA, delegate=Delegate(name="bob", identity=BOB))
    return what, owned(value, "bob"), expect, {value.topic: DATA} if expect == "ok" else {}


def removed_members() -> tuple[list[Row], list[Row]]:
    """The rows before the oldest release 0.4, and those after it."""
    bob = Delegation(name="bob", fingerprint=BOB.fingerprint, actions=("store",), not_after=NOW + 60, nonce="77" * 16)
    team, again = Delegations(**OF_CLINIC, delegations=(bob,)), replace(bob, nonce="88" * 16)
    listed = owned(team)
    relisted = owned(replace(team, delegations=(again,)), replaces=name_of(listed).digest)
    term, members = delegated("clinic", ALICE, bob.digest(ALICE)), {Topic("members"): "1"}
    admitted = change("members", {"owner bob": "aa" * 32}, "ann")
    removed = change("members", {}, "ann", replaces=name_of(admitted).digest)
    back = change("members", {"owner bob": "aa" * 32}, "ann", replaces=name_of(removed).digest)
    other = change("members", {"owner bob": "bb" * 32}, "ann", replaces=name_of(back).digest)
    first = {team.topic: "", term: str(bob.term), sealer("clinic", ALICE, BOB.fingerprint): ""}
    second = {team.topic: "", term: str(again.term), owners.ended(ALICE, bob.id): ""}
    before: list[Row] = [
        ("another team", listed, "ok", first),
        ("the operators list its member", admitted, "ok", members | {first_named("bob"): "aa" * 32}),
        ("the operators remove it", removed, "ok", members),
        _member_stores("a removed member under release 0.3", "a", "ok"),
    ]
    return before, [
        _member_stores("a removed member", "b", "UNKNOWN_OWNER"),
        ("the operators list it again", back, "ok", members),
        _member_stores("a member who is back", "c", "ok"),
        ("its name passes to another request", other, "ok", members | {renamed("bob"): "bb" * 32}),
        _member_stores("a member whose name has passed on", "d", "UNKNOWN_OWNER"),
        ("the team lists that name again", relisted, "ok", second),
        _member_stores("a member whom the team has listed since", "e", "ok"),
    ]


def release_0_4() -> list[Row]:
    before, after = removed_members()
    own = owners.JobCancellation(**OF_ALICE, job="a" * 26)
    members = replace(own, identity=BOB)
    raised = replace(FIRST, version=3, previous=FIRST.digest, first_roster=FIRST.digest, oldest_release="0.4")
    return [
        *before,
        ("a cancelled job under release 0.3", owned(own), "UNSUPPORTED", {}),
        ("the oldest release 0.4", sign_roster(raised, [identity("ann")]), "ok", {ROSTER: "3"}),
        ("a stranger cancels under the owner's identity", owned(own, "bob"), "SIGNATURE", {}),
        ("a cancelled job", owned(own, last_moment=NOW - 1), "ok", {own.topic: ""}),
        ("a member cancels under its own identity", owned(members, "bob"), "ok", {members.topic: ""}),
        *after,
    ]


def versions() -> list[Row]:
    """A name that release 0.5 has pushed gets further versions."""
    roster = peek_roster(next(content for name, content, *_ in release_0_4() if name == "the oldest release 0.4"))
    raised = replace(roster, version=4, previous=roster.digest, oldest_release="0.6")
    grant = owners.ListedGrant("44" * 16, "carol", NOW, NOW + 60, "", ())
    plain = owners.DataSetValue(**OF_CLINIC, name="model", digest=DATA, key_id="hr", grants=(grant,))
    (one,), two = plain.versions, owners.ListedVersion(2, "02" * 32, "hr", content_tag="cc" * 32)
    both = replace(plain.with_versions([one, two]), delegate=Delegate(name="bob", identity=BOB))
    first, second = (owners.data_version(ALICE, "clinic", "model", number) for number in (1, 2))
    gone = {number: owners.removed_version(ALICE, "clinic", "model", number) for number in (1, 2)}
    replaced, rows, newest = owners.replaced(ALICE, "clinic", "model"), list[Row](), ""

    def row(
        name: str, value: owners.DataSetValue, expect: str, marks: dict[Topic, str] | None = None, **body: Any
    ) -> None:
        nonlocal newest
        content = change(value.KIND, value.body() | body, "bob" if value.delegate else "alice", replaces=newest)
        if expect == "ok":
            newest = name_of(content).digest
        rows.append((name, content, expect, {value.topic: value.digest} | (marks or {}) if expect == "ok" else {}))

    row("a data set without versions", plain, "ok", {owners.granted(ALICE, DATA, "carol"): str(NOW)})
    row("a second version under release 0.4", replace(both, delegate=None), "UNSUPPORTED")
    rows.append(("the oldest release 0.6", sign_roster(raised, [identity("ann")]), "ok", {ROSTER: "4"}))
    row("version 1 gets other data", replace(plain, digest=two.digest, grants=()), "STATE")
    row("a removal that forgets version 1", replace(plain, digest="", key_id="", grants=()), "STATE")
    row("a version above last_version", both, "MALFORMED", last_version=1)
    row("two versions with one number", both, "MALFORMED", version=1)
    row("two versions with one digest", both, "MALFORMED", digest=DATA)
    moved = both.with_versions([replace(one, grants=()), replace(two, grants=(grant,))])
    row("a member moves a grant to the new version", moved, "DELEGATION")
    row(
        "a member changes the key of an earlier version",
        both.with_versions([replace(one, key_id="x"), two]),
        "DELEGATION",
    )
    row("a member adds a version", both, "ok", {first: DATA, second: two.digest})
    both = replace(both, delegate=None)
    row("another identity has the newest version", both.with_versions([one, two], has_newest=False), "ok")
    row(
        "the newest version is removed",
        both.with_versions([one]),
        "ok",
        {second: "", gone[2]: two.digest, replaced: ""},
    )
    row("a removed number is used again", both, "STATE")
    ends = {first: "", gone[1]: DATA, replaced: "", owners.ended(ALICE, grant.id): ""}
    row("all versions are removed", both.with_versions([]), "ok", ends)
    third = {owners.data_version(ALICE, "clinic", "model", 3): DATA, replaced: ""}
    row("removed data gets a new number", both.with_versions([owners.ListedVersion(3, DATA)]), "ok", third)
    return rows


def _leaf(content: bytes) -> bytes:
    """Only a malicious coordinator enters a change that it cannot parse. It then names the topic of a valid one."""
    try:
        return ledger_entry_of(content, NOW).to_bytes()
    except MalformedError:
        valid = ledger_entry_of(owned(owners.DataSetValue(**OF_CLINIC, name="model", digest=DATA)), NOW)
        return replace(valid, content_sha256=hashlib.sha256(content).hexdigest()).to_bytes()


def main() -> None:
    rows = *documents(), *teams(), *small_ciphertexts(), *decisions(), *recoveries(), *release_0_4(), *versions()
    vectors = [
        {
            "name": name,
            "expect": expect,
            "leaf": b64(_leaf(content)),
            "envelope": b64(content),
            "means": {topic.tag: means for topic, means in marks.items()},
        }
        for name, content, expect, marks in rows
    ]
    write("change-rules", ABOUT, vectors, cluster_id=FIRST.digest)


if __name__ == "__main__":
    main()
