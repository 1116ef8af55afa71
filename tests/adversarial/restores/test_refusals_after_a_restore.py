"""A restore keeps what a custodian has refused, or says what it does not keep."""

import time
from dataclasses import replace

import pytest

from keyquorum_core.collateral.bundle import CUSTODIANS, sign_bundle
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_custodian.operator.backup_files import load_recipient, new_recipient
from keyquorum_custodian.operator.policy_files import leave_document
from keyquorum_custodian.release import appraisals
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.custodian import PASSPHRASE, custodian_command
from tests.support.policies import ALLOW_ALL
from tests.support.restores import custodians as disks
from tests.support.restores.custodians import ME, scene
from tests.support.restores.settings import configure, policy
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter, show
from tests.support.vendors import collateral as revocations
from tests.support.vendors.collateral import NEWS
from tests.support.vendors.collateral import scene as vendors
from tests.support.vendors.vendor_services import appoint

__all__ = ["scene", "vendors"]
pytestmark = pytest.mark.slow

FORBID = {"no.cedar": '@id("no") @reason("no") forbid(principal, action, resource);'}


def warnings_of(*arguments):
    done = custodian_command(
        *map(str, arguments), KEYQUORUM_PASSPHRASE=PASSPHRASE, KEYQUORUM_RECIPIENT_PASSPHRASE=PASSPHRASE
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def back_up_stopped(committee, folder):
    new_recipient(folder / "vault", PASSPHRASE, "MLKEM768_X25519")
    files = "--to", folder / "vault.pub", "--out", folder / "backup"
    return warnings_of("backup", "--offline", "--dir", committee.directory(ME), *files)


def test_a_restored_custodian_keeps_its_collateral(scene):
    c, signer = scene.committee, Identity.generate()
    now = int(c.clock.now)
    unbound = peek_bulletin(appoint(signer, [c.operator.identity], now))
    appointment = sign_bulletin(replace(unbound, cluster_id=c.roster.cluster_id), [c.operator.identity])
    old, new = (sign_bundle(CUSTODIANS, {}, appointment, signer, version=each, now=now) for each in (1, 2))
    c.nodes[ME].collateral.take(new)
    enter(c, *disks.offers(c))
    assert (known := c.nodes[ME].collateral.digest)
    node = disks.restore(scene, restoring.back_up(c, ME))
    assert node.collateral.digest == known
    with pytest.raises(KeyquorumError, match="ROLLBACK"):
        node.collateral.take(old)


def test_a_bundle_that_arrives_during_a_comparison_is_compared_too(vendors, monkeypatch):
    custodian, compare = revocations.Custodian(vendors), appraisals.check_against
    custodian.refresh()
    shown = vendors.endorsed(vendors.bare)
    publish, reason = NEWS["intel key"]
    publish(vendors.services)

    def with_arrival(*arguments):
        compare(*arguments)
        custodian.refresh()  # the server takes bundles in another thread

    with monkeypatch.context() as patch:
        patch.setattr(appraisals, "check_against", with_arrival)
        custodian.appraise(shown)
    with pytest.raises(KeyquorumError, match=reason):
        custodian.appraise(shown)


def test_a_backup_names_the_installed_document_that_it_lacks(scene, tmp_path):
    c = scene.committee
    c.close()
    c.clock.now = int(time.time())
    leave_document(c.directory(ME), policy(c, 5, FORBID, c.operator.identity))
    said = back_up_stopped(c, tmp_path)
    assert "policy.json" in said
    assert said.count("WARNING") == 1


@pytest.mark.parametrize("setting", ["policy_signers", "operators"])
def test_another_spelling_of_the_operators_file_can_be_restored(scene, setting):
    c = scene.committee
    configure(c, setting, "./operators.json")
    backup = restoring.back_up(c, ME)
    c.close()
    config = restoring.restored(c, ME, backup).config
    assert config.policy_signers != config.operators
    assert config.path(config.policy_signers) == config.path(config.operators)


def test_a_restore_says_that_the_policy_signers_no_longer_follow_their_file(scene, tmp_path):
    c = scene.committee
    configure(c, "policy_signers", str(operators := c.directory(ME) / "operators.json"))
    c.close()
    assert not back_up_stopped(c, tmp_path)
    # The command has used the real clock, at which the roster is not valid.
    recipient = load_recipient(tmp_path / "vault", PASSPHRASE)
    (tmp_path / "backup").write_bytes(restoring.back_up(c, ME, [recipient]))
    keys = "--recipient-key", tmp_path / "vault", "--operators", operators
    assert "own-operators.json" in warnings_of("restore", tmp_path / "backup", *keys, "--dir", tmp_path / "new")


def test_a_restore_accepts_no_policy_that_the_admin_has_left_waiting(scene):
    c = scene.committee
    enter(c, *disks.offers(c))
    c.nodes[ME].bulletins.accept(policy(c, 5, FORBID, c.operator.identity))
    DocumentReview(c.nodes[ME].config).choose("review")
    enter(c, policy(c, 6, {"all.cedar": ALLOW_ALL}, c.operator.identity))
    node = disks.restore(scene, restoring.back_up(c, ME))
    show(c)
    with pytest.raises(KeyquorumError, match="POLICY"):
        node.gate.release(c.owner_request())
    # The guide warns of this step.
    DocumentReview(node.config).choose("automatic")
    node.ledger_documents.update()
    node.gate.release(c.owner_request())
