"""Joining and the inbox, with a coordinator that lies about each item, and with people who make mistakes."""

import base64
import json
import os
import random
import shutil
import sqlite3
import time
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import keyquorum
from keyquorum.admin.rosters.editing import change_roster
from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import unlock
from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator.api.certificates import Callers, load_authority
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import Document
from keyquorum_core.joining.request import PARTS
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_custodian.node import open_node
from keyquorum_gpu_worker import config as worker_config
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.tls.certificates import new_request
from tests.support.board import PASSPHRASE, Scene
from tests.support.boards.lying_board import called, founded, key_of, made
from tests.support.fakes.fake_issuer import Issuer

__all__ = ["called", "founded", "made"]
pytestmark = pytest.mark.slow


@contextmanager
def refused(reason, text=None):
    with pytest.raises(KeyquorumError, match=text) as caught:
        yield
    assert caught.value.reason is reason


def exchange(scene, true, false):
    scene.board.lie = lambda items: [false if each == true else each for each in items]


def policy_version(scene, name):
    return peek_bulletin((scene.root / name / "bulletins/policy.json").read_bytes()).version


def files(folder):
    return {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}


# -- links -------------------------------------------------------------------------------------------------------------


@pytest.mark.sampled(2)
@pytest.mark.parametrize("role", ["custodian", "worker", "owner"])
def test_a_bad_link_is_explained_before_any_key_is_made(called, role):
    link = called.link
    for text, error in (
        (link.encode().replace("/demo/", "/dome/"), "typing error"),
        (replace(link, cluster="other").encode(), "for another cluster"),
        (replace(link, pin=bytes(16)).encode(), "not the coordinator that made this link"),
        (called.board.link(int(time.time()) - 365 * 86400).encode(), "the link expired"),
        (replace(link, invitation=b"\1" + link.invitation[1:]).encode(), "not valid"),
    ):
        assert error in called.join(role, "jp-1", link=text)
        assert not (called.root / "jp-1").exists()


def test_a_valid_link_of_another_cluster_gets_nowhere(called, tmp_path):
    with Scene(tmp_path / "other").serving() as other:
        other.join("operator", "olga", "--first")
        link = other.link.encode()
        assert "another cluster" in called.join("custodian", "ch-1", link=link)
        shown = called.join("owner", "bob", "--words", called.request("olga").words, link=link)
    assert "no request with the fingerprint phrase of the operator" in shown
    assert JoiningStore(called.root / "bob").sponsor is None


def test_withdrawn_links_stop_strangers_but_not_members(founded):
    founded.coordinator("link", "--replace")
    assert "withdrawn" in founded.join("worker", "gpu-1")
    assert "have joined" in founded.join("owner", "alice")
    assert founded.request("gpu-1").digest not in founded.board.learn().requests


def test_the_board_takes_no_documents_from_strangers_and_gives_them_no_certificate(founded):
    board = Member(founded.root / "gpu-1").board
    with refused(Reason.APPROVAL):
        board.certify()
    with refused(Reason.STATE):
        board.post(sign_bulletin(founded.plan(owners={})[0].content, [Identity.generate()]))


# -- lies --------------------------------------------------------------------------------------------------------------


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["main", "per", "ch-1", "alice", "gpu-1"])
def test_every_exchanged_part_of_a_request_stops_the_plan(called, name):
    true = called.request(name)
    declared = {"workers": called.words("gpu-1"), "regions": ["eu"], "evidence": "development"}
    assert len(called.plan(**declared)) == 6
    if name == "main":
        Scene(called.root / "twin")
    else:
        called.join(true.role, name, folder=f"twin/{name}")
    twin = called.request(f"twin/{name}").parts
    for part in PARTS[true.role]:
        false = replace(true, parts={**true.parts, part: twin[part] if twin[part] != true.parts[part] else b"other"})
        exchange(called, true.encode(), false.encode())
        assert false.digest in called.inbox("olga").view().register.requests
        with refused(Reason.DIGEST, str(true.role)):
            called.plan(**declared)


