"""The commands for rosters and quorum rules.

- ``change``: ``roster change``, ``merge`` and ``follow``
- ``quorum``: explains a quorum rule
- ``rekey``: ``rekey``, which replaces a custodian's keys
- ``roster``: creates and shows rosters
"""
