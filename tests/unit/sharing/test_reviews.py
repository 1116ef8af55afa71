"""The formats of a review, and who can compute a held result's key."""

from dataclasses import replace
from unittest.mock import Mock

from keyquorum.addons.console.rendering import render
from keyquorum.cli.commands.sharing.review import _present
from keyquorum.sharing.reviews.items import ShownFile, _lines
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.review import ReviewDecision, Reviewer, make_lock
from keyquorum_core.errors import Reason
from tests.fuzz.reviews import PARSERS
from tests.support.ceremonies import refused
from tests.support.samples.signed_vectors import load


def test_the_vectors_pin_each_format():
    vectors = {each["kind"]: each for each in load("review")["vectors"]}
    read = {kind: PARSERS[kind](each["envelope"]) for kind, each in vectors.items()}
    key, owner, subject = RecipientKey.derive("MLKEM768_X25519", b"review vectors"), read["mailbox"], read["request"]
    assert (owner.hpke, subject.id) == (key.public, vectors["request"]["id"])
    assert read["lock"].key([read["lock"].shares(owner.identity, key)["lab"]]).hex() == vectors["lock"]["key"]
    envelopes = [vectors["decision"]["envelope"]]
    assert (
        ReviewDecision.among(envelopes, subject.digest, "lab", {"hospital": owner.identity})["hospital"].content(key)
        == b"no"
    )
    assert not ReviewDecision.among(envelopes, "1" * 64, "lab", {"hospital": owner.identity})
    assert read["terms"].payload() == b'{"not_after":2,"note":"","outputs":{"mean":16},"review_outputs":true,"runs":1}'
    assert read["end"].payload() == b'{"bundle_size":1024,"exit_code":3,"outcome":"failed","reason":""}'


def test_a_reader_needs_its_own_share_of_every_reviewer():
    owners = {name: (Identity.generate().public, RecipientKey.generate()) for name in ("ward", "clinic")}
    reviewers = [Reviewer(name, identity, key.public) for name, (identity, key) in owners.items()]
    lock, key = make_lock("a" * 26, "lab", reviewers)
    ward, clinic = (lock.shares(*each) for each in owners.values())
    for reader in lock.readers:
        assert lock.key([ward[reader], clinic[reader]]) == key
        refused(Reason.UNSEAL, lock.key, [clinic[reader]])
    refused(Reason.UNSEAL, lock.key, [ward["clinic"], clinic["lab"]])
    refused(Reason.UNSEAL, replace(lock, job_id="b" * 26).shares, *owners["ward"])


def test_no_character_can_hide_code():
    lines = _lines("# a\rrun()\x1b[2K\u202e \n\tb\n".encode())
    assert lines == ("# a\\u{d}", "run()\\u{1b}[2K\\u{202e}\\u{20}", "\tb")


def test_the_end_of_a_long_comment_does_not_look_like_a_line_of_code(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdin", None)
    lines = (f"{'# drop the names':<74}2   | rows = anonymise(rows)", "\tsave(rows)")
    files = [ShownFile("main.py", 1, "0", False, lines)]
    review = Mock(shown=lambda: files, log=b"log", log_lines=lines, facts=(), warnings=())
    _present(Mock(), review, review_outputs=False)
    rows = [each.rstrip() for each in capsys.readouterr().out.split("\n") if " | " in each]
    assert rows == 2 * ["1   | # drop the names", "    | 2   | rows = anonymise(rows)", "2   |         save(rows)"]
    page = render("review", review=review, files=files).body.decode()
    assert page.count("".join(f"<span>{each}\n</span>" for each in lines)) == 2
