"""The defences that the search of owners' changes removes."""

from __future__ import annotations

from keyquorum.cluster.inheritance import earlier_identities
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.changes.owners import DataSetValue, ServiceValue, Withdrawal
from keyquorum_core.changes.transfers import walk_previous_owners
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.release import rights
from keyquorum_custodian.decide.release.rights import Rights

DEFENCES = {
    # Each has a seed that finds the fault, and the edit with its story. If the moves change, the search goes on from
    # that seed, and prints the new one.
    "an heir lists only its own grants": (
        135, rights._check_listed_grant, "if view.value(", "if 0 and view.value(", "transfer forge_grants"
    ),
    "an heir adds no service": (
        27, ServiceValue.effect, "self.signer is not None", "False", "transfer forge_services"
    ),
    "an heir moves no grant": (
        1669, DataSetValue.effect, "inherited.get(digest, ())", "set().union(*inherited.values())",
        "forge_grants transfer remove forge_grants",
    ),
    "an entry must be true": (
        283, rights._check_listed_grant, "if ListedGrant", "if 0 and ListedGrant", "forge_grants transfer grant"
    ),
    "a revocation by name ends the ids": (
        0, Withdrawal.effect, "listing is not None", "False", "create revoke_name forge_services"
    ),
    "also under inherited identities": (
        0, ServiceListing.end_services, "(*inherited, own)", "(own,)", "create transfer revoke_name"
    ),
    "also twice in one second": (
        0, ServiceListing.end_services, "secrets.token_hex(16)", "''", "create revoke_name create revoke_name"
    ),
    "a revocation outlasts a transfer": (
        14, Names.holders, "[present, ", "[", "grant rejoin revoke_id transfer"
    ),
    "and the revoker's retirement": (
        3, Names.holders, "_retired_in(previous_owners)", "_retired_in(())", "grant rejoin revoke_id transfer transfer"
    ),
    "a service's revocation too": (
        14, rights._check_service_passed_on, "_require_not_revoked(", "(",
        "create rejoin revoke_id transfer"
    ),
    "also at an agent": (
        14, Rights._require_inherited, "names: _check_service_passed_on", "names: ", "create rejoin revoke_id transfer"
    ),
    "and its update": (18, Names.rivals, "step.heir == name", "False", "create rejoin create update transfer"),
    "and a push": (14, rights._require_unused, "topic, joined)", "topic, 0)", "grant rejoin push transfer"),
    "and a removal by digest": (
        14, rights._require_unused, "view.has(withdrawal)", "False", "grant rejoin remove_earlier transfer"
    ),
    "also if a third owner inherits from both": (
        56, Names.rivals, "signer.fingerprint not in holder_arrivals",
        "holder.fingerprint in list(signer_arrivals)[1:]",
        "create rejoin create update transfer transfer",
    ),
    "an heir revokes in each chain": (
        81, earlier_identities, "in chains", "in chains[:1]", "create transfer transfer revoke_name"
    ),
    "and removes in each": (
        81, walk_previous_owners, "of_any_heir=True))", "of_any_heir=True))[:1]", "grant transfer transfer remove"
    ),
    "a thief's rights stop": (2, Names.require_signature, "step.by_operators", "False", "grant transfer"),
    "a member lists no grant": (0, DataSetValue._check_member, "if grants and", "if 0 and", "team grant member_signs"),
}  # fmt: skip
