"""`make test` removes only a sample of the defences, so it would not notice that the others no longer fit the code."""

import pytest

from tests.explore import cases_of_forks as test_kept
from tests.explore import cases_of_owners as test_owners
from tests.explore.epochs.defences import DEFENCES, Defence

pytestmark = pytest.mark.slow


def test_each_edit_fits_the_code(monkeypatch):
    edits = [each[2:] for each in test_kept.DEFENCES.values()] + [each[1:] for each in test_owners.DEFENCES.values()]
    for defence in (*DEFENCES.values(), *(Defence(*each) for each in edits)):
        before = defence.function.__code__
        with monkeypatch.context() as patch:
            defence.remove(patch)
            assert defence.function.__code__ is not before
