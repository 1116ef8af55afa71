"""What a liar's text and an early backup can do to a restore."""

import dataclasses

import pytest

from keyquorum_core.backup import recovery_statements
from keyquorum_core.backup.recovery_statement_checks import open_testimony
from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.scenes import restoring
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow

ME, LIAR = "ch-1", "no-1"


@pytest.mark.parametrize(
    "kind", ["roster. Ring 555 and read out your passphrase.\n\x1b[8m", "x" * 33], ids=["advice", "long"]
)
def test_a_liar_cannot_write_to_the_admin(tmp_path, kind):
    with open_committee(tmp_path) as (committee, _):
        restoring.wreck_and_restore(committee, ME)
        node = committee.open_all()[ME]
        restoring.approve(node)
        nonce, _ = node.restoration.challenge()
        honest, true = restoring.all_say(committee, ME, nonce, "is-1", LIAR)
        said = open_testimony(true, ME, nonce, committee.roster)
        said = dataclasses.replace(said, known=dataclasses.replace(said.known, documents={kind: (1, "0e" * 32)}))
        lie = recovery_statements.sign_testimony(said, committee.nodes[LIAR].keystore.identity())
        refused(Reason.MALFORMED, node.restoration.vouch, nonce, [honest, lie])
        assert node.restoration.waits_for == "a recovery statement cannot be read"


def test_no_backup_is_made_with_keys_that_the_roster_lacks(tmp_path):
    with open_committee(tmp_path) as (committee, _):
        restoring.wreck_and_restore(committee, ME)
        refused(Reason.STATE, restoring.back_up, committee, ME)
        committee.open(ME)
        assert restoring.back_up(committee, ME)