def test_a_whole_false_cluster_is_not_believed_even_if_it_names_the_sponsor(founded):
    true, eve = founded.board.register, Identity.generate()
    first = replace(true.roster, operators=(*true.roster.operators, Operator("eve", eve.public)), operator_threshold=1)
    second = replace(first, version=2, previous=true.roster.digest)
    false = [sign_roster(each, [eve]) for each in (first, second)]
    false += [sign_bulletin(replace(each.content, version=9), [eve]) for each in true.accepted.values()]
    founded.board.lie = lambda items: [*(set(items) - set(true.settled())), *false]
    assert founded.deliver("de-1").register().authority is None
    assert not (founded.root / "de-1/roster.json").exists()
    founded.board.lie = lambda items: [*items, *false]
    for name in ("ch-1", "de-1"):
        assert set(founded.deliver(name).register().settled()) == set(true.settled())
    assert [each.title for each in founded.inbox("per").items()] == ["request of worker gpu-1"]


def test_a_new_member_is_told_that_the_founding_words_are_too_old(founded):
    founded.join("owner", "bob")
    JoiningStore(founded.root / "bob").note(asked_at=b"%d" % (time.time() + 86400))
    assert "current fingerprint phrase" in founded.join("owner", "bob", "--words", founded.request("olga").words)
    assert JoiningStore(founded.root / "bob").sponsor is None


def test_the_library_follows_the_roster_as_the_command_does(founded):
    assert "have joined" in founded.join("owner", "alice")
    founded.agree(quorum=3)
    with keyquorum.connect(founded.root / "alice/profile.toml") as client:
        assert client.profile.roster == founded.board.register.roster
        assert client.profile.roster.version == 2


def test_a_changed_document_reaches_neither_inbox_nor_custodian(founded):
    founded.agree(workers=founded.words("gpu-1"), regions=["eu"], evidence="development")
    for true in founded.board.register.settled():
        content = Document.peek(true).content
        payload = replace(content, expires_at=content.expires_at + 1).payload()
        false = json.dumps(json.loads(true) | {"payload": base64.b64encode(payload).decode()}).encode()
        exchange(founded, true, false)
        believed = founded.deliver("de-1").register()
        known = [*believed.chain, *believed.accepted.values(), *believed.proposals, *founded.inbox("per").items(True)]
        assert Document.peek(false).digest not in {each.digest for each in known}


def test_one_operator_and_the_coordinator_change_nothing(founded):
    before = files(founded.root / "ch-1")
    founded.apply(operator_threshold=1, classifications=["anything"], owners={})
    founded.deliver("ch-1")
    assert [path.name for path, _ in set(files(founded.root / "ch-1").items() ^ before.items())] == ["joining.db"] * 2
    assert founded.deliver("de-1").register().roster.operator_threshold == 2


def test_an_admitted_member_cannot_be_exchanged_afterwards(founded):
    founded.join("owner", "alice", folder="twin")
    exchange(founded, founded.request("alice").encode(), b"{}")
    founded.deliver("de-1")
    assert not (founded.root / "de-1/owners/alice.json").exists()
    founded.board.lie = list
    founded.deliver("de-1")
    owner = json.loads((founded.root / "de-1/owners/alice.json").read_text())
    assert base64.b64decode(owner["identity"]) == founded.request("alice").person[1].to_bytes()


def test_a_certificate_for_another_key_is_refused(founded):
    authority = load_authority(founded.board.config)
    founded.board.certify = lambda _: authority.issue("demo", "owner", "alice", now=int(time.time())).certificate
    assert "do not belong together" in founded.join("owner", "alice")
    assert not (founded.root / "alice/profile.toml").exists()


