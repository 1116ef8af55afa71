"""Commands for the operators of a cluster.

- ``cluster``: shows the cluster's status
- ``calendar``: lists everything that ends
- ``cluster_plan``: ``cluster plan`` and ``cluster apply``
- ``inbox``: ``join`` and ``sign``
- ``sign_file``: ``sign`` with files instead of the board
- ``key``: creates, lists and shows keys
- ``ceremony``: ``key rotate``, ``repair`` and ``destroy``, and their ceremonies
- ``roster``: creates and shows rosters
- ``roster_change``: ``roster change``, ``merge`` and ``follow``
- ``quorum``: explains a quorum rule
- ``bulletin``: creates, renews and shows bulletins
- ``policy``: checks, tests and signs policies
- ``revoke``: revokes jobs, owners, workers and other subjects
- ``unentered_lists``: what ``revoke`` does with signed lists that the ledger lacks
- ``renew``: ``rekey``, which replaces a custodian's keys
- ``drill``: rehearses failures
- ``collateral``: fetches the vendors' certificates and lists
- ``transfer``: passes an owner's name to an heir, for that owner and for operators
"""
