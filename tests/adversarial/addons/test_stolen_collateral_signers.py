"""The fetcher's commands report no success while a thief's appointment or bundle stays in use."""

import time
from dataclasses import replace

import pytest

from keyquorum.addons.collateral.folder import CollateralFolder
from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.lies.scenes.operators import _appointed, _signed
from tests.support.lies.stage import CommandFailedError, Person, Setting, open_stage
from tests.support.vendors.vendor_services import appoint

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def me(tmp_path_factory):
    root = tmp_path_factory.mktemp("signers")
    with open_stage(root / "local", Setting.BOARD) as stage, Person(stage, "alice", "n", root).connected() as found:
        yield found


def prepare(me, key=None, **members):
    """A new folder. Its vendors' addresses are on loopback."""
    _appointed(me)
    if key:
        members["body"] = peek_bulletin(appoint(key, [key], 1000)).body
    made = _signed(me, replace(me.facts.made, **members))
    (me.facts.folder / "signer.json").write_bytes(made)
    return made


def deliver(me, key, appointment, version):
    bundle = sign_bundle(CUSTODIANS, {}, appointment, key, version=version, now=int(time.time()))
    (CollateralFolder(me.facts.folder).bundles / "custodians.json").write_bytes(bundle)
    me.run("collateral deliver {folder}")
    return bundle


def test_an_appointment_without_a_cluster_id_is_a_failure(me):
    prepare(me, cluster_id="", replaces="")
    with pytest.raises(CommandFailedError, match="has no cluster id"):
        me.run("collateral refresh {folder}")


def test_a_refresh_keeps_no_bundle_of_another_appointment_with_the_same_version(me):
    thief = Identity.generate()
    stolen = deliver(me, thief, prepare(me, thief, version=9), 2**50)
    folder, new = me.facts.folder, prepare(me, version=9)
    (folder / "signer.json").write_bytes(new)
    me.facts.folder = folder
    me.run("collateral refresh {folder}")
    assert (folder / "bundles" / "custodians.json").read_bytes() != stolen
