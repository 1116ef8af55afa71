"""A coordinator shows an operator an old board, or renews a certificate with a useless one."""

import time
from types import SimpleNamespace

import pytest

from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_runtime.tls.caller_tls import CallerTls
from keyquorum_runtime.tls.certificates import CertificateAuthority, self_signed
from keyquorum_runtime.tls.tls_files import TlsFiles
from tests.support.boards.founded import OPERATORS, founded, key_of, owners_at, scene, stated_by

__all__ = ["founded", "scene"]
pytestmark = pytest.mark.slow


BOTH = ["research", "medical"]


def admit(scene, operator, folder):
    request = scene.request(folder)
    return scene.inbox(operator).sign(request.digest, request.words)


def test_an_admission_does_not_build_on_a_proposal_that_the_ledger_has_passed(scene, monkeypatch):
    scene.join("owner", "carol")
    scene.join("owner", "alice", folder="new-alice")
    new = scene.request("new-alice")
    first = admit(scene, "quinn", "bob")  # honest; the coordinator shows this proposal to no one else
    before = list(scene.board.truth.values())
    withheld = scene.inbox("quinn").view().documents[first.digest].envelope
    scene.board.lie = lambda items: [each for each in items if each != withheld]
    # olga and per remove mallory, and replace alice's stolen keys. It is decided and in force.
    (item,) = scene.apply(operators=scene.words(*OPERATORS), owners={"alice": new.words}, classifications=BOTH)
    assert scene.inbox("per").sign(item.digest, new.words).state == "complete"
    scene.deliver("ch-1")
    with scene.custodian("ch-1") as node:
        assert node.owners.identity("alice") == new.person[1]
    assert owners_at(scene) == ["alice"]
    stated_by(scene, monkeypatch)  # the custodians' true statements reach quinn
    scene.board.lie = lambda _: before
    quinn, carol = scene.inbox("quinn"), scene.request("carol")
    made = quinn.sign(carol.digest, carol.words)  # she types only carol's words
    document = quinn.view().documents[made.digest]
    complete = sign_bulletin(document.content, [key_of(scene, "per")])  # the hostile operator
    scene.enter(document.verified([scene.board.register.roster], [Document.peek(complete)]).envelope)
    scene.board.lie = lambda items: [*items, *before]
    scene.deliver("ch-1", enter=False)
    assert "mallory" not in owners_at(scene)
    with scene.custodian("ch-1") as node:
        assert node.owners.identity("alice") == new.person[1]


async def test_a_certificate_that_is_not_valid_yet_replaces_none(tmp_path):
    now, day = int(time.time()), 86400
    own = CertificateAuthority.create("demo", now=now - 300 * day).issue("demo", "owner", "alice", now=now - 250 * day)
    (tmp_path / "c.pem").write_bytes(own.certificate)
    (tmp_path / "k.pem").write_bytes(own.key)
    root = self_signed("demo", "coordinator", "main", now=now).certificate

    def start():  # no call is made to this address
        files = TlsFiles([(tmp_path / "c.pem", tmp_path / "k.pem")], "owner alice")
        return CallerTls(
            files, "127.0.0.1:1", [root], "main.coordinator.demo.keyquorum", peer="main", remedy="", report=print
        )

    async def renew(request, timeout):
        false = CertificateAuthority.create("other", now=now).renew(
            "demo", "owner", "alice", own.certificate, now=now + 3000 * day
        )
        return SimpleNamespace(certificate=false)

    caller = start()
    caller._stub = SimpleNamespace(Renew=renew)
    caller.reached()
    await caller.close()
    assert (tmp_path / "c.pem").read_bytes() == own.certificate