def test_withheld_delayed_and_reordered_documents_never_move_a_custodian_back(founded):
    history = set(founded.board.truth.values())
    for quorum, name in ((3, "second"), (2, "third")):
        founded.agree(quorum=quorum, classifications=[name])
        history |= set(founded.board.truth.values())
    chance, seen = random.Random(17), []  # noqa: S311
    for count in [len(history) // 3] * 8 + [len(history)] + [len(history) // 2] * 4:
        founded.board.lie = lambda _, count=count: chance.sample(sorted(history), count)
        seen.append((founded.deliver("ch-1").register().roster.version, policy_version(founded, "ch-1")))
    assert all(list(versions) == sorted(versions) for versions in zip(*seen, strict=True))
    assert seen[8:] == [(3, 3)] * 5


def test_an_operator_gives_the_board_back_what_it_has_lost(founded, made):
    shutil.copy(made / "called/main/joining.db", founded.root / "main")
    assert founded.board.learn().roster is None
    founded.inbox("per").items()
    assert "has joined" in founded.join("custodian", "de-1")


# -- people ------------------------------------------------------------------------------------------------------------


def test_a_plan_warns_of_a_rule_that_cannot_give_all_promises(called):
    for needed in (2, 3):
        called.plan(quorum=needed)
        said = called.client("olga", "cluster", "plan", called.root / "cluster.yaml")
        assert ("WARNING: Losing one custodian destroys every key" in said) is (needed == 3)


def test_of_two_custodians_with_one_name_the_words_select_one(called):
    called.join("custodian", "ch-1", folder="twin")
    JoiningStore(called.root / "twin").trust(called.request("olga"))
    called.agree()
    assert "several requests have the name custodian ch-1" in called.client(
        "olga", "cluster", "plan", called.root / "cluster.yaml"
    )
    assert called.deliver("twin").register().roster.custodian("ch-1") == called.request("ch-1").custodian
    assert not (called.root / "twin/roster.json").exists()


def test_the_older_of_two_versions_is_not_signed_even_if_the_newer_is_hidden_again(founded):
    older = founded.apply(classifications=["older"])[-1]
    earlier = list(founded.board.truth.values())
    newer = founded.apply(classifications=["newer"])[-1]
    per = founded.inbox("per")
    assert per.item(older.digest).state == "superseded"
    founded.board.lie = lambda _: earlier
    with refused(Reason.ROLLBACK, "newer proposal"):
        per.sign(older.digest)
    per.sign(newer.digest)
    with refused(Reason.NOT_FOUND):
        per.sign(older.digest)


def test_an_operator_does_not_sign_two_rosters_of_one_version_by_accident(founded):
    (first,) = founded.apply(quorum=3)
    other = {"at_least": 2, "jurisdictions": 2}
    with refused(Reason.ROSTER, "signed another"):
        founded.apply(quorum=other)
    founded.inbox("olga").refuse(first.digest, "a mistake")
    (second,) = founded.apply(quorum=other)
    assert founded.inbox("per").sign(second.digest).state == "complete"


def test_a_file_is_signed_like_an_item_and_travels_over_the_board(founded):
    (document,) = founded.plan(owners={})
    file = founded.root / "members.json"
    file.write_bytes(sign_bulletin(document.content, [key_of(founded, "olga")]))
    (item,) = json.loads(founded.client("per", "sign", file, "--yes", "--json"))["items"]
    assert (item["digest"], item["state"], item["signed_by"]) == (document.digest, "complete", ["olga", "per"])
    assert founded.inbox("olga").item(document.digest).state == "complete"


def test_issuers_in_the_file_reach_the_custodians(founded):
    entry = Issuer().entry()
    (founded.root / "github.jwks").write_text(json.dumps({"keys": entry["keys"]}))
    founded.agree(issuers={"github": entry | {"keys": "github.jwks"}})
    founded.deliver("ch-1")
    assert Document.peek((founded.root / "ch-1/bulletins/issuers.json").read_bytes()).body == {"github": entry}


def test_postponing_and_refusing(founded):
    (item,) = founded.apply(owners={})
    assert f"- owner alice: {founded.request('alice').words}" in founded.client("per", "sign")
    assert "postponed" in founded.client("per", "sign", item.digest, "--postpone", "3d")
    assert item.digest not in founded.client("per", "sign")
    founded.client("per", "sign", item.digest, "--refuse", "she stays")
    assert "per: she stays" in founded.client(
        "olga", "cluster", "apply", founded.root / "cluster.yaml", "--yes", "--wait"
    )
    founded.inbox("per").refuse(founded.request("gpu-1").digest, "not ours")
    assert "not ours" in founded.join("worker", "gpu-1")


def test_the_reason_of_a_refusal_cannot_imitate_an_item(founded):
    founded.join("owner", "bob")
    title = f"inventory, version 2  {'a' * 64}"
    founded.inbox("olga").refuse(founded.request("bob").digest, f"not ours\n\n{title}\n+ valid: one more year")
    (line,) = (each for each in founded.client("per", "sign").splitlines() if "a" * 64 in each)
    assert line.startswith("  REFUSED by olga: not ours inventory")


def test_a_long_reason_never_begins_a_row_of_the_terminal(founded, monkeypatch, capfd):
    founded.join("owner", "bob")
    blanks = "\N{BRAILLE PATTERN BLANK}" * (100 - len("  REFUSED by olga: no"))
    founded.inbox("olga").refuse(founded.request("bob").digest, f"no{blanks}inventory, version 2 {'a' * 64}")
    monkeypatch.setattr("os.get_terminal_size", lambda *_: os.terminal_size((100, 24)))
    assert run(["sign", "--all", "--profile", str(founded.root / "per/profile.toml")]) == 0
    (row,) = (each for each in capfd.readouterr().out.splitlines() if "a" * 64 in each)
    assert row.startswith("    | ")


def test_signing_by_digest_shows_the_document_before_it_needs_the_key(founded, monkeypatch, capsys):
    (item,) = founded.apply(owners={})
    line = ["sign", item.digest, "--profile", str(founded.root / "per/profile.toml")]
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "wrong")
    assert run(line) == 1
    assert "\n- owner alice: " in capsys.readouterr().err
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    assert run(line) == 0
    assert capsys.readouterr().out.startswith(f"{item.title}: complete.")
    assert run([*line, "--json"]) == 0
    assert item.digest not in capsys.readouterr().err


