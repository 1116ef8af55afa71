"""Writes docs/spec/vectors/epochs.json: a ledger of certificates, notices, erasures, cancellations and older epochs."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.cancellations import CANCELLED, COMPLETED, Cancellation, ceremony_topic, consent_topic
from keyquorum_core.changes.derived_entries import REVOKED_POLICIES, revoked_roster
from keyquorum_core.changes.epochs import CATALOGUE, ERASED, ERASURE, Erasure, epoch_topic, key_topic
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.topics import ROSTER, UPGRADED, Topic
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND, OldEpochs, old_epoch, old_key
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from scripts.vectors.cluster.make_change_vectors import ALICE, FIRST, owned
from scripts.vectors.vector_files import NOW, b64, fixed, identity, write

ABOUT = (
    'docs/spec/ceremony.md, "The ledger". The vectors are one ledger, in order: expect says whether a change is valid,'
    " and means has the topics that it sets, by tag."
)
EVERYONE = tuple(each.id for each in FIRST.custodians)


def ceremony(name: object) -> str:
    return fixed(f"ceremony {name}", 16).hex()


def completed(name: object) -> dict[Topic, str]:
    return {ceremony_topic(ceremony(name)): COMPLETED}


def cancel(name: object, signer: str, *, consent: bool = False) -> bytes:
    return Cancellation(ceremony(name), consent).sign(identity(signer), FIRST, NOW)


def certificate(epoch: int, before: str, absent: tuple[str, ...] = (), **members: Any) -> bytes:
    plan = CeremonyPlan(
        ceremony(epoch), "demo", epoch, "MLKEM768_X25519", "demo", FIRST.digest, FIRST.quorum_of(),
        NOW, kind=CeremonyKind.ROTATE, certificate=before,
    )  # fmt: skip
    found = EpochCertificate(replace(plan, **members), tuple(fixed(f"seed {n}") for n in range(3)), absent)
    return sign_many([identity(name) for name in found.signers], CERTIFICATE_TYPE, found.to_payload())


def notice(number: int) -> bytes:
    said = DataNotice("demo", "demo", 4, "alice", 1000 * NOW + number, REGISTER, (fixed("file").hex(),))
    return owned(Notice(owner="alice", identity=ALICE, notice=said))


def erasure(
    epoch: int,
    by: OrderedBy,
    signers: tuple[str, ...] = EVERYONE,
    roster: str = FIRST.digest,
    policy: str = "",
    revoked: tuple[str, ...] = (),
    **members: Any,
) -> bytes:
    body, end = (
        write_members(
            Erasure("demo", epoch, fixed("plan").hex(), by, ceremony(f"erase {epoch}"), roster, policy, *revoked)
        ),
        NOW + 8 * 86400,
    )
    members = {"cluster_id": FIRST.digest, "last_moment": end, **members}
    return sign_bulletin(Bulletin("demo", ERASURE, 1, NOW, end, body, **members), map(identity, signers))


def listed(custodian: str, *entries: str, roster: str = FIRST.digest, signer: str = "") -> bytes:
    body = write_members(OldEpochs(custodian, roster, tuple(sorted(entries))))
    change = Bulletin("demo", KIND, 1, NOW, NOW + 1, body, cluster_id=FIRST.digest)
    return sign_bulletin(change, [identity(signer or custodian)])


def lists() -> list[tuple[str, bytes, str, dict[Topic, str]]]:
    a, b, c = EVERYONE
    real, false = "ab" * 32, "cd" * 32
    gone, kept, newest = f"old/2/{real}", f"old/9/{real}/held", f"old/10/{real}/held"
    disputed = f"old/3/{real}"
    missed, later = f"other/1/{real}/held", f"other/2/{real}/held"
    imported = {
        IMPORTED: "",
        old_epoch("old/2"): gone,
        old_epoch("old/3"): f"{disputed}/held",
        old_epoch("old/9"): kept,
        old_epoch("old/10"): newest,
        old_key("old"): f"10/{real}",
        old_epoch("other/1"): missed,
        old_key("other"): "2",
        old_key("invented"): "1",
    }
    last = listed(c, gone, f"{disputed}/held", f"old/9/{false}/held", missed, f"invented/1/{false}/held")
    return [
        ("a list that another custodian signed", listed(a, signer=b), "SIGNATURE", {}),
        ("a list for another roster", listed(a, roster=FIRST.previous), "ROSTER", {}),
        ("one list", listed(a, gone, disputed, kept, newest, missed, later), "ok", {Topic(KIND, a): FIRST.digest}),
        ("the lists of a quorum", listed(b, kept, newest, missed), "ok", {Topic(KIND, b): FIRST.digest}),
        ("the last list", last, "ok", {Topic(KIND, c): FIRST.digest, **imported}),
        ("a list after the import", listed(b, later), "STATE", {}),
        ("a certificate that skips the imported epoch", certificate(11, false, key_id="old"), "ROLLBACK", {}),
        ("a certificate with the imported number", certificate(10, real, key_id="old"), "ROLLBACK", {}),
        (
            "a certificate after the imported epoch",
            certificate(11, real, key_id="old"),
            "ok",
            {key_topic("old"): "11-11", **completed(11), CATALOGUE: "old/11"},
        ),
        (
            "a certificate of an unconfirmed key",
            certificate(2, real, key_id="other"),
            "ok",
            {key_topic("other"): "2-2", **completed(2), CATALOGUE: "other/2"},
        ),
    ]


def revocations(version: int, subjects: list[tuple[str, str]], replaces: str = "", *, lifts: bool = False) -> bytes:
    entries = [{"target": target, "subject": subject, "reason": "stolen", "at": NOW} for target, subject in subjects]
    body = {"revoked": [] if lifts else entries, "lifted": entries if lifts else []}
    change = Bulletin("demo", "revocations", version, NOW, NOW + 1, body, cluster_id=FIRST.digest, replaces=replaces)
    return sign_bulletin(change, [identity("ann")])


def ledger() -> list[tuple[str, bytes, str, dict[Topic, str]]]:
    key, epoch, older = key_topic("demo"), epoch_topic("demo", 4), "cd" * 32
    fourth, registered, policy = certificate(4, older), notice(1), OrderedBy.POLICY
    after, noticed = name_of(fourth).digest, name_of(registered).digest
    sixth, member = certificate(6, after), EVERYONE[0]
    bundle = Bulletin("demo", "policy", 1, NOW, NOW + 1, {}, cluster_id=FIRST.digest)
    gone = [("policy", "b" * 64), ("policy", "a" * 64), ("roster", FIRST.previous)]
    listed, revoked = revocations(1, gone), hashlib.sha256(b"a" * 64 + b"b" * 64).hexdigest()
    first, everything = name_of(listed).digest, [*gone, ("roster", FIRST.digest)]
    ending = revocations(2, everything, first)
    lifting = revocations(3, everything, name_of(ending).digest, lifts=True)
    lift, lifted = name_of(lifting).digest, {revoked_roster(each): "lifted" for each in (FIRST.previous, FIRST.digest)}
    return [
        ("the first roster", sign_roster(FIRST, [identity("ann")]), "ok", {ROSTER: "2", UPGRADED: ""}),
        ("a certificate of an earlier roster", certificate(4, older, roster_digest=FIRST.previous), "CEREMONY", {}),
        ("signers that cannot decide", certificate(4, older, EVERYONE[:1]), "CEREMONY", {}),
        ("the first certificate of an older key", fourth, "ok", {key: "4-4", **completed(4), CATALOGUE: "demo/4"}),
        ("another one after the same epoch", certificate(5, older), "ROLLBACK", {}),
        ("a lower number", certificate(3, after), "ROLLBACK", {}),
        ("the next epoch, with a gap", sixth, "ok", {key: "4-6", **completed(6), CATALOGUE: "demo/6"}),
        ("another key with the same id", certificate(6, older, key_id="twin"), "STATE", {}),
        ("a notice", registered, "ok", {epoch: ""}),
        ("consents from before the notice", erasure(4, policy), "ROLLBACK", {}),
        ("a consent is missing", erasure(4, policy, EVERYONE[1:], replaces=noticed), "SIGNATURE_MISSING", {}),
        ("consents under an earlier roster", erasure(4, OrderedBy.OPERATORS, roster=FIRST.previous), "ROSTER", {}),
        ("a late erasure", erasure(4, policy, replaces=noticed, last_moment=NOW - 1), "EXPIRED", {}),
        (
            "an erasure that operators ordered",
            erasure(4, OrderedBy.OPERATORS),
            "ok",
            {epoch: ERASED, **completed("erase 4"), CATALOGUE: "demo/4 erased"},
        ),
        ("a notice after the erasure", notice(2), "KEY_STATE", {}),
        (
            "an erasure that the policy ordered",
            erasure(3, policy),
            "ok",
            {epoch_topic("demo", 3): ERASED, **completed("erase 3"), CATALOGUE: "demo/3 erased"},
        ),
        ("another erasure with its id", erasure(3, OrderedBy.OPERATORS), "STATE", {}),
        ("a cancellation after the outcome", cancel(6, "ann"), "STATE", {}),
        ("a custodian cancels as an operator", cancel(7, member), "SIGNATURE", {}),
        ("a cancellation", cancel(7, "ann"), "ok", {ceremony_topic(ceremony(7)): CANCELLED}),
        ("a certificate after its cancellation", certificate(7, name_of(sixth).digest), "STATE", {}),
        (
            "a consent is taken back",
            cancel("erase 2", member, consent=True),
            "ok",
            {consent_topic(ceremony("erase 2")): CANCELLED},
        ),
        ("an erasure without that consent", erasure(2, policy), "STATE", {}),
        *lists(),
        ("new policies", sign_bulletin(bundle, [identity("ann")]), "ok", {Topic("policy"): "1"}),
        ("consents under earlier policies", erasure(1, policy), "POLICY", {}),
        (
            "revoked policies, and an earlier roster",
            listed,
            "ok",
            {Topic("revocations"): "1", REVOKED_POLICIES: revoked, revoked_roster(FIRST.previous): "revoked"},
        ),
        ("consents under earlier revocations", erasure(1, policy, policy=bundle.digest), "REVOKED", {}),
        (
            "consents under the newest policies and revocations",
            erasure(1, policy, policy=bundle.digest, revoked=(first,)),
            "ok",
            {epoch_topic("demo", 1): ERASED, **completed("erase 1"), CATALOGUE: "demo/1 erased"},
        ),
        (
            "the newest roster is revoked",
            ending,
            "ok",
            {Topic("revocations"): "2", revoked_roster(FIRST.digest): "revoked"},
        ),
        ("consents of a revoked roster", erasure(2, policy, policy=bundle.digest, revoked=(first,)), "REVOKED", {}),
        ("a certificate of a revoked roster", certificate(9, name_of(sixth).digest), "REVOKED", {}),
        ("all is lifted", lifting, "ok", {Topic("revocations"): "3", REVOKED_POLICIES: "", **lifted}),
        (
            "consents before a policy's lift",
            erasure(6, policy, policy=bundle.digest, revoked=("", lift)),
            "REVOKED",
            {},
        ),
        ("consents before the roster's lift", erasure(6, policy, policy=bundle.digest, revoked=(lift,)), "REVOKED", {}),
        (
            "consents after the lifts",
            erasure(6, policy, policy=bundle.digest, revoked=(lift, lift)),
            "ok",
            {epoch_topic("demo", 6): ERASED, **completed("erase 6"), CATALOGUE: "demo/6 erased"},
        ),
    ]


def main() -> None:
    vectors = [
        {
            "name": name,
            "expect": expect,
            "leaf": b64(ledger_entry_of(content, NOW).to_bytes()),
            "envelope": b64(content),
            "means": {topic.tag: value for topic, value in sets.items()},
        }
        for name, content, expect, sets in ledger()
    ]
    write("epochs", ABOUT, vectors, cluster_id=FIRST.digest)


if __name__ == "__main__":
    main()
