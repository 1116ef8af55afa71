"""Results of a job whose epoch is older than the cluster's upgrade from release 0.2."""

from tests.support.custodian import build_committee
from tests.support.jobs.older_results import Robbed, Site
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.transitions import enter_offers, vouch


class UpgradedSite(Site):
    def _make_epochs(self):
        self.committee = committee = build_committee(self.folder / "cluster")
        committee.generate()
        self._rotate()
        self.earlier[committee.roster.digest] = committee.roster
        let_ledger_decide(committee)
        enter_offers(committee, *committee.ids)  # imports the older epochs
        vouch(committee)


class UpgradedRobbed(Robbed, UpgradedSite):
    """Like :class:`Robbed`, with an epoch from before the upgrade."""
