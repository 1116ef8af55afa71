"""Which identity has an owner's name, and what it has inherited (docs/spec/transfer.md).

- ``files``: what this custodian's folder says about owners
- ``members``: whether the operators' list of members has an owner
- ``names``: transfers, as one view shows them
- ``control``: what all views agree on
- ``holders``: which requests to join have had a name, and when
- ``name_keys``: who gets the keys that depend on a name alone
- ``vouching``: for which transfers this custodian counts the waiting period
- ``team_members``: whether the signer of a notice was a member at its leaf
"""
