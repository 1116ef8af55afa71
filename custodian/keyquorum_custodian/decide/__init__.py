"""Decides whether a share, a seed or a consent leaves this custodian (docs/guides/auditor/code.md).

Invariants:

- This package imports only ``keyquorum_core``. It has no files, SQL, clocks, threads or network. It reads the ledger,
  the documents and the custodian's own records through the protocols that it declares.
- A check returns, or raises one typed error. It sees one view. An action needs the consent of every view.
- A share is computed, or a seed is given to a peer, only for a permit. Only this package makes permits.

A release, an endorsement and a step that gives seeds need a ledger that is read completely and recently. The checks
here require that, and the package ``ledger`` measures it.

Terms: a *leaf* is an entry of the ledger. A *change* is a signed leaf that sets the value of a *topic*. A *mark* is a
value that a change sets in another topic, such as the end of a grant. A leaf is *decided* when no fork can undo it.

In reading order:

- ``views``: the states that count at one time, and the loop that asks each
- ``documents``: which version of an operators' document is in force, and which ones restrict beside it
- ``revocations``: which of the operators' revocations apply
- ``rosters``: whether this custodian's roster still lets it act
- ``collateral``: whose bundle of the vendors' revocations counts
- ``records``: what the checks know of this custodian's own epochs, ceremonies and approvals
- ``replacements``: what one approval of a change of custodians covers
- ``permits``: what the checks give to the module that uses seeds
- ``transitions``: when a new roster is committed, and when a successor ledger is accepted
- ``owners``: which identity has an owner's name, and what it has inherited
- ``release``: whether a share leaves
- ``ceremonies``: whether a seed or a consent leaves
"""
