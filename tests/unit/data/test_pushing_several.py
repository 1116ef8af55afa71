"""A push of several files whose identity cannot be unlocked."""

from pathlib import Path

import pytest

from keyquorum.cli.commands.data.store import _push_several
from keyquorum.cluster.progress import silent
from keyquorum.data.concurrency import DATA_SETS_AT_ONCE
from keyquorum_core.errors import Reason, RefusedError

FILES = [Path(f"{number}.kqs") for number in range(5 * DATA_SETS_AT_ONCE)]
LOCKED = RefusedError(Reason.PASSPHRASE, "the passphrase is wrong")


def test_no_further_file_is_tried_after_a_wrong_passphrase():
    tried = []

    def upload(path):
        tried.append(path)
        raise LOCKED

    with pytest.raises(RefusedError) as raised:
        _push_several(upload, FILES, silent)
    assert raised.value is LOCKED
    assert len(tried) <= DATA_SETS_AT_ONCE


def test_files_that_were_pushed_before_the_identity_was_locked_are_reported():
    def upload(path):
        if path not in FILES[:3]:
            raise LOCKED
        return path.name

    outcomes = _push_several(upload, FILES, silent)
    assert outcomes[FILES[0]] == "0.kqs"
    assert [outcomes[path] for path in FILES[3:]] == [LOCKED] * (len(FILES) - 3)