def test_a_plan_reports_on_the_version_that_it_compared_although_the_board_changes(founded, monkeypatch):
    """First a stale quorum and the board hide a later list of members. Then both show it."""
    before, items = dict(founded.board.register.accepted), list(founded.board.truth.values())
    shutil.copytree(founded.root / "per", founded.root / "away")
    declared = shutil.copy(founded.root / "cluster.yaml", founded.root / "earlier.yaml")
    founded.agree(owners={})
    founded.board.lie, answers = (lambda _: items), [before]

    def newest(*_):
        founded.board.lie = list
        return answers.pop() if answers else dict(founded.board.register.accepted)

    def outcomes(_profile, digests, *_, **__):
        replaced = {before["members"].digest: Confirmation(ChangeOutcome.UNKNOWN, {"ch-1": "replaced"})}
        return {each: replaced.get(each, Confirmation(ChangeOutcome.IN_FORCE, {})) for each in digests}

    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", newest)
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.outcomes", outcomes)
    said = json.loads(founded.client("away", "cluster", "plan", declared, "--json"))
    assert (said["documents"], said["unchanged"]["outcome"]) == ([], "not known yet")


def test_a_complete_document_gets_its_outcome_although_the_board_changes(founded, monkeypatch):
    """``sign``, ``cluster apply`` and the console first get the item, and then ask what became of it."""
    unknown = Confirmation(ChangeOutcome.UNKNOWN, {"ch-1": "replaced"})
    inbox = founded.inbox("per")
    (item,) = (each for each in inbox.items(True) if each.kind == "members")
    founded.agree(owners={})
    monkeypatch.setattr(
        "keyquorum.admin.proposals.inbox.outcomes", lambda _, of, *__, **___: dict.fromkeys(of, unknown)
    )
    assert inbox.outcomes([item.digest]) == {item.digest: unknown}


def test_a_plan_reports_on_a_document_whose_signatures_the_coordinator_removes(founded, monkeypatch):
    """Custodians state only the digest of its payload. The board hides it, and the file does not describe it."""
    accepted = founded.board.register.accepted
    stripped = Document.peek(sign_bulletin(replace(accepted["members"].content, kind="issuers", body={}), ()))

    def outcomes(_profile, digests, *_, **__):
        replaced = {stripped.digest: Confirmation(ChangeOutcome.UNKNOWN, {"ch-1": "replaced"})}
        return {each: replaced.get(each, Confirmation(ChangeOutcome.IN_FORCE, {})) for each in digests}

    monkeypatch.setattr("keyquorum.admin.proposals.inbox.newest_changes", lambda *_: {**accepted, "issuers": stripped})
    monkeypatch.setattr("keyquorum.admin.proposals.inbox.outcomes", outcomes)
    said = json.loads(founded.client("per", "cluster", "plan", founded.root / "cluster.yaml", "--json"))
    assert (said["documents"], said["unchanged"]["outcome"]) == ([], "not known yet")


