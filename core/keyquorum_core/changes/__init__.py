"""The rules by which the ledger determines what is in force (docs/spec/changes.md).

The ledger is a transparency log. A *change* is a signed document in it that sets the value of one *topic*, such as the
roster or a data set's grants. It can also set *derived entries*, which are values of other topics. Whether a change is
valid depends only on the entries before it, so all honest custodians compute the same state.

- ``topics``: the keys of that state
- ``state``: what a rule may read, and the effect of a valid change
- ``rules``: whether a change is valid or rejected
- ``owner_value``: what all changes of owners have in common
- ``owners``: the changes that owners sign
- ``approvals``: how people request the approval of a release, and give it
- ``delegations``: who may act for an owner
- ``epochs``: the certificates and erasures of epochs (key versions)
- ``cancellations``: how a ceremony is cancelled permanently
- ``handover``: how a custodian's renewed keys replace its old keys
- ``derived_entries``: which owners the operators have revoked, and which names they have reassigned
- ``operators_lists``: the rules for the lists that set those entries
- ``waiting``: changes that take effect only after a waiting period
- ``transfers``: how an owner's name passes to a new owner
- ``commit_declarations``: a custodian's signed declaration that a roster is committed
- ``statement``: what a custodian signs about its state
- ``agreement``: what follows from the statements of several custodians
- ``real_epochs``: whether an epoch's certificate is authentic
"""
