"""A restore leaves the seeds of the lost keystore in its hardware module."""

import io

import pytest

from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.keys.epochs import CONTRIBUTION_LABEL
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.trust.owners import load_operators
from tests.support.bed.committee import commit_roster
from tests.support.ceremonies import CONTEXT, Destroy, Make, Rebuild, approve
from tests.support.keys.tokens import ME, clock, committee, custodians, token
from tests.support.outside.softhsm import MODULE, PIN
from tests.support.scenes import restoring

__all__ = ["clock", "committee", "custodians", "token"]
pytestmark = pytest.mark.slow


def test_a_custodian_that_is_restored_into_its_token_does_not_hide_seeds_of_a_destroyed_epoch(committee, token):
    committee.open_all()
    before = set(committee.nodes[ME].epochs.all()[0].contributions(CONTEXT).values())
    backup, folder = restoring.back_up(committee, ME), committee.directory(ME)
    committee.close()
    folder.rename(folder.with_name("lost"))
    operators = committee.folder / "operators.json"
    wrapping = TokenWrapping(Pkcs11Token.open(MODULE, PIN, token.label), SealingScheme.PKCS11_SEEDS)
    given = io.BytesIO(backup), restoring.KEY, folder, wrapping, load_operators(operators), operators.read_bytes()
    made = restore(*given, now=committee.clock(), changes={"pkcs11_module": MODULE})
    restoring.enrol(committee, made.card.custodian)
    commit_roster(committee)
    node = committee.nodes[ME]
    restoring.approve(node)
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, restoring.all_say(committee, ME, nonce))
    commit_roster(committee)
    rebuild = Rebuild(committee, "key-1", 1, ME, kind=CeremonyKind.REPLACE)
    for name in committee.ids:
        approve(committee, name, rebuild.envelope, rebuild.certificate)
    rebuild.restore()
    Make.rotate(committee, "key-1").activate()
    Destroy(committee, "key-1", 1).approve().erase()
    module = node.keystore.token
    left = before & {module.mac(each, CONTRIBUTION_LABEL + CONTEXT) for each in module.seeds(f"keyquorum seed {ME}")}
    assert len(left) == 2
    assert any("the token has 2 seeds of another keystore" in each for each in node.warnings())
