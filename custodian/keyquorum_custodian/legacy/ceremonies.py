"""Ceremonies in a cluster without a minimum cluster version (docs/spec/ceremony.md).

Its ledger has no changes, so nothing waits for a decision. A complete certificate makes an epoch active, and the
consents of all custodians erase one.
"""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.ceremony.destroy import CONSENT_TYPE, Consent, check_consents
from keyquorum_core.ceremony.make import EpochCertificate, refused
from keyquorum_core.ceremony.plan import CeremonyPlan, OrderedPlan, open_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_custodian.ceremonies.consents import OpenConsents
from keyquorum_custodian.ceremonies.context import CeremonyContext
from keyquorum_custodian.decide.records import EpochRow


@dataclass(frozen=True, slots=True, kw_only=True)
class OlderCeremonyContext(CeremonyContext):
    def open_plan(self, envelope: bytes) -> OrderedPlan:
        return open_plan(envelope, self.roster.operator_identities(), self.roster.operator_threshold)

    def is_bound(self, kind: CeremonyKind) -> bool:
        return False

    def check_terms(self, plan: CeremonyPlan) -> None:
        # Nodes of release 0.2 could not read the certificate.
        if plan.policy.recoverable:
            raise RefusedError(
                Reason.ROSTER,
                "a recoverable key needs a roster that sets a minimum cluster version",
                next_step="Raise the minimum cluster version first; see docs/guides/operator/upgrading.md.",
            )

    def is_replaced(self, row: EpochRow) -> bool:
        return True

    def is_imported(self, certificate: EpochCertificate) -> bool:
        return True

    def has_committed_keys(self, name: str) -> bool:
        return True

    def require_committed(self, certificate: EpochCertificate) -> None:
        pass

    def consent(self, plan: CeremonyPlan) -> bytes:
        return self.sign(CONSENT_TYPE, Consent(plan.digest, self.me).to_payload())

    def check_consents(self, plan: CeremonyPlan, envelopes: list[bytes]) -> None:
        stated: dict[str, Consent] = {}
        for envelope in envelopes:
            consent = self.open_said(envelope, CONSENT_TYPE, Consent.parse, "consent")
            if consent.custodian in stated:
                raise refused(f"there are two consents of {consent.custodian}", [consent.custodian])
            stated[consent.custodian] = consent
        check_consents(plan, [custodian.id for custodian in self.roster.custodians], stated)


class OlderConsents(OpenConsents):
    def warnings(self) -> list[str]:
        """A consent is no change, and ends with its plan."""
        return []
