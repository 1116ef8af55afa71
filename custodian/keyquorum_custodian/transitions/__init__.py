"""Carries out a custodian's move from one roster or log to the next.

The rules are pure functions in ``decide.transitions``. These modules give them facts, and act on their verdicts.

- ``commits``: commits entries across rosters, and moves the decision time
- ``declarations``: signs this custodian's declaration that a roster is committed, for custodians that join later
- ``successor_ledger``: compares a successor ledger with the log that this custodian has followed
- ``retained_changes``: stores the restrictions that a successor ledger has lost
- ``rosters``: offers the installed roster to the ledger, and installs a newer one from it
- ``admin_requests``: asks this custodian's admin
"""
