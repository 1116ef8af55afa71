"""Decides which identity has an owner's name, and what it has inherited (docs/spec/transfer.md).

- ``files``: what this custodian's folder says about owners
- ``members``: whether the operators' list of members contains an owner
- ``names``: the transfers of names, as one view shows them
- ``control``: what all views agree on
- ``holders``: which join requests have had a name, and when
- ``name_keys``: who gets the keys that are derived from a name alone
- ``vouching``: for which transfers this custodian measures the waiting period
- ``team_members``: whether the signer of a notice was a member when it entered the ledger
"""