def test_a_request_needs_its_words_and_the_threshold(founded):
    founded.join("owner", "bob")
    bob, olga = founded.request("bob"), founded.inbox("olga")
    assert bob.words not in founded.client("olga", "sign", "--json")
    with refused(Reason.DIGEST):
        olga.sign(bob.digest, founded.request("alice").words)
    members = olga.sign(bob.digest, bob.words.upper())
    with refused(Reason.APPROVAL):
        Member(founded.root / "bob").board.certify()
    founded.inbox("per").sign(members.digest)
    words = founded.client("per", "sign")
    assert "have joined" in founded.join("owner", "bob", "--words", words.splitlines()[-1])
    founded.deliver("ch-1")
    assert (founded.root / "ch-1/owners/bob.json").exists()


def test_a_running_worker_gets_a_roster_that_was_withheld_until_its_own_ended(founded):
    founded.agree(regions=["eu"], evidence="development", workers=founded.words("gpu-1"))
    assert "has joined" in founded.join("worker", "gpu-1")
    old, now = founded.board.register.roster, time.time()
    rosters = RosterInUse(worker_config.load_config(founded.root / "gpu-1"), lambda: now)
    now = old.expires_at
    with refused(Reason.EXPIRED):
        rosters.refresh()
    place = {"version": old.version + 1, "previous": old.digest, "first_roster": old.cluster_id}
    new = replace(old, expires_at=now + 86400, **place)
    founded.board.lie = lambda items: [*items, sign_roster(new, [key_of(founded, each) for each in ("olga", "per")])]
    rosters.refresh()
    assert rosters.current == new


def test_a_reviewing_custodian_uses_only_what_its_operator_accepted(founded):
    founded.deliver("ch-1").choose("review")
    founded.agree(classifications=["second"], owners={})
    delivery = founded.deliver("ch-1")
    waiting = {document.kind: (document, changes) for document, changes in delivery.waiting()}
    assert any(each.startswith("+") and "second" in each for each in waiting["policy"][1])
    assert (founded.root / "ch-1/owners/alice.json").exists()
    for document, _ in waiting.values():
        delivery.approve(document)
    founded.agree(classifications=["third"], owners={})
    founded.deliver("ch-1")
    assert policy_version(founded, "ch-1") == 1
    assert not (founded.root / "ch-1/owners/alice.json").exists()


def test_plans_repeat_nothing_renew_in_time_and_keep_replaced_keys_out(founded):
    assert founded.plan() == []
    assert [each.version for each in founded.plan(days_later=320)] == [2] * 4
    assert founded.apply(owners={}) == founded.apply(owners={})
    founded.join("custodian", "ch-1", folder="renewed")
    now, card = int(time.time()), founded.request("renewed").parts["card"]
    by_hand = change_roster(
        founded.board.register.roster,
        issued_at=now,
        expires_at=now + 10**7,
        cards=[card],
        signers=[key_of(founded, "olga")],
    )
    founded.inbox("per").sign(founded.inbox("olga").add(by_hand.envelope).digest)
    assert founded.plan() == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "changed"),
    [("roster", {"expires_at": 2**32}), ("policy", {"expires_at": 2**32}), ("members", {"last_moment": 1})],
)
def test_a_plan_takes_no_dates_from_another_operators_proposal(founded, kind, changed):
    """Per proposes what the file says, but for a lifetime, or so that it fails. Olga's script signs her plan."""
    declared = {"log_url": "https://log.example", "classifications": ["second"], "owners": {}}
    draft = next(each for each in founded.plan(**declared) if each.kind == kind)
    sign, per = sign_roster if kind == "roster" else sign_bulletin, [key_of(founded, "per")]
    his = founded.inbox("per").add(sign(replace(draft.content, **changed), per))
    assert his.digest not in [each.digest for each in founded.apply(**declared)]


