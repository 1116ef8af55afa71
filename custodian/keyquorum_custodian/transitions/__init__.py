"""How a custodian goes from one roster or log to the next, once the ledger decides what is in force.

- ``continuation``: checks that a new log continues the one that this custodian followed
- ``kept``: the restrictions that a new log has lost
- ``decisions``: which leaves are decided, by the voters of the roster in force at each
- ``confirmations``: custodians' word that a roster is decided, for those that join later
- ``rosters``: offers the installed roster to the ledger, and installs a newer one from it
- ``requests``: asks this custodian's admin
"""
