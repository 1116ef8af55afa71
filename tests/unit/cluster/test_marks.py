"""Marks of what was verified count only for the same fact, the same rules and the same user."""

import os
import time

from keyquorum.cluster.files import verified_facts
from keyquorum.cluster.files.verified_facts import VerifiedFact


def test_a_mark_stands_for_one_fact_under_the_same_rules(tmp_path, monkeypatch):
    assert not VerifiedFact(tmp_path, b"a", b"b").is_set()
    VerifiedFact(tmp_path, b"a", b"b").set()
    assert VerifiedFact(tmp_path, b"a", b"b").is_set()
    assert not VerifiedFact(tmp_path, b"ab").is_set()
    monkeypatch.setattr(verified_facts, "_RULES", b"9")
    assert not VerifiedFact(tmp_path, b"a", b"b").is_set()


def test_a_mark_ends_and_one_from_the_future_does_not_count(tmp_path, monkeypatch):
    (mark := VerifiedFact(tmp_path, b"a")).set()
    now = time.time()
    for later, counts in ((0, True), (700, False), (-700, False)):
        monkeypatch.setattr(time, "time", lambda later=later: now + later)
        assert mark.is_set(600) is counts


def test_marks_that_another_user_could_have_made_do_not_count(tmp_path, monkeypatch):
    (mark := VerifiedFact(tmp_path, b"a")).set()
    (tmp_path / "verified").chmod(0o770)
    assert not mark.is_set()
    (tmp_path / "verified").chmod(0o700)
    assert mark.is_set()
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    assert not mark.is_set()


def test_marks_do_not_pile_up_and_need_no_writable_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(verified_facts, "_MOST", 10)
    made = [VerifiedFact(tmp_path, b"%d" % number) for number in range(5000)]
    last = next(each for each in made[20:] if each._file.name.startswith("00"))
    for each in (*made[:20], last):
        each.set()
    assert last.is_set()
    assert len(list((tmp_path / "verified").iterdir())) <= 11
    (nowhere := VerifiedFact(last._file, b"a")).set()
    assert not nowhere.is_set()
