"""What clients and custodians accept about an epoch that no certificate in the ledger describes."""

import time
from contextlib import closing
from dataclasses import replace

import pytest

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.ceremony.plan import new_ceremony_id
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import Reason
from tests.support.bed.clock import Clock
from tests.support.ceremonies import Rebuild, certificate_of, refused
from tests.support.jobs.older_results import Robbed, mixed
from tests.support.migration.committees import committee, import_epochs, migrate, migrated, older_committee

__all__ = ["committee"]


class MigratedSite(Robbed):
    """The job's epoch is from before the migration."""

    def _make_epochs(self):
        self.committee = migrate(older_committee("three-rotated", self.folder))
        import_epochs(self.committee)
        self.certificate, _ = certificate_of(self.committee, "key-1", 2)
        self.earlier[self.committee.first.digest] = self.committee.first


def test_a_result_with_receipts_of_old_and_new_keys_opens_unless_it_is_held(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", Clock())  # the stored roster has fixed dates
    site = MigratedSite(tmp_path, {"/data": "a" * 64})
    with closing(site.committee):
        assert site.unpack(mixed(site), site.leaf, site.index, site.outcome, site.artifacts) == {}
        assert "count together" in refused(Reason.NO_QUORUM, site.unpack_held, mixed(site)).message


@pytest.mark.parametrize(("target", "message"), [("ch-1", "was made twice"), ("no-1", "has another certificate")])
def test_a_repair_with_a_second_certificate_for_an_older_epoch_is_refused(committee, target, message):
    """Release 0.1 could make the same epoch twice."""
    _, real = certificate_of(committee, "key-1", 1)
    other = replace(real, plan=replace(real.plan, ceremony_id=new_ceremony_id()))
    envelope = sign_many([node.identity for node in committee.nodes.values()], CERTIFICATE_TYPE, other.to_payload())
    plan = committee.sign_plan(committee.plan(kind=CeremonyKind.REPAIR, certificate=other.digest, target=target))
    assert message in refused(Reason.CEREMONY, committee.nodes["ch-1"].ceremonies.propose, plan, envelope).message


def test_a_repair_does_not_bring_back_an_epoch_that_was_erased_before_the_migration(tmp_path):
    with migrated("three-erased-at-one", tmp_path) as committee:
        for target in ("ch-1", "no-1"):
            repair = Rebuild(committee, "key-1", 1, target)
            assert "was destroyed" in refused(Reason.KEY_STATE, repair.propose_one, "ch-1").message