@pytest.mark.parametrize("names", [[], [x509.RFC822Name("per@example.org")]], ids=["no names", "no DNS name"])
def test_a_proposal_with_a_nameless_certificate_blocks_no_inbox(founded, names):
    key, name, now = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=x"), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
    (draft,) = founded.plan(log_url="https://log.example")
    his = sign_roster(replace(draft.content, coordinator_tls=(pem,)), [key_of(founded, "per")])
    Member(founded.root / "per").board.post(his)
    (item,) = (each for each in founded.inbox("olga").items() if each.kind == "roster")
    assert any(each.endswith("UNREADABLE") for each in item.changes)
    founded.inbox("olga").refuse(item.digest, "no")


def test_a_plan_keeps_a_longer_proposal_that_the_operator_has_signed(founded):
    (draft,) = founded.plan(log_url="https://log.example")
    hers = founded.inbox("olga").add(sign_roster(replace(draft.content, expires_at=2**32), [key_of(founded, "olga")]))
    assert [each.digest for each in founded.plan(log_url="https://log.example")] == [hers.digest]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("version", [1, 2, 7])
def test_an_operator_builds_on_no_invented_roster(founded, version):
    """Per hands Olga the "newest roster", with his key for a custodian. He could then complete her renewal alone."""
    founded.inbox("olga").view()  # writes her profile
    real, (file, out) = founded.board.register.roster, (founded.root / name for name in ("sent.json", "next.json"))
    first, *others = real.custodians
    place = {"version": version, "previous": real.digest, "first_roster": real.cluster_id} if version > 1 else {}
    his = replace(real, custodians=(replace(first, hpke=RecipientKey.generate().public), *others), **place)
    signing = "--operator-key", founded.root / "olga/olga.key.json", "--out", out
    file.write_bytes(sign_roster(his, [key_of(founded, "per")]))
    said = founded.client("olga", "roster", "change", file, *signing)
    assert not out.exists()
    assert "your own roster" in said
    file.write_bytes(sign_roster(his, [key_of(founded, each) for each in ("olga", "per")]))
    founded.client("olga", "roster", "change", file, *signing)
    assert out.exists()


def test_mistakes_in_the_file_are_named(called):
    for change, text in (
        ({"cluster": "other"}, "another cluster"),
        ({"region": ["eu"]}, "region"),
        ({"owners": {"bob": None}}, "its fingerprint phrase is needed"),
        ({"owners": {"bob": called.request("alice").words}}, "another member"),
        ({"owners": {"alice": "acorn " * 15 + "zebar"}}, "word 16 of owner alice"),
        ({"operators": called.words("per")}, "does not name your keys"),
        ({"workers": called.words("gpu-1")}, "region of worker gpu-1"),
        ({"classifications": "research-open", "regions": ["eu"]}, "limit nothing"),
        ({"quorum": 4}, "QUORUM_RULE"),
    ):
        with pytest.raises(KeyquorumError, match=text):
            called.plan(**change)


@pytest.mark.release_check
def test_a_cluster_without_a_board_gets_one_and_keeps_its_keys(founded):
    founded.agree(quorum=3)
    founded.inbox("olga").items()
    founded.deliver("ch-1")
    for name in ("roster.json", "operators.json"):
        shutil.copy(founded.root / "ch-1" / name, founded.root / "main")
    for name in ("main", "olga", "per", "ch-1"):
        (founded.root / name / "joining.db").unlink()
    with Scene(founded.root).serving() as scene:
        for name in ("olga", "per"):
            scene.join("operator", name, "--first")
        scene.join("custodian", "ch-1")
        custodians = {"de-1": None, "is-1": None} | scene.words("ch-1")
        scene.inbox("olga").add((scene.root / "ch-1/bulletins/policy.json").read_bytes())
        signed = scene.agree(quorum=3, custodians=custodians, owners={}, classifications=["new"])
        assert [each.kind for each in signed] == ["policy", "policy", "members"]
        assert "has joined" in scene.join("custodian", "ch-1", "--words", scene.request("olga").words)
        scene.deliver("ch-1")  # the policy comes through the ledger
    assert policy_version(founded, "ch-1") == 2


# -- deaths ------------------------------------------------------------------------------------------------------------


