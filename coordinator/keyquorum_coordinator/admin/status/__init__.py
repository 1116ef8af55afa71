"""Whether this coordinator can do its work, for the status, the metrics and gRPC's health checks.

- ``probe``: runs one check regularly, and notices when it hangs
- ``storage``: reads and writes the databases and the object store
- ``stored_data``: finds stored data sets that cannot be pulled
- ``readiness``: the cluster's state, as far as the coordinator can see it
- ``cluster_status``: the answer to `keyquorum status`
- ``dry_runs``: asks the custodians what they would release
- ``stored_subjects``: lists the stored data sets, grants and services for a status
"""
