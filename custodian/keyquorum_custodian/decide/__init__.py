"""Decides whether this custodian releases a share, hands over a seed, or gives a consent (docs/guides/auditor/code.md).

Invariants:

- This package imports only ``keyquorum_core``. It has no files, SQL, clocks, threads or network. It reads the ledger,
  the documents and the custodian's own records through the protocols and callables that it declares.
- A check either returns or raises one typed error. It sees one view, and every view must permit an action.
- A share is computed, or a seed is given to a peer, only with a permit. Only this package issues permits.

Before a release, an endorsement or a step that hands over seeds, the custodian must have read the ledger completely and
recently. The checks here require that, and the package ``ledger`` measures it.

The ledger is a transparency log, and an *epoch* is a version of a key. A *change* is a signed document in the ledger
that sets the value of a *topic*. A *derived entry* is a value that a change sets in another topic, such as the
revocation of a grant. An entry is *committed* when no fork can undo it, and *pending* until then. When a successor
ledger replaces a log, a custodian *retains* the restrictions that only the *lost* log contains. In identifiers,
``leaf`` is a ledger entry or its index, and ``heir`` is the new owner in a transfer.

Read the modules in this order:

- ``views``: the ledger states that apply at one time, and the loop that checks each of them
- ``documents``: which version of an operators' document is in force, and which other versions also restrict
- ``revocations``: which of the operators' revocations apply
- ``rosters``: whether this custodian's roster still lets it act
- ``collateral``: who may sign the bundle of the hardware vendors' revocations
- ``records``: what the checks know of this custodian's own epochs, ceremonies and approvals
- ``replacements``: what one approval of a change of custodians covers
- ``permits``: what the checks give to the module that uses seeds
- ``skipping``: whether a new custodian may skip the ledger's old releases
- ``transitions``: when a new roster is committed, and when a successor ledger is accepted
- ``owners``: which identity has an owner's name, and what it has inherited
- ``release``: whether a share is released
- ``ceremonies``: whether a seed is handed over, or a consent is given
"""
