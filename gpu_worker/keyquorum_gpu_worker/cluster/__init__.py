"""Everything that the worker exchanges with the coordinator, which it does not trust.

- ``connection``: the connection, which retries broken calls
- ``documents``: verifies a job's documents
- ``epochs``: verifies the certificate of a job's epoch
- ``rosters``: follows newer rosters
- ``collateral``: gets the vendors' certificates and lists for the evidence
- ``key_release``: gets a job's key from the custodians
- ``transfer``: downloads and uploads ciphertext
- ``heartbeat``: reports a job's progress, and asks whether it may continue
- ``telemetry``: sends encrypted measurements to a job's owner
- ``channels``: waits for callers, and shows them the lease
"""
