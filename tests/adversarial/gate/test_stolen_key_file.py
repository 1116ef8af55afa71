"""A thief has an owner's key file with its passphrase, and everything that a courier carried."""

import asyncio
import time

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed.packing import PackedJob, _own_info, pack, unpack
from keyquorum.jobs.packed.sections import framed
from keyquorum_core.errors import Reason
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import refused
from tests.support.data_sets import sealing_key_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Two packed jobs in ``carried``. The owner's copies of their keys are in ``inside``."""
    top = tmp_path_factory.mktemp("site")
    committee = committee_with_key(top / "cluster")
    to = sealing_key_of(committee)
    committee.close()
    for name in ("job", "carried"):
        (top / name).mkdir()
    (top / "job" / "main.py").write_text("print('a secret method')\n")
    (top / "job" / "job.toml").write_text('entrypoint = "python main.py"\nclassification = "research"\nregions = "CH"')
    (top / "carried" / "result.kqr").write_bytes(b"")
    for name in "ab":
        out, kept = top / "carried" / f"{name}.kqj", top / "inside" / name
        pack(read_folder(top / "job"), out, to, committee.owner, int(time.time()) + 3600, silent, kept)
    # The last release had no private manifests.
    (top / "job" / "job.toml").write_text("private = false\n" + (top / "job" / "job.toml").read_text())
    pack(read_folder(top / "job"), top / "public.kqj", to, committee.owner, None, silent, top / "inside" / "public")
    return top, to.roster, committee.owner


def opened(site, job, own_key=None):
    top, roster, owner = site
    return asyncio.run(unpack(job, top / "carried" / "result.kqr", roster, owner, silent, own_key))


def test_nothing_that_the_courier_carries_has_the_key(site, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    top, _, owner = site
    assert sorted(each.name for each in (top / "carried").iterdir()) == ["a.kqj", "b.kqj", "result.kqr"]
    with (top / "carried" / "a.kqj").open("rb") as file:
        packed = PackedJob.open(file, None)
    assert packed.own_key == b""
    refused(Reason.NOT_FOUND, opened, site, top / "carried" / "a.kqj")
    assert len(owner.recipient.open((top / "inside" / "a").read_bytes(), _own_info(packed.binding))) == 32
    assert (top / "inside" / "a").stat().st_mode & 0o077 == 0


def test_the_copy_for_one_job_opens_no_other(site):
    refused(Reason.UNSEAL, opened, site, site[0] / "carried" / "a.kqj", site[0] / "inside" / "b")


def test_the_key_in_a_file_of_the_last_release_is_still_used(site, tmp_path):
    new, key = (site[0] / "public.kqj").read_bytes(), (site[0] / "inside" / "public").read_bytes()
    (tmp_path / "old.kqj").write_bytes(new.removesuffix(framed(b"")) + framed(key))
    assert "job fetch" in refused(Reason.MALFORMED, opened, site, tmp_path / "old.kqj").for_people()  # the empty result
