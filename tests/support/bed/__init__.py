"""The test bed: a newly founded cluster, on the protocol that customers run.

It has two sizes. Both are built once in each process, and copied for each test.

- ``committee``: real custodians and a ledger in memory, without a network. The test plays the coordinator.
  ``committee_with_key`` is cheaper than a new committee that generates ``key-1``.
- ``cluster``: the same custodians behind gRPC, a real coordinator and a client. Its fixture is ``scene``.

``clock`` has the time that a test can move, and ``wire`` records, drops and rewrites the nodes' calls.
"""