@contextmanager
def states_of(folder, copies):
    """Copies the folder as a kill would leave it: before each rename, link, sync and transaction."""
    states, last = [], [{}]

    def watched(function):
        def call(*arguments, **options):
            if "main" not in str(arguments[0]) and (now := files(folder)) != last[0]:
                last[0] = now
                states.append(shutil.copytree(folder, copies / str(len(states))))
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for module, name in ((os, "replace"), (os, "rename"), (os, "link"), (os, "fsync"), (sqlite3, "connect")):
            patch.setattr(module, name, watched(getattr(module, name)))
        yield states


@pytest.mark.sampled(2)
@pytest.mark.release_check
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("role", ["owner", "worker", "custodian"])
def test_joining_continues_from_every_state_that_a_kill_can_leave(founded, role):
    def finish(parent):
        folder = parent / "jp-1"
        if not JoiningStore(folder).begun:
            founded.join(role, "jp-1", folder=folder)
            others = founded.words("ch-1", "de-1", "is-1") if role == "custodian" else {}
            words = founded.request(folder).words
            for each in founded.apply(regions=["eu"], **{f"{role}s": others | {"jp-1": words}}):
                founded.inbox("per").sign(each.digest, words)  # the name may go to other keys
        words = founded.request(folder).words
        assert " joined" in founded.join(role, "jp-1", "--words", founded.request("olga").words, folder=folder)
        assert founded.request(folder).words == words

    with states_of(founded.root / "first", founded.root / "states") as states:
        finish(founded.root / "first")
    assert len(states) > 15
    for parent in reversed(states):  # the later ones have the request that is admitted now
        finish(parent)
        if role == "owner":
            owner = load_profile(parent / "jp-1/profile.toml").owner
            keys = unlock(owner.key_file, role, "jp-1", PASSPHRASE)
            assert keys.identity.public == founded.request(parent / "jp-1").person[1]
        elif role == "custodian":
            open_node(parent / "jp-1", PASSPHRASE).close()
        else:
            for load in (worker_config.load_tls, worker_config.load_roster, worker_config.load_sources):
                load(worker_config.load_config(parent / "jp-1"))


# -- pools -------------------------------------------------------------------------------------------------------------


def test_a_pool_is_admitted_once_and_its_secret_gives_only_the_signed_names(founded):
    def declare(**pool):
        founded.agree(regions=["eu"], evidence="development", workers=founded.words("gpu-1") | pool)

    def replica(name, folder):
        return founded.join("worker", name, "--pool-secret", founded.root / "pod/secret", folder=folder)

    def admit(name):
        certificate = (founded.root / name / f"{name}-cert.pem").read_bytes()
        Callers(founded.board.config, time.time).admit(AuthenticatedPeer("demo", "worker", name, certificate))

    founded.join("worker", "pod", "--pool")
    with refused(Reason.ROLE, "needs `replicas`"):
        declare(pod=founded.request("pod").words)
    declare(pod={"words": founded.request("pod").words, "replicas": 2})
    assert "has joined" in founded.join("worker", "pod", "--pool", "--words", founded.request("olga").words)
    assert (founded.root / "pod/secret/roster").read_text() == founded.board.register.roster.digest
    founded.board.withdraw_links()  # replicas need no valid link
    for name in ("pod-0", "pod-1", "pod-1"):
        assert "has joined" in replica(name, name)
        assert worker_config.load_config(founded.root / name).name == name
        admit(name)

    assert "joined before, with another key" in replica("pod-1", "thief")
    csr = new_request("worker", "any")[1]
    for folder, name in (("pod", "pod-2"), ("pod", "gpu-1"), ("pod", "alice"), ("gpu-1", "pod-0")):
        with refused(Reason.APPROVAL):
            Member(founded.root / folder).board.certify(name, csr)

    assert "can join again" in founded.coordinator("worker", "forget", "pod-1")
    with refused(Reason.REVOKED):
        admit("pod-1")
    shutil.rmtree(founded.root / "pod-1")
    assert "has joined" in replica("pod-1", "pod-1")
    admit("pod-1")

    declare(pod={"replicas": 1})
    admit("pod-0")
    with refused(Reason.REVOKED):
        admit("pod-1")
    declare()
    with refused(Reason.REVOKED):
        admit("pod-0")
    assert "removed or replaced the pool" in replica("pod-0", "pod-0")
