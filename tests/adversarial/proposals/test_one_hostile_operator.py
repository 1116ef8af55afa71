"""One operator of three, per, tries to hide a change or to block the others. The coordinator is honest."""

import copy
import json
import shutil
import time
from dataclasses import replace

import pytest

from keyquorum.cluster.profile import follow_profile
from keyquorum_coordinator.config import load_trust
from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import MEMBERS, Document
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness
from keyquorum_core.operators.succession import own_signatures
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.differences import differences, names_keys_of
from keyquorum_runtime.joining.install import install_roster
from keyquorum_runtime.tls.pairs import is_one_of
from tests.support.boards.founded import agree, founded, key_of, scene
from tests.support.boards.hostile_operator import SAME, next_members, next_roster, remove_per, rewrapped
from tests.support.ceremonies import refused

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


def mutations(value):
    """Copies of a JSON value, each with one other leaf or one reversed list."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            for path, other in mutations(value[key]):
                changed = copy.copy(value)
                changed[key] = other
                yield f"/{key}{path}", changed
        if isinstance(value, list):
            yield "", value[::-1]
    elif isinstance(value, str):
        for place in (0, len(value) // 2, len(value) - 1):
            for letter in "aE01":
                yield "", value[:place] + letter + value[place + 1 :]
        yield "", rewrapped(value) if value.startswith("-----") else value + "\n"
    else:
        for other in (int(value or 0), (value or 0) + 1, not value, str(value)):
            yield "", other


def test_each_other_leaf_of_each_kind_of_document_gives_a_line(scene):
    old, late = scene.board.register.roster, 2**40
    pems = (*old.coordinator_tls, rewrapped(old.coordinator_tls[0]), old.custodians[0].tls_certificate)
    entries = [{"at": late, "reason": "left", "subject": each * 64, "target": "owner"} for each in "cd"]
    odd = {'"a': {'b"': 1}, "a/b": 1, "until": late, "list": [{"at": late, "on": True}, None], "text": "a\nb"}
    witness = IndependentWitness("w", "https://w.example", Cosigner.generate("w.example").witness_key.pair)
    contents = [
        next_roster(scene, expires_at=late, coordinator_tls=pems, independent=(witness,), witnesses_needed=1),
        *(each.content for each in scene.board.register.accepted.values()),
        next_members(scene, expires_at=late, last_moment=late),
        next_members(scene, kind="revocations", body={"revoked": entries, "lifted": []}),
        next_members(scene, kind="inventory", body=odd),
    ]
    order = CeremonyPlan("c" * 32, "main", 1, "suite", "demo", old.digest, old.quorum_of(), late)
    payloads = [(PLAN_TYPE, order.to_payload()), *((each.payload_type, each.payload()) for each in contents)]
    for payload_type, payload in payloads:
        before, tried = Document.peek(sign_many((), payload_type, payload)), set()
        for path, value in mutations(json.loads(payload)):
            try:
                after = Document.peek(sign_many((), payload_type, jcs.dumps(value)))
            except KeyquorumError:
                continue
            if after.digest == before.digest:
                continue
            tried.add(path)
            if path == "/version":
                assert after.title != before.title
            elif path == "/replaces":
                assert "another version" in differences(before, after)[0]
            else:
                assert set(differences(before, after)) - set(differences(before, before)), (before.title, path)
        assert len(tried) > 6


@pytest.mark.sampled(1)
@pytest.mark.parametrize("member", ["operator olga", "custodian ch-1", "owner alice", "owner bob"])
def test_true_words_with_a_false_digest_are_not_signed(scene, member):
    request, body = scene.request(member.split()[1]), scene.board.register.members()
    false = request.digest[:32] + "0" * 32
    made = next_members(scene, body={**body, member: false})
    item = scene.inbox("quinn").add(sign_bulletin(made, [key_of(scene, "per")]))
    if member in body:
        assert item.changes[:2] == (f"- {member}: {request.digest}", f"+ {member}: {false}")
        assert "REMOVES" in item.changes[2]
    assert "shut out" in scene.client("quinn", "sign", made.digest, "--words", request.words)
    assert scene.board.register.members() == body


def test_other_line_breaks_in_certificates_are_shown_and_stop_no_node(scene):
    old, config = scene.board.register.roster, scene.board.config
    custodians = [replace(each, tls_certificate=rewrapped(each.tls_certificate)) for each in old.custodians]
    made = next_roster(scene, custodians=custodians, coordinator_tls=[*map(rewrapped, old.coordinator_tls)])
    item = scene.inbox("quinn").add(sign_roster(made, [key_of(scene, "per")]))
    assert sum("its PEM text is not" in each for each in item.changes) == 4
    scene.inbox("quinn").sign(made.digest)
    install_roster(scene.board.register, config.path(config.roster), config.path(config.operators))
    load_trust(config, int(time.time()))
    for name in ("ch-1", "de-1"):
        scene.deliver(name)
        with scene.custodian(name) as node:
            assert node.roster == made
    assert names_keys_of(made, scene.request("main"))
    assert not is_one_of(custodians[0].tls_certificate.encode(), made.coordinator_tls)
    client = BoardClient(scene.link)
    client._root = rewrapped(scene.board.tls.certificate.decode()).encode()
    assert client.read()  # gRPC takes such a root


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("size", "fit"), [(2_800_000, 2), (1, 5)])
def test_an_operator_fills_only_its_own_share_of_the_board(scene, monkeypatch, size, fit):
    monkeypatch.setattr("keyquorum_coordinator.board.store.MAX_PER_SIGNER", 5)
    key = key_of(scene, "per")
    *first, last = (
        sign_bulletin(next_members(scene, kind=f"x{n}", body={"a": "a" * size}), [key]) for n in range(fit + 1)
    )
    for each in (*first, first[0]):
        scene.board.post(each)
    refused(Reason.QUOTA, scene.board.post, last)
    refused(Reason.QUOTA, scene.inbox("olga").add, last)  # her inbox now tries to restore it at each look
    assert scene.inbox("quinn").sign(remove_per(scene)[0].digest).state == "complete"
    assert all(each.kind == MEMBERS for each in scene.board.register.proposals)


def test_later_proposals_do_not_hide_a_removal(scene):
    roster = remove_per(scene)[0]
    scene.board.post(sign_roster(next_roster(scene, issued_at=int(time.time()) + 10**6), [key_of(scene, "per")]))
    assert roster.digest in [each.digest for each in scene.inbox("quinn").items()]
    assert remove_per(scene)[0].digest == roster.digest
    assert scene.inbox("quinn").sign(roster.digest).state == "complete"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", [2**53 - 1, 1001])
def test_a_proposal_that_cannot_be_followed_stops_no_plan(scene, version):
    body = scene.board.register.members()
    del body["owner mallory"]
    scene.board.post(sign_bulletin(next_members(scene, body=body, version=version), [key_of(scene, "per")]))
    (item,) = agree(scene, "quinn", owners=["alice"], **SAME)
    assert item.title == "members, version 2"
    assert scene.board.register.members() == body


def test_a_ticket_belongs_to_its_first_request(scene):
    copied = replace(scene.request("mallory"), ticket=scene.request("bob").ticket).encode()
    refused(Reason.EXISTS, scene.board.post, copied)
    scene.board.withdraw_links()
    assert scene.request("bob").digest not in scene.board.learn().requests
    refused(Reason.EXISTS, scene.board.post, copied)
    scene.board.post(scene.request("bob").encode())


def test_rekey_and_the_inbox_sign_one_roster_of_a_version(scene, monkeypatch):
    monkeypatch.setattr("keyquorum.cli.commands.rosters.rekey._look_ahead", lambda *_: [])
    first, card = remove_per(scene)[0], scene.root / "card.json"
    scene.join("custodian", "ch-1", folder="renewed")
    card.write_bytes(scene.request("renewed").parts["card"])
    rekey = ("rekey", card, "--yes", "--no-wait", "--roster", scene.root / "next.json")
    assert "signed another roster, version 2" in scene.client("olga", *rekey)
    assert not (scene.root / "next.json").exists()
    scene.inbox("olga").refuse(first.digest, "later")
    for _ in range(2):
        assert "More operators must sign: 1" in scene.client("olga", *rekey)
    refused(Reason.ROSTER, remove_per, scene)
    scene.inbox("quinn").items()
    assert "Version 2 of the roster is signed" in scene.client("quinn", *rekey)


def test_after_a_recovery_a_survivor_sponsors_from_a_copy_of_its_folder(scene):
    scene.inbox("olga").items()
    old, config, signers = scene.board.register.roster, scene.board.config, [key_of(scene, "olga")]
    made = next_roster(scene, operators=old.operators[:1], operator_threshold=1)
    for name in ("ch-1", "de-1", "is-1"):
        scene.deliver(name)
        with scene.custodian(name) as node:
            signers.append(node.keystore.identity())
    envelope = sign_roster(made, signers)
    config.path(config.roster).write_bytes(own_signatures(envelope, old))
    config.path(config.operators).write_bytes(operators_file(made.operator_identities(), 1))
    follow_profile(scene.root / "olga/profile.toml", [envelope])
    scene.board.learn()
    shutil.copytree(scene.root / "olga", scene.root / "sponsor", ignore=shutil.ignore_patterns("joining.db"))
    scene.join("operator", "olga", "--first", folder="sponsor")
    words = json.loads(scene.client("sponsor", "sign", "--all", "--json"))["own_words"]
    scene.apply(operators=scene.words("olga"), owners=scene.words("alice", "bob"), **SAME)
    assert "You have joined" in scene.join("owner", "bob", "--words", words)
