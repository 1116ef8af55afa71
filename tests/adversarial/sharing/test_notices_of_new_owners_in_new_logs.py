"""A new log gives no effect to a release that was signed without a decided right to the owner's name."""

from dataclasses import replace

from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.ceremonies import refused
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter

__all__ = ["scene", "template"]


def tell(scene, change, keys):
    """Enter a notice about one file, in the hospital's name."""
    scene.passes(1)
    now = int(scene.committee.clock())
    said = DataNotice("demo", "key-1", 1, "hospital", now * 1000, change, ("ab" * 32,))
    value = Notice(owner="hospital", identity=keys.identity.public, notice=said)
    content = value.signed(keys.identity, scene.committee.roster, now)
    enter(scene.committee, content)
    assert scene.node.changes.index_of(name_of(content).digest) < scene.node.changes.committed_size


def registered(scene):
    return {each.owner: each.files for each in dependents(scene.node.keystore, "key-1", 1)}


def test_an_heir_releases_no_file_if_only_a_lost_log_has_its_transfer(scene):
    heir = replace(scene.hospital, identity=Identity.generate())
    tell(scene, REGISTER, scene.hospital)
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    scene.transfer(heir=heir)
    scene.continues(*before)
    tell(scene, DEREGISTER, heir)
    assert registered(scene) == {"hospital": 1}
    refused(Reason.LEDGER_UNWITNESSED, scene.node.control.awaits_file, "hospital", heir.identity.public)


def test_a_repeated_release_does_not_count_because_its_signer_has_inherited_since(scene):
    tell(scene, REGISTER, scene.hospital)
    tell(scene, DEREGISTER, scene.bob)
    scene.transfer()
    assert registered(scene) == {"hospital": 1}
    scene.continues()
    assert registered(scene) == {"hospital": 1}
    tell(scene, DEREGISTER, scene.bob)
    assert registered(scene) == {}
