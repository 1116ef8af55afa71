"""Kills a rewrap at every change that it makes to the disk. The file is always the complete old one or new one."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

from keyquorum.data.encryption import read_header
from keyquorum_core.job.data_file import PREAMBLE_BYTES
from tests.support import forked
from tests.support.faults.dying_rewrap import ORIGINAL, SEALED
from tests.support.samples.data_files import data_key

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PLAINTEXT = bytes(range(256)) * 10_000


def test_at_any_kill_the_file_is_whole_and_a_rerun_ends_what_was_begun(tmp_path: Path) -> None:
    with data_key(1) as old:
        old.encrypt(io.BytesIO(PLAINTEXT), tmp_path / ORIGINAL)
    done = forked.run(
        [sys.executable, "-m", "tests.support.faults.dying_rewrap", str(tmp_path)],
        cwd=ROOT,
        timeout=110,
        check=False,
        capture_output=True,
    )
    assert done.returncode == 0, done.stderr.decode()
    original = (tmp_path / ORIGINAL).read_bytes()
    graves = sorted(each for each in tmp_path.iterdir() if each.is_dir())
    # The changes are a name, the preamble, three pieces of the artifact, two syncs and a rename. Runs that were not
    # killed do not count.
    assert len([each for each in graves if not each.name.startswith("done")]) == 2 * 8
    found = set()
    for grave in graves:
        sealed = grave / SEALED
        epoch = read_header(sealed).header.epoch
        found.add(epoch)
        assert sealed.read_bytes()[PREAMBLE_BYTES:] == original[PREAMBLE_BYTES:]
        assert epoch == 1 or not grave.name.startswith("01")
        assert epoch == 2 or not grave.name.startswith("done")
        with data_key(1) as old, data_key(2) as new:
            if epoch == 1:
                assert sealed.read_bytes() == original
                old.rewrap(sealed, new)
            out = io.BytesIO()
            new.decrypt(sealed, out)
        assert out.getvalue() == PLAINTEXT
    assert found == {1, 2}
