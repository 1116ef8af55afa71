"""A stranger has an owner's public key file, and wants a site without a network to run its job in that name."""

import time

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed.packing import PackedJob, pack
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import refused
from tests.support.data_sets import sealing_key_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    top = tmp_path_factory.mktemp("site")
    committee = committee_with_key(top / "cluster")
    to = sealing_key_of(committee)
    committee.close()
    (top / "job").mkdir()
    (top / "job" / "main.py").write_text("print('a circuit')\n")
    (top / "job" / "job.toml").write_text('entrypoint = "python main.py"\nclassification = "research"\nregions = "CH"')
    return read_folder(top / "job"), to, committee.owner


def test_a_job_of_a_self_named_delegate_does_not_pass_as_the_owners(site, tmp_path):
    folder, to, alice = site
    stranger, public = Identity.generate(), alice.identity.public
    posing = LoadedKeys(alice.name, "owner", stranger, alice.recipient, Delegate("bob", stranger.public), public)
    for name, keys in (("real", alice), ("forged", posing)):
        pack(folder, tmp_path / name, to, keys, int(time.time()) + 3600, silent, tmp_path / f"{name}.key")
    with (tmp_path / "real").open("rb") as file:
        assert PackedJob.open(file, public).manifest.signer == public
    with (tmp_path / "forged").open("rb") as file:
        refused(Reason.DELEGATION, PackedJob.open, file, public)
