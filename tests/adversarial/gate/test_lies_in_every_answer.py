"""Runs the main uses while one custodian of three lies, for each of its answers and each lie (G6, G8).

The coordinator is honest. CI tells a few lies. In ``make soak``, each use first runs without a lie, and
then once for each false form of each answer that the custodian gave.
"""

from __future__ import annotations

import re
import time
import traceback
from contextlib import contextmanager
from itertools import count

import pytest

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.release.answers import Answers
from tests.support.cluster import eventually
from tests.support.lies.custodian.processes import LIAR, REHEARSAL, Script
from tests.support.lies.custodian.uses import USES, furnish
from tests.support.lies.stage import Person, open_stage

pytestmark = pytest.mark.slow

SHARE, STATEMENT = "Custodian/Release:share", "LedgerCopies/State.statement.signed.json"
ALWAYS = [
    ("job", "Custodian/GetWindow.statement garbled"),
    ("long_job", f"{SHARE} refused as REVOKED"),
    ("granted_job", "plaintext with a false end"),
    ("data_set", f"{SHARE} replayed"),
    ("secret", "plaintext garbled"),
    ("secret", "LedgerCopies/State unreadable"),
    ("service", "plaintext with the longest lease"),
    ("new_service", "Custodian/Endorse emptied"),
    ("revocation", f"{STATEMENT}.size extreme"),
    ("grant_revocation", "Custodian/Release:cosignatures.statement duplicated"),
    ("status", "LedgerCopies/State.attachments[0].DescribeResponse.waits_for unprintable"),
]
_RECOVERY_SECONDS = 30
_numbers = count()


class Matrix:
    """A cluster with a liar. ``told`` has the lies that the custodian really sent in the last use."""

    def __init__(self, stage, script, folder):
        self._stage, self._script, self._folder = stage, script, folder
        self._read = dict.fromkeys((each.log for each in stage.cluster.processes), 0)
        self.told = []

    def lies(self, use):
        assert self.fault(use, REHEARSAL) == ""
        return self.told

    def fault(self, use, lie=""):
        """What went wrong, in words. Empty if nothing did."""
        self.told, self._has_begun, end = [], False, time.monotonic() + _RECOVERY_SECONDS
        # A custodian that has lied about its place in the ledger is behind for a moment, and a preparation can need it.
        while (error := self._error(use, lie)) and not self._has_begun and time.monotonic() < end:
            time.sleep(0.5)
        return error + self._logged_tracebacks()

    def _error(self, use, lie):
        try:
            with Person(self._stage, "alice", f"n{next(_numbers)}", self._folder).connected() as me:
                USES[use](me, self._lying(lie))
        except Exception:
            return traceback.format_exc(-3)
        return ""

    @contextmanager
    def _lying(self, lie):
        self._has_begun = True
        try:
            self._script.begin(lie)
            yield "" if lie == REHEARSAL else lie
        finally:
            self.told = self._script.told()
            self._script.begin("")

    def _logged_tracebacks(self):
        found = []
        for path, place in self._read.items():
            with path.open(errors="replace") as log:
                log.seek(place)
                found += [f"{path.name}: {line}" for line in log if "traceback" in line.lower()]
                self._read[path] = log.tell()
        return "".join(found[:3])


@pytest.fixture(scope="module")
def matrix(tmp_path_factory):
    folder, script = tmp_path_factory.mktemp("liar"), Script(tmp_path_factory.mktemp("script"))

    def adapt(cluster):
        script.cast(cluster)
        for name in cluster.custodians:
            settings = cluster.layout.custodian(name) / "custodian.toml"
            settings.write_text(re.sub(r"(releases_per_owner_per_hour =) \d+", r"\1 1000000", settings.read_text()))

    with open_stage(folder / "local", adapt=adapt) as stage:
        with Person(stage, "alice", "kept", folder).connected() as me:
            furnish(me)
        yield Matrix(stage, script, folder)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("use", "lie"), ALWAYS)
def test_a_use_withstands_a_lie(matrix, use, lie):
    assert matrix.fault(use, lie) == ""
    assert matrix.told == [lie]


@pytest.mark.sampled(2)
@pytest.mark.release_check
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("use", USES)
def test_a_use_withstands_every_lie(matrix, use):
    lies, faults, untold = matrix.lies(use), [], []
    # A rehearsal also hears calls that the coordinator makes only once, or from time to time.
    usual = set(lies).intersection(matrix.lies(use))
    for lie in lies:
        if fault := matrix.fault(use, lie):
            faults.append(f"{lie}: {fault}")
        if not matrix.told and lie in usual:
            untold.append(lie)
    assert not faults, "\n".join(faults)
    assert len(untold) < len(usual) / 3, untold
    eventually(lambda: matrix.fault(use) == "", "it works again without a lie", _RECOVERY_SECONDS)


def test_the_lies_reach_into_signed_payloads_and_their_attachments(matrix):
    lies = "\n".join(matrix.lies("status"))
    for place in (f"{STATEMENT}.nonce", "Describe.keys[0].epoch", "EpochList.epochs[0].epoch", "Outlook.pending"):
        assert f"{place} garbled" in lies


def test_the_liars_share_arrives_first(matrix, monkeypatch):
    first, take = {}, Answers.take

    def noting(self, answer, statement):
        first.setdefault(self, answer.custodian)
        take(self, answer, statement)

    monkeypatch.setattr(Answers, "take", noting)
    assert matrix.fault("job", "plaintext garbled") == ""
    assert set(first.values()) == {LIAR}


def test_a_client_that_believes_one_refusal_is_found_out(matrix, monkeypatch):
    def give_up(self, custodian, error):
        raise error

    monkeypatch.setattr(Answers, "take_refusal", give_up)
    assert "it says no" in matrix.fault("data_set", f"{SHARE} refused as POLICY")


def test_a_client_that_believes_one_statement_is_found_out(matrix, monkeypatch):
    """This also shows that a false payload has a valid signature."""
    monkeypatch.setattr(LedgerStatements, "agreed", lambda self, what, read, *_, **__: read(self.valid[LIAR]))
    assert matrix.fault("data_set") == ""
    assert matrix.fault("data_set", f"{STATEMENT}.topics[0].newest garbled")
    assert matrix.told


@pytest.mark.parametrize("use", ["data_set", "status"])
def test_all_works_again_afterwards(matrix, use):
    assert matrix.fault(use) == ""
