"""Everything that the worker exchanges with the coordinator, which it does not trust.

- ``connection``: the connection, which retries broken calls
- ``documents``: verifies a job's documents
- ``epochs``: verifies the certificate of a job's epoch
- ``standing``: asks the present custodians about a service of an earlier quorum rule
- ``rosters``: follows newer rosters
- ``collateral``: gets the vendors' certificates and lists for the evidence
- ``key_release``: gets a job's key from the custodians
- ``transfer``: downloads and uploads ciphertext
- ``data_download``: downloads a data set in parallel
- ``block_cache``: keeps blocks of data sets on disk for the next job
- ``heartbeat``: reports a job's progress, and asks whether it may continue
- ``telemetry``: sends encrypted measurements to a job's owner
- ``channels``: waits for callers, and shows them the lease
"""
