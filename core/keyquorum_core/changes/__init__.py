"""The ledger decides what is in force (docs/spec/changes.md).

- ``topics``: what a change is about
- ``state``: what a rule may know of the ledger, and what a valid change does
- ``rules``: whether a change is valid or void
- ``owner_value``: what all changes of owners have in common
- ``owners``: the changes that owners sign
- ``approvals``: how people ask for the approval of a release, and give it
- ``delegations``: who may act for an owner
- ``epochs``: the changes about keys: certificates and erasures
- ``cancellations``: how a ceremony is cancelled for good
- ``handover``: how a custodian's renewed keys take the place of its old ones
- ``derived_entries``: which owners the operators have revoked, and which names they gave again
- ``operators_lists``: the rules for the lists that set those marks
- ``waiting``: changes that take effect only after a waiting period
- ``transfers``: how an owner's name passes to an heir
- ``commit_declarations``: a custodian's word that a roster is decided
- ``statement``: what a custodian signs about its state
- ``agreement``: what follows from the statements of several custodians
- ``real_epochs``: whether an epoch's certificate is real
"""
