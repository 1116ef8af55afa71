"""Reads and verifies the ledger, as an auditor does: with only a roster and the ledger's public files.

- ``trust``: the roster with the keys that an auditor trusts
- ``source``: reads the ledger's files, from a folder or another source
- ``http``: reads the ledger's files over HTTP
- ``verification``: verifies the whole ledger, or what was added to it
- ``saved_checkpoints``: checkpoints of earlier verifications, also of a log that the current one continues
- ``commit_check``: checks that there is no other history of the ledger
- ``proving``: makes and verifies proofs of single leaves
- ``job_proofs``: writes proofs of all leaves about one job
- ``export``: copies the ledger to a folder, for verification offline
- ``own_witness``: an independent witness, which cosigns checkpoints
- ``data_uses``: each release of a data set

These modules handle files, connections and the clock. The rules are in :mod:`keyquorum_core.ledger`.
"""
